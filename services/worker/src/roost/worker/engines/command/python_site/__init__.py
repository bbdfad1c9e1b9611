"""The folder that is put on a Python server's PYTHONPATH. Every module in it could hide one of the server's own."""
