"""Get a model's files onto the worker's disk before its load, and keep them there within a budget."""
