"""Schedule an HTTP request, forward it to the worker's model server, and keep its stream whole when a worker is lost."""
