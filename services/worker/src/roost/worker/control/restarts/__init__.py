"""Carry a worker's requests, pins and replicas through its stop and its next start."""
