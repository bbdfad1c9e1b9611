"""The traffic and the rival of `bench_gpus.py`."""
