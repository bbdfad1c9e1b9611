"""Turn a cluster's records and present state into the inputs of a simulation. No IO."""

import statistics
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import Final, NamedTuple

from roost.client.records import stays
from roost.client.results import ClusterState
from roost.cluster.errors import InvalidField
from roost.cluster.memory.pools import MemoryPool
from roost.cluster.model_spec import COMMAND, GGUF_ENGINES, SIMULATED, ModelSpec
from roost.cluster.models.tiers import StorageTier
from roost.cluster.plurals import count_text
from roost.cluster.sizes import MEMORY_SHARE
from roost.cluster.tracking.stored_models import replicas_in
from roost.cluster.worker_state import CatalogueModel, Liveness, WorkerState
from roost.lab.capacity.batches import batch_delays, server_of, turns_of
from roost.sim.batching.server import BatchingServer
from roost.sim.workers.machine import SleepMode
from roost.sim.workers.storage import Storage
from roost.sim.workers.worker import SimWorkerConfig
from roost.sim.workload import Ask
from roost.v1.records_pb2 import ModelEvent, RecordedRequest
from roost.worker.core.worker_core import Capacity

MIN_REQUESTS: Final = 50  # with fewer, a p95 rests on 2 requests
MAX_GAP_S: Final = 900.0  # a longer pause is shortened, which saves simulating idle nights
QUEUE_CAPACITY: Final = 256  # a worker's default, which it does not report
MIN_RAM_BYTES_PER_S: Final = 6e9  # a slower wake is taken to be from the disk
MIN_DISK_WAKE_S: Final = 1.5  # a shorter one is not, since fixed costs slow a small model's wake
# The outcomes that more capacity could have prevented.
REJECTED: Final = frozenset({"no_capacity", "no_workers", "no_worker_took_it", "deadline_impossible", "timed_out"})


class Outcome(NamedTuple):
    """What a cluster made of a period's requests. `waits` are those of the served ones, sorted."""

    waits: Sequence[float]
    requests: int
    rejected: int
    loads: int

    def wait_s(self, share: float) -> float:
        """Return a quantile of the waits."""
        return self.waits[min(len(self.waits) - 1, int(share * len(self.waits)))] if self.waits else 0.0

    @property
    def mean_wait_s(self) -> float:
        return statistics.fmean(self.waits) if self.waits else 0.0

    def is_close_to(self, real: Outcome) -> bool:
        """Return whether the mean, median and 95th percentile of the waits are each within 30 % or 50 ms of the real ones."""
        pairs = [(self.mean_wait_s, real.mean_wait_s), *((self.wait_s(share), real.wait_s(share)) for share in (0.5, 0.95))]
        return all(abs(own_s - real_s) <= max(0.3 * real_s, 0.05) for own_s, real_s in pairs)


@dataclass(frozen=True, slots=True)
class History:
    """A period's requests, and the models and workers to replay them on. `notes` say where that departs from the records.

    The models in `servers` are replayed by their tokens. Their requests' `service_s` is their time alone on a server.
    """

    asks: Sequence[Ask]
    specs: Sequence[ModelSpec]
    load_s: Mapping[str, float]
    workers: Sequence[SimWorkerConfig]
    policy: str
    real: Outcome
    notes: Sequence[str]
    servers: Mapping[str, BatchingServer] = field(default_factory=dict)
    weights: Mapping[str, int] = field(default_factory=dict)  # of the models that could sleep


def history_of(requests: Iterable[RecordedRequest], events: Sequence[ModelEvent], state: ClusterState, now: float) -> History:
    """Build the history of a period. `events` are all from its start until `now`. Raises InvalidField if it has too few requests."""
    workers = [each.state for each in state.workers if each.liveness is not Liveness.DEAD]
    if not workers:
        raise InvalidField("cluster", "has no live worker, so there is no memory or load time to simulate with")
    catalogue = {each.model.name: each.model for each in state.models}
    bases = {name: model.base or name for name, model in catalogue.items() if model.group is None}
    sizes = {name: model.size_bytes for name, model in catalogue.items()}
    sizes |= {event.model: event.size_bytes for event in sorted(events, key=lambda each: each.at) if event.event == "loaded"}
    replayable = (each for each in requests if each.outcome in REJECTED or (each.outcome in ("ok", "cancelled") and each.worker))
    wanted = sorted(replayable, key=attrgetter("at"))
    are_external = not any(sizes.get(bases.get(each.model, "")) for each in wanted)
    if are_external:
        sizes = dict.fromkeys(bases.values(), 1)
    kept = [each for each in wanted if sizes.get(bases.get(each.model, ""))]
    if (served := sum(each.outcome == "ok" for each in kept)) < MIN_REQUESTS:
        why = f"the period has {count_text(served, 'served request')} for the workers' models, but a replay needs at least {MIN_REQUESTS}"
        raise InvalidField("since", f"{why}; choose a longer period, or come back when the gateways have served more")
    first, last = kept[0].at, max(each.at + each.queued_s + each.load_s for each in kept)
    pinned = {name for worker in workers for name, status in worker.models.items() if status.is_pinned and sizes.get(name)}
    names = sorted({bases[each.model] for each in kept} | pinned)
    loads = [event for event in events if event.event == "loaded"]
    load_s = {name: _load_s(catalogue[name], loads, workers) for name in names}
    at_start = {(stay.worker, stay.model) for stay in stays(events, state, 0.0, now) if stay.since <= first <= stay.until}
    notes = ["The models run on servers that Roost does not start. Each worker is taken to have its own."] if are_external else []
    if len(kept) < len(wanted):
        notes.append(f"Left out: {count_text(len(wanted) - len(kept), 'request')} for remote or removed models.")
    if gone := {each.worker for each in kept if each.worker} - {worker.node_id for worker in workers}:
        notes.append(f"The period's requests also ran on {count_text(len(gone), 'former worker')}. Only today's are simulated.")
    specs = [_spec(catalogue[name], sizes[name], loads, workers) for name in names]
    by_model: dict[str, list[RecordedRequest]] = {name: [] for name in names}
    for each in kept:
        by_model[bases[each.model]].append(each)
    batched = [spec.name for spec in specs if spec.max_parallel > 1 and catalogue[spec.name].engine != SIMULATED]
    servers = {name: server for name in batched if (server := server_of(name, by_model[name], workers))}
    real = Outcome(
        sorted(wait_s for name in names for wait_s in _waits(by_model[name], servers.get(name))),
        len(kept),
        sum(each.outcome in REJECTED for each in kept),
        sum(event.event in ("loaded", "woke") and first <= event.at <= last and event.model in load_s for event in events),
    )
    weights = _weights(specs, catalogue, workers)
    configs = [_config(worker, names, at_start, events, weights) for worker in workers]
    if are_external:
        configs = [replace(config, warm=tuple(names)) for config in configs]
    asks = _asks(kept, bases, names)
    for name, server in servers.items():
        _replay_by_tokens(asks, names.index(name), by_model[name], server)
    return History(asks, specs, load_s, configs, state.policy, real, notes, servers, weights)


def _waits(requests: Sequence[RecordedRequest], server: BatchingServer | None) -> list[float]:
    """Return the waits of a model's served requests, with their delay by each other if it has a batching server."""
    served = [each for each in requests if each.outcome == "ok"]
    delays = [0.0] * len(served) if server is None else batch_delays(served, server)
    return [each.queued_s + each.load_s + delay_s for each, delay_s in zip(served, delays, strict=True)]


def _replay_by_tokens(asks: list[Ask], model: int, requests: Sequence[RecordedRequest], server: BatchingServer) -> None:
    """Replace a model's entries in `asks`. A request that never ran gets the median lengths."""
    ran = [each for each in requests if each.worker]
    usual_prompt_tokens = statistics.median_low([each.prompt_tokens - each.cached_tokens for each in ran])
    usual_output_tokens = statistics.median_low([each.output_tokens for each in ran])
    places = [at for at, ask in enumerate(asks) if ask.model == model]
    for at, request, turn in zip(places, requests, turns_of(requests), strict=True):
        prompt_tokens = max(1, turn.prompt_tokens if request.worker else usual_prompt_tokens)
        output_tokens = max(1, request.output_tokens if request.worker else usual_output_tokens)
        lone_s = server.lone_s(prompt_tokens, turn.cached_tokens, output_tokens)
        asks[at] = Ask(asks[at].at_s, model, prompt_tokens, output_tokens, lone_s, conversation=turn.conversation)


def _asks(requests: Sequence[RecordedRequest], bases: Mapping[str, str], names: Sequence[str]) -> list[Ask]:
    """Give each request its measured service time. One that never ran gets its model's median."""
    times = defaultdict[str, list[float]](list)
    for each in requests:
        if each.outcome == "ok":
            times[bases[each.model]].append(each.prefill_s + each.decode_s)
    usual = statistics.median([seconds for of_model in times.values() for seconds in of_model])
    medians, numbers = {name: statistics.median(times.get(name, [usual])) for name in names}, {name: at for at, name in enumerate(names)}
    asks, at_s, before = [], 0.0, requests[0].at
    for each in requests:
        at_s, before, name = at_s + min(each.at - before, MAX_GAP_S), each.at, bases[each.model]
        asks.append(Ask(at_s, numbers[name], each.prompt_tokens, each.output_tokens, each.prefill_s + each.decode_s or medians[name]))
    return asks


def _load_s(model: CatalogueModel, loads: Sequence[ModelEvent], workers: Sequence[WorkerState]) -> float:
    """Return the time of a swap: the model's measured load, else the expected one, and an unload, which is instant in the simulator."""
    timings = [worker.timings[model.name] for worker in workers if model.name in worker.timings]
    measured = [each.seconds for each in loads if each.model == model.name] or [each.load_time_s for each in timings if each.load_time_s]
    unloads = [each.unload_time_s for each in timings if each.unload_time_s and not each.wake_time_s]
    return statistics.fmean(measured or [model.load_time_s]) + statistics.fmean(unloads or [0.0])


def _spec(model: CatalogueModel, size_bytes: int, loads: Sequence[ModelEvent], workers: Sequence[WorkerState]) -> ModelSpec:
    resident = [worker.models[model.name] for worker in workers if model.name in worker.models]
    parallel = max([1, *(each.max_parallel for each in resident), *(each.max_parallel for each in loads if each.model == model.name)])
    footprint = next((each.footprint._replace(cards=()) for each in resident if each.footprint), model.footprint)
    if model.engine in (SIMULATED, *GGUF_ENGINES):  # these share a CPU's slots, whereas a server has its own
        spec = ModelSpec(model.name, SIMULATED, "published", size_bytes, max_parallel=parallel)
    else:
        spec = ModelSpec(model.name, COMMAND, "", size_bytes, max_parallel=parallel, command=("server", "{port}"))
    return replace(spec, footprint=footprint)


def _weights(specs: Sequence[ModelSpec], catalogue: Mapping[str, CatalogueModel], workers: Sequence[WorkerState]) -> dict[str, int]:
    """Return the weights of the servers on GPUs, which may sleep: a sleeper's file, else the model's files, else all of its GPU memory."""
    weights = {}
    for spec in specs:
        if catalogue[spec.name].engine == COMMAND and spec.footprint is not None and spec.footprint.gpus:
            files = [worker.stored[spec.name].sleeper.file_bytes for worker in workers if spec.name in worker.stored]
            weights[spec.name] = max([0, *files]) or catalogue[spec.name].file_bytes or sum(spec.footprint.gpu_sizes)
    return weights


def default_sleep(pools: Sequence[MemoryPool]) -> SleepMode:
    """Return how servers sleep on a worker with these memory pools. The first is taken to be the default share of its machine's RAM."""
    return SleepMode(round(pools[0].capacity_bytes / MEMORY_SHARE))


def _storage(worker: WorkerState, events: Sequence[ModelEvent], weights: Mapping[str, int]) -> Storage:
    """Return the sleep of a worker whose servers have slept, at the median speeds of its wakes."""
    wakes = [each for each in events if each.event == "woke"]
    if not (worker.pools and (wakes or replicas_in(worker, StorageTier.ASLEEP))):
        return Storage()
    mode = default_sleep(worker.pools)
    from_ram, from_disk = list[float](), list[float]()
    for wake in wakes:
        if wake.seconds and wake.model in weights:
            speed = weights[wake.model] / wake.seconds
            if speed >= MIN_RAM_BYTES_PER_S:
                from_ram.append(speed)
            elif wake.seconds >= MIN_DISK_WAKE_S:  # a shorter one is mostly fixed costs
                from_disk.append(speed)
    physics = replace(
        mode.physics,
        ram_bytes_per_s=statistics.median(from_ram or [mode.physics.ram_bytes_per_s]),
        disk_bytes_per_s=statistics.median(from_disk or [mode.physics.disk_bytes_per_s]),
    )
    return Storage(sleep=replace(mode, physics=physics), weights=weights)


def _config(
    worker: WorkerState, names: Sequence[str], at_start: set[tuple[str, str]], events: Sequence[ModelEvent], weights: Mapping[str, int]
) -> SimWorkerConfig:
    own = [event for event in events if event.worker == worker.node_id]
    slots = max(own, key=lambda event: event.at).worker_slots if own else 0
    pools = tuple(pool._replace(used_bytes=0, utilization=None) for pool in worker.pools)
    pinned = frozenset(name for name, status in worker.models.items() if status.is_pinned and name in names)
    capacity = Capacity(worker.memory_capacity_bytes, slots, QUEUE_CAPACITY, pools=pools)
    warm = tuple(name for name in names if name in pinned or (worker.node_id, name) in at_start)
    return SimWorkerConfig(capacity, warm, storage=_storage(worker, own, weights), pinned=pinned)
