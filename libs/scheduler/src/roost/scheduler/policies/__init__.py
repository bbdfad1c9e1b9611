"""Placement policies, which choose a worker for a request. `scheduler.registry` finds them by name."""
