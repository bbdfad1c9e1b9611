"""The HTTP server and client that all services and commands use."""
