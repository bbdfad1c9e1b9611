"""Models as their authors publish them: what is known of one before its weights come, and the GGUF file that is made of it."""
