"""Code shared by the llama.cpp engines: GGUF header parsing, chat templates and memory estimates."""
