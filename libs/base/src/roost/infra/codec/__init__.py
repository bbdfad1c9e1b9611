"""Convert worker reports and scheduling decisions to and from protobuf messages."""
