"""Admit requests to the slots and the KV cache of a llama.cpp server, and save and restore the conversations in them."""
