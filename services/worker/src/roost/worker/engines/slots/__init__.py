"""Save and restore the conversations in a llama.cpp server's slots."""
