"""Convert workers' memory pools (host RAM and each GPU's memory) and each model's use of them to and from protobuf."""

from collections.abc import Sequence

from roost.cluster.memory.pool_checks import MAX_DEVICE_NAME, MAX_POOLS, check_footprint, check_pools
from roost.cluster.memory.pools import MAX_GPUS, Footprint, MemoryPool
from roost.v1 import messages_pb2


def pool_to_wire(pool: MemoryPool) -> messages_pb2.MemoryPool:
    return messages_pb2.MemoryPool(
        name=pool.name,
        capacity_bytes=pool.capacity_bytes,
        used_bytes=pool.used_bytes,
        total_bytes=pool.total_bytes,
        other_bytes=pool.other_bytes,
        utilization=pool.utilization,
        device=pool.device[:MAX_DEVICE_NAME],
    )


def pools_from_wire(wires: Sequence[messages_pb2.MemoryPool], before: tuple[MemoryPool, ...] = ()) -> tuple[MemoryPool, ...]:
    """Decode a worker's RAM and GPU memory figures. Reuse the previous tuple `before` if they are equal. Raises InvalidField."""
    pools = tuple([pool_from_wire(each) for each in wires[: MAX_POOLS + 1]])  # 1 too many is enough to fail the check
    if pools == before:
        return before
    check_pools(pools)
    return pools


def pool_from_wire(wire: messages_pb2.MemoryPool) -> MemoryPool:
    """Decode one memory pool (host RAM or one GPU) without validation. Validate all of a worker's pools together with `check_pools`."""
    utilization = wire.utilization if wire.HasField("utilization") else None
    return MemoryPool(wire.name, wire.capacity_bytes, wire.used_bytes, wire.total_bytes, wire.other_bytes, utilization, wire.device)


def footprint_to_wire(footprint: Footprint) -> messages_pb2.Footprint:
    return messages_pb2.Footprint(
        gpus=footprint.gpus, gpu_bytes=footprint.gpu_bytes, host_bytes=footprint.host_bytes, cards=footprint.cards, shares=footprint.shares
    )


def footprint_from_wire(wire: messages_pb2.Footprint, field: str, gpu_count: int) -> Footprint:
    """Decode a model's GPU and host memory use. Its GPU indexes, if any, must be below `gpu_count`. Raises InvalidField, naming `field`."""
    cards, shares = tuple(wire.cards[: MAX_GPUS + 1]), tuple(wire.shares[: MAX_GPUS + 1])
    return check_footprint(Footprint(wire.gpus, wire.gpu_bytes, wire.host_bytes, cards, shares), field, gpu_count)
