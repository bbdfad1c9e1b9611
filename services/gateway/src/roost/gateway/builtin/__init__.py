"""Serve chat, completions and embeddings through `Worker.Generate`: for engines without an HTTP server, and for older workers."""
