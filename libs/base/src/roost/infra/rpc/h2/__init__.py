"""A native gRPC server and client on libnghttp2, and the HTTP/2 code that they share."""
