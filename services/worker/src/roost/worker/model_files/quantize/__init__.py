"""The child processes that quantize a GGUF file."""
