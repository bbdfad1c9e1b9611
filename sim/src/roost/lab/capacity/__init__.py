"""Replay a cluster's own requests in the simulator, on the cluster as it is and with changes."""
