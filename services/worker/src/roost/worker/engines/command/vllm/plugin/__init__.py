"""The folder that is put on vLLM's PYTHONPATH. Its .dist-info folder declares the entry point, so nothing is installed."""
