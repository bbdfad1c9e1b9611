"""The sidecar's gRPC handlers. They convert protobuf messages and delegate all logic."""
