"""Logging, Prometheus metrics and tracing."""
