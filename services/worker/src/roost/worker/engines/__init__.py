"""Inference engines behind one interface: llama-server, llamacpp, openai and simulated."""
