"""The pure core of a llama.cpp server's KV cache. Start at `manager.py`; `engines/slots` is its driver."""
