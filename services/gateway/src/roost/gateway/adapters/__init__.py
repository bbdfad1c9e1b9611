"""Translate other client protocols to the chat route, for model servers that lack them."""
