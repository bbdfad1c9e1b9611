"""What a GGUF model needs under any llama.cpp server: its settings, its other files and its memory."""
