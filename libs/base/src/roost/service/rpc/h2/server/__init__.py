"""A gRPC server on libnghttp2: the same handlers, errors, roles and metrics as behind grpc.aio, for a tenth of the processor's time."""
