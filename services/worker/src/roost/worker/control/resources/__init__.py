"""Measure and review memory, GPUs and load times, and prepare the next load."""
