"""Describe machines for the console's picture: each GPU and the RAM, with the replicas in it. No IO."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple, TypedDict

from roost.cluster.memory.pools import Footprint, Holding, MemoryPool
from roost.cluster.models.replicas import labelled
from roost.cluster.models.tiers import StorageTier
from roost.cluster.problems import is_overdue, problems_of
from roost.cluster.reach import status_of
from roost.cluster.worker_state import Liveness, ModelStatus, WorkerState
from roost.console.snapshots import ConsoleWorker

MAX_BLOCKS: Final = 48  # per bar, the largest; further replicas are only counted
RAM: Final = "RAM"


class Block(TypedDict):
    """A replica's part of one bar. `state` is idle, busy, loading, overdue, waiting (for memory or a download) or asleep."""

    name: str
    worker: str
    bytes: int
    state: str
    running: int
    queued: int
    is_pinned: bool


class Bar(TypedDict):
    """The memory of a GPU or of the host. `used` includes models that the viewer may not see. `utilization` is -1 if not measured."""

    name: str
    device: str
    capacity: int
    used: int
    other: int
    utilization: float
    blocks: list[Block]
    more: int


class PicturedWorker(TypedDict):
    """One of a machine's workers. `budget` is its limit for all bars together, or 0 if the bars are the only limits."""

    name: str
    status: str
    age_s: float
    busy: int
    slots: int
    queued: int
    budget: int
    problems: list[tuple[str, str]]


class PicturedMachine(TypedDict):
    """One worker, or several that share their RAM."""

    workers: list[PicturedWorker]
    bars: list[Bar]


class _Replica(NamedTuple):
    block: Block
    footprint: Footprint | None


def machines_of(workers: Iterable[ConsoleWorker]) -> list[PicturedMachine]:
    """Group workers by machine, in their order."""
    groups: dict[tuple[str, str], list[ConsoleWorker]] = {}
    for worker in workers:
        state = worker.state
        groups.setdefault((state.shared_ram_id, "" if state.shared_ram_id else state.node_id), []).append(worker)
    return [PicturedMachine(workers=[_described(each) for each in group], bars=_bars(group)) for group in groups.values()]


def status_label(worker: ConsoleWorker) -> str:
    """Return live, draining, suspect, unreachable or dead."""
    if worker.state.is_draining and worker.liveness is Liveness.LIVE:
        return "draining"
    return status_of(worker.liveness.value, worker.state.reach)


def _described(worker: ConsoleWorker) -> PicturedWorker:
    state = worker.state
    return PicturedWorker(
        name=state.node_id,
        status=status_label(worker),
        age_s=round(worker.age_s, 1),
        busy=state.busy_slots,
        slots=state.slots,
        queued=state.queue_depth,
        budget=state.memory_capacity_bytes if state.memory_capacity_bytes < sum(pool.capacity_bytes for pool in state.pools[1:]) else 0,
        problems=list(problems_of(state, worker.liveness)),
    )


def _bars(workers: Sequence[ConsoleWorker]) -> list[Bar]:
    """Return the bars of a machine's GPUs and then of its RAM. What a dead worker holds is unknown."""
    states = [worker.state for worker in workers if worker.liveness is not Liveness.DEAD]
    bars: list[Bar] = []
    in_ram: list[Block] = []
    for state in states:
        on_gpus: list[list[Block]] = [[] for _ in state.pools[1:]]
        for block, footprint in _replicas(state):
            if footprint is None or not footprint.cards:
                in_ram.append(_sized(block, Holding(block["bytes"], footprint).host_bytes))
                continue
            if block["state"] == "asleep" and footprint.host_bytes:  # the little RAM of a running GPU server is left unnamed
                in_ram.append(_sized(block, footprint.host_bytes))
            for card, size_bytes in zip(footprint.cards, footprint.gpu_sizes, strict=False):
                is_parked = block["state"] == "asleep" and not size_bytes
                if 0 <= card < len(on_gpus) and not is_parked:
                    on_gpus[card].append(_sized(block, size_bytes))
        prefix = f"{state.node_id} " if len(workers) > 1 else ""
        bars += [_bar(pool._replace(name=prefix + pool.name), blocks) for pool, blocks in zip(state.pools[1:], on_gpus, strict=True)]
    if states:
        hosts = [
            state.pools[0] if state.pools else MemoryPool(RAM, state.memory_capacity_bytes, state.memory_used_bytes) for state in states
        ]
        capacity_bytes = states[0].shared_ram_bytes or sum(pool.capacity_bytes for pool in hosts)
        bars.append(_bar(MemoryPool(RAM, capacity_bytes, sum(pool.used_bytes for pool in hosts)), in_ram))
    return bars


def _replicas(state: WorkerState) -> Iterator[_Replica]:
    def block(name: str, size_bytes: int, what: str) -> Block:
        return Block(name=name, worker=state.node_id, bytes=size_bytes, state=what, running=0, queued=0, is_pinned=False)

    for name, status in labelled(state.models):
        found = block(name, status.size_bytes, _state_of(state, status))
        found.update({"running": status.in_flight, "queued": status.queued, "is_pinned": status.is_pinned})
        yield _Replica(found, status.footprint)
    for subject, stored in state.stored.items():
        if stored.tier is StorageTier.ASLEEP:
            yield _Replica(block(str(subject), stored.size_bytes, "asleep"), stored.footprint)


def _state_of(state: WorkerState, status: ModelStatus) -> str:
    if is_overdue(state, status):
        return "overdue"
    if status.is_ready:
        return "busy" if status.in_flight or status.background else "idle"
    return "loading" if status.size_bytes else "waiting"


def _sized(block: Block, size_bytes: int) -> Block:
    return {**block, "bytes": size_bytes}


def _bar(pool: MemoryPool, blocks: Sequence[Block]) -> Bar:
    largest = sorted(blocks, key=lambda each: (-each["bytes"], each["name"], each["worker"]))
    return Bar(
        name=pool.name,
        device=pool.device,
        capacity=pool.capacity_bytes,
        used=pool.used_bytes,
        other=pool.other_bytes,
        utilization=-1 if pool.utilization is None else round(pool.utilization, 2),
        blocks=largest[:MAX_BLOCKS],
        more=max(0, len(blocks) - MAX_BLOCKS),
    )
