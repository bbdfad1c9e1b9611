"""The gateway's gRPC handlers, which only translate between protobuf and the gateway's own types."""
