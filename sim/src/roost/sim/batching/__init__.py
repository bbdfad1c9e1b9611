"""A model of a batching server such as vLLM, for simulated workers."""
