"""Inference engines behind one interface: llama-server, command, openai and simulated."""
