"""Fit requests and KV caches to each other: estimate what a request needs, and read an engine's rejection for its length."""
