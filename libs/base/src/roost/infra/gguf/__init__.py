"""Read GGUF files without llama.cpp."""
