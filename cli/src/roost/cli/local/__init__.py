"""Describe, start, monitor and stop a cluster of local processes, for `roost up`."""
