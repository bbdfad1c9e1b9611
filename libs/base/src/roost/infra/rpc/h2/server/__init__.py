"""A gRPC server on libnghttp2. It runs the same handlers and interceptors as grpc.aio, with a tenth of the CPU time."""
