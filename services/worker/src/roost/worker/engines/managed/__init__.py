"""Load, unload and observe models in servers that hold several models themselves, such as Ollama."""
