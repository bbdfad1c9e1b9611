"""Roost's real services in one process, on a virtual clock, over in-memory connections with seeded delays.

    PYTHONPATH=tests/support:tests/support/models python -m virtual_cluster 1 100   # these seeds
    PYTHONPATH=tests/support:tests/support/models python -m virtual_cluster 7 --log  # one seed, with every process's log

`machine` replaces clocks, randomness, threads and sockets before Roost is imported. The product's own HTTP/2 and HTTP servers run on top.
The stand-ins are `channels`, for grpcio's client, and `llama`, for a model's process. There is no TLS, GPU, download or second coordinator.
"""
