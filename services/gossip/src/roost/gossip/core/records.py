"""A worker's state as sidecars spread it: what changes seldom in records under keys, what changes all the time in a `Load`.

`records_of` makes the records of one worker; `hearing` puts them together to a state again. A record that is out of its range cannot be
made, and a state neither: each raises InvalidField and nothing else.
"""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.values import value
from roost.cluster.worker_state import (
    ENOUGH_SAMPLES,
    CacheCounters,
    CatalogueModel,
    GpuSource,
    Liveness,
    ModelFailure,
    ModelStatus,
    ModelTiming,
    WorkerState,
)
from roost.gossip.protocol.state.hot_state import Load
from roost.placement.state.failures import strikes

SIDECAR: Final = "s"
WORKER: Final = "w"
COUNTERS: Final = "n"
MODEL: Final = "m/"
TIMING: Final = "t/"
CATALOGUE: Final = "c/"
FAILING: Final = "f/"
ASKED: Final = "d/"

MAX_TOLD_MODELS: Final = 500  # of one worker; with the next two, and as many deleted keys, half of what one owner may hold
MAX_TOLD_TIMINGS: Final = 64
MAX_TOLD_FAILING: Final = 32
MAX_TOLD_WHY: Final = 80  # characters, up to 320 bytes of the 512 that one record may have
MAX_TOLD_CATALOGUE: Final = 256  # a larger one is not told: the worker then counts as one that can load whatever is known
MAX_TOLD_ASKED: Final = 64  # what is asked for most of all
TIMING_STEP: Final = 1.1  # a measurement is told anew when it has moved by a tenth
ASKED_STEP: Final = 1.5  # a rate is told anew when it has moved by half: chance alone moves one of a few requests by a tenth all the time
MAX_RATE_PER_S: Final = 1e6  # far more than a sidecar can answer


@dataclass(frozen=True, slots=True)
class SidecarRecord:
    """Where a sidecar serves gRPC, HOST:PORT: for clients, and for the cluster's own processes where these reach it elsewhere."""

    grpc_address: str = ""
    grpc_peer_address: str = ""

    @property
    def for_peers(self) -> str:
        return self.grpc_peer_address or self.grpc_address


@value
class WorkerRecord:
    """One life of a worker. `catalogue_models` of its catalogue are told under keys of their own, None if it is not told."""

    presence: Liveness
    epoch: int
    address: str
    memory_capacity_bytes: int
    slots: int
    gpu_source: GpuSource
    catalogue_models: int | None
    http_address: str = ""
    peer_address: str = ""


@value
class CountersRecord:
    """What its cache has counted."""

    counters: CacheCounters


@value
class DemandRecord:
    """Requests a second for one model that clients bring to this sidecar. Raises InvalidField."""

    rate_per_s: float

    def __post_init__(self) -> None:
        if not 0.0 <= self.rate_per_s <= MAX_RATE_PER_S:
            raise InvalidField("rate_per_s", f"must be 0-{MAX_RATE_PER_S:g} (got {self.rate_per_s})")


Record = SidecarRecord | WorkerRecord | CountersRecord | ModelStatus | ModelTiming | CatalogueModel | ModelFailure | DemandRecord
"""Under MODEL, TIMING, CATALOGUE and FAILING stand what the worker itself reports, by the model's name."""


def load_of(state: WorkerState, liveness: Liveness) -> Load:
    """What changes all the time. A worker that is away is said to take nothing new."""
    gpu = min(1.0, max(0.0, state.gpu_utilization))
    return Load(state.queue_depth, state.busy_slots, gpu, state.is_draining or liveness is not Liveness.LIVE)


# --- telling --------------------------------------------------------------------------------------


def records_of(
    state: WorkerState, liveness: Liveness, catalogue: tuple[CatalogueModel, ...] | None, in_use: AbstractSet[str] = frozenset()
) -> dict[str, Record]:
    """Everything that is told of one worker. A worker that is gone has nothing resident. `in_use`: as `ModelsInUse` has it."""
    told = catalogue if catalogue is not None and len(catalogue) <= MAX_TOLD_CATALOGUE else None
    records: dict[str, Record] = {
        WORKER: WorkerRecord(
            liveness,
            state.epoch,
            state.address,
            state.memory_capacity_bytes,
            state.slots,
            state.gpu_source,
            None if told is None else len(told),
            state.http_address,
            state.peer_address,
        )
    }
    if state.cache is not None:
        records[COUNTERS] = CountersRecord(state.cache)
    records.update((CATALOGUE + model.name, model) for model in told or ())
    if liveness is not Liveness.DEAD:
        records.update((MODEL + status.name, residency(status, in_use)) for status in _foremost(state))
        records.update((FAILING + name, each) for name, each in _failing(state))
    timings = [name for name in state.timings if name in state.models] + [name for name in state.timings if name not in state.models]
    records.update((TIMING + name, state.timings[name]) for name in timings[:MAX_TOLD_TIMINGS])
    return records


def _foremost(state: WorkerState) -> list[ModelStatus]:
    """The resident models, ready ones first, at most as many as are told."""
    return sorted(state.models.values(), key=lambda status: (not status.is_ready, status.name))[:MAX_TOLD_MODELS]


def _failing(state: WorkerState) -> list[tuple[str, ModelFailure]]:
    """Of what deciders ask elsewhere for, what failed last: at most as many as are told."""
    last = [(name, each) for name, each in state.failing.items() if strikes(each)][-MAX_TOLD_FAILING:]
    return [(name, replace(each, why=each.why[:MAX_TOLD_WHY])) for name, each in last]


def residency(status: ModelStatus, in_use: AbstractSet[str]) -> ModelStatus:
    """What is told of it. Its requests come and go too fast: one stands for any number of them."""
    ready_in_s, in_flight = round(status.ready_in_s, 1), int(status.name in in_use)
    return ModelStatus(status.name, status.phase, status.size_bytes, in_flight, ready_in_s=ready_in_s, is_pinned=status.is_pinned)


def is_worth_telling(before: Record, after: Record) -> bool:
    """False for a change that the others can do without: a load that goes on, a measurement that hardly moved."""
    if before is after or before == after:
        return False
    if isinstance(before, ModelStatus) and isinstance(after, ModelStatus):
        return before.ready_in_s == after.ready_in_s or replace(before, ready_in_s=after.ready_in_s) != after
    if isinstance(before, ModelTiming) and isinstance(after, ModelTiming):
        return (
            _has_moved(before.service_time_s, after.service_time_s)
            or _has_moved(before.load_time_s, after.load_time_s)
            or _has_moved(before.prompt_token_s, after.prompt_token_s)
            or before.service_samples < after.service_samples >= ENOUGH_SAMPLES
        )
    if isinstance(before, DemandRecord) and isinstance(after, DemandRecord):
        return not before.rate_per_s / ASKED_STEP <= after.rate_per_s <= before.rate_per_s * ASKED_STEP
    if isinstance(before, ModelFailure) and isinstance(after, ModelFailure):
        return strikes(before) != strikes(after)
    return True


def _has_moved(before: float, after: float) -> bool:
    return not before / TIMING_STEP <= after <= before * TIMING_STEP


def asked_records(rates: Mapping[str, float]) -> dict[str, Record]:
    """What a sidecar is asked for, as far as it is told."""
    most = sorted(rates, key=lambda model: (-rates[model], model))[:MAX_TOLD_ASKED]
    return {ASKED + model: DemandRecord(min(rates[model], MAX_RATE_PER_S)) for model in most}
