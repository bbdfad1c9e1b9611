"""Follow the model servers that run outside the worker, such as Ollama."""
