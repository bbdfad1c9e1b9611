"""The `llama-server` engine: runs llama.cpp's HTTP server as a child process per model."""
