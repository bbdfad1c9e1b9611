"""Predict the memory of a further replica of a model whose workers size its server."""

from collections.abc import Mapping
from itertools import islice
from typing import Final

from roost.cluster.memory.pools import Footprint, Holding
from roost.scheduler.state.candidate import Candidate

MAX_CHECKED: Final = 4  # replicas
GROWN_FACTOR: Final = 1.1  # a smaller difference comes from measurements


def as_large_as_replicas(wanted: Holding, candidate: Candidate, model: str, replicas: Mapping[str, Candidate]) -> Holding:
    """Return `wanted` with the GPU memory of the largest of the model's `replicas`, as far as the worker's GPUs hold that."""
    footprint, pools = wanted.footprint, candidate.host.unpinned_pools
    if footprint is None or not 0 < footprint.gpus < len(pools):
        return wanted
    largest_bytes = 0
    for replica in islice(replicas.values(), MAX_CHECKED):
        held = replica.state.models[model].footprint
        if held is not None and held.gpus == footprint.gpus:
            largest_bytes = max(largest_bytes, held.gpu_bytes)
    gpu_bytes = min(largest_bytes, sorted(pools[1:])[-footprint.gpus])
    if gpu_bytes <= GROWN_FACTOR * footprint.gpu_bytes:
        return wanted
    size_bytes = wanted.size_bytes + footprint.gpus * (gpu_bytes - footprint.gpu_bytes)
    return Holding(size_bytes, Footprint(footprint.gpus, gpu_bytes, footprint.host_bytes, footprint.cards, (), footprint.avoided))
