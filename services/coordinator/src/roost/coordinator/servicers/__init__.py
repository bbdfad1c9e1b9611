"""The coordinator's gRPC handlers, which only translate between protobuf and internal types."""
