"""Validate the host and per-GPU memory figures in worker reports and files, before a scheduler uses their GPU indexes."""

from collections.abc import Sequence
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.memory.pools import HOST, MAX_GPUS, Footprint, MemoryPool
from roost.cluster.sizes import MAX_SIZE_BYTES

MAX_POOLS: Final = MAX_GPUS + 1
MAX_POOL_NAME: Final = 64  # characters
MAX_DEVICE_NAME: Final = 128


def check_pools(pools: Sequence[MemoryPool]) -> None:
    """Validate a worker's memory pools (host first, then one per GPU): names, sizes and utilizations. Raises InvalidField."""
    if len(pools) > MAX_POOLS:
        raise InvalidField("pools", f"must have at most {MAX_POOLS} entries: the host and {MAX_GPUS} GPUs")
    if pools and pools[0].name != HOST:
        raise InvalidField("pools", f"must begin with the pool {HOST!r} (got {pools[0].name[:MAX_POOL_NAME]!r})")
    for name, capacity, used, total, other, utilization, device in pools:
        if not 0 < len(name) <= MAX_POOL_NAME or not name.isprintable():
            raise InvalidField("pools.name", f"must have 1-{MAX_POOL_NAME} printable characters (got {name[:MAX_POOL_NAME]!r})")
        if len(device) > MAX_DEVICE_NAME or not device.isprintable():
            raise InvalidField("pools.device", f"must have at most {MAX_DEVICE_NAME} printable characters (pool {name})")
        if not (_is_size(capacity) and _is_size(used) and _is_size(total) and _is_size(other)):
            raise InvalidField("pools", f"sizes must be 0 to {MAX_SIZE_BYTES} bytes (pool {name})")
        if utilization is not None and not 0.0 <= utilization <= 1.0:  # also rejects NaN
            raise InvalidField("pools.utilization", f"must be 0.0-1.0, or absent (got {utilization} for pool {name})")
    if len({pool.name for pool in pools}) != len(pools):
        raise InvalidField("pools", "names a pool twice")


def check_footprint(footprint: Footprint, field: str, gpu_count: int) -> Footprint:
    """Validate and return a model's host and GPU memory use. Its GPU indexes must be below `gpu_count`. Raises InvalidField."""
    gpus, gpu_bytes, host_bytes, cards, shares, _ = footprint
    if not 0 <= gpus <= MAX_GPUS:
        raise InvalidField(f"{field}.gpus", f"must be 0-{MAX_GPUS} (got {gpus})")
    if not (_is_size(gpu_bytes) and _is_size(host_bytes)):
        raise InvalidField(field, f"sizes must be 0 to {MAX_SIZE_BYTES} bytes")
    if shares and (len(shares) != gpus or not all(map(_is_size, shares))):
        raise InvalidField(f"{field}.shares", f"must be empty, or {gpus} sizes of 0 to {MAX_SIZE_BYTES} bytes")
    if cards and (len(cards) != gpus or len(set(cards)) != gpus or min(cards) < 0 or max(cards) >= gpu_count):
        wanted = f"empty, or {gpus} different positions below {gpu_count}, the number of GPUs in `pools`" if gpu_count else "empty"
        raise InvalidField(f"{field}.cards", f"must be {wanted} (got {list(cards[:MAX_GPUS])})")
    return footprint


def _is_size(size_bytes: int) -> bool:
    return 0 <= size_bytes <= MAX_SIZE_BYTES
