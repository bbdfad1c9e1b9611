"""The `llamacpp` engine: runs llama.cpp's library in a child process per model, with exact resume."""
