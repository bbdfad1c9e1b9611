"""The HTTP API: its endpoints, access checks and error formats."""
