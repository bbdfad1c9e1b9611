"""The scheduling logic, free of IO, that picks a worker for each request. Coordinator and sidecars share it. Start with `decider.py`."""
