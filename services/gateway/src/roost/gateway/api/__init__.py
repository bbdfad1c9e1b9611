"""The HTTP API: routing, and what every request passes on its way to a handler."""
