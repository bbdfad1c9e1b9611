"""The default routing policy, `expected-wait`, which picks the worker with the lowest expected delay. Start with `policy.py`."""
