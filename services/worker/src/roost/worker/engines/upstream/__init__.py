"""The client for inference calls to a model server: connections, the SSE parser, timeouts and errors. It imports no engine."""
