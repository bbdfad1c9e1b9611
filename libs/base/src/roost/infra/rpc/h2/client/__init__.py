"""A gRPC client on libnghttp2 for streaming calls. It uses a fraction of the CPU time of grpcio's channel."""
