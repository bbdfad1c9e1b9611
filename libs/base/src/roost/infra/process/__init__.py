"""Process setup and lifecycle: signals, addresses, file descriptors and memory limits."""
