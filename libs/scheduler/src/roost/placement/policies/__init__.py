"""Placement policies, which choose a worker for a request. `placement.registry` finds them by name."""
