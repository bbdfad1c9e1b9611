"""The traffic and the rivals of `bench_gpus.py` and `bench_fewest.py`."""
