"""Calls of other servers over the library that our own front has, for a fraction of the processor's time that gRPC's own channel takes."""
