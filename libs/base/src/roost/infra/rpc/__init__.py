"""gRPC servers, channels, interceptors and streaming helpers."""
