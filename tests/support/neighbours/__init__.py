"""Models that share stand-in GPUs, under the real worker, coordinator and gateway on `virtual_cluster`'s clock.

    PYTHONPATH=tests/support python -m neighbours 1 100    # these seeds
    PYTHONPATH=tests/support python -m neighbours 7 --log  # one seed, with every process's log

A seed draws cards and `models`, and plays some `episodes`. `rules` judges them by what the stand-ins saw: `cards`, for the GPUs and NVML,
and `server`, for the processes of vLLM and SGLang. There is no spare, LMCache or download. Sidecars schedule in 1 seed of 16.
"""
