"""Fit requests and KV caches to each other: grow a model's context and slots on demand, and lower an output limit that does not fit."""
