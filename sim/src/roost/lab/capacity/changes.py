"""Describe a change to a cluster, and replay a history with it. No IO."""

import itertools
import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from roost.cluster.errors import InvalidField
from roost.cluster.memory.pools import FreeMemory, Holding
from roost.cluster.model_spec import ModelSpec
from roost.cluster.quantities import parse_count, parse_number
from roost.cluster.setting_names import setting_name
from roost.cluster.sizes import MEMORY_SHARE, format_size, missing_unit, parse_size
from roost.lab.capacity.history import History, Outcome, default_sleep
from roost.scheduler.registry import DEFAULT_POLICY, policy_names
from roost.sim.load.clients import Delays
from roost.sim.planes.report_links import Reports
from roost.sim.request_log import RequestLog
from roost.sim.seeds import rng_for
from roost.sim.simulation import Progress, Simulation
from roost.sim.workers.worker import SimWorkerConfig
from roost.sim.workload import Ask

FORMS: Final = "workers=N, workers=+N, workers=-N, memory=2x, memory=SIZE, ram=SIZE, disk=SIZE/s, traffic=2x, pin=MODEL or sleep"
MAX_WORKERS: Final = 1000
MAX_FACTOR: Final = 20.0
MIN_RAM_BYTES: Final = 8 * 10**9
MIN_DISK_BYTES_PER_S: Final = 10**7
RUNS: Final = 5  # of a short history, in which one swap more or less decides the result
SHORT_REQUESTS: Final = 5000
SHORT_S: Final = 3600.0
JITTER_S: Final = 0.02  # between those runs
EXTRA_SPREAD_S: Final = 60.0  # an added request comes at most this long after the one that it copies
_DELAYS: Final = Delays(ask_s=0.001, send_s=0.0005, reply_s=0.0005)


@dataclass(frozen=True, slots=True)
class ClusterChange:
    """A variant of the cluster. `workers` is 0 to keep their number, and `memory` and `traffic` are factors.

    `memory_bytes`, unless 0, is the memory of every worker. Likewise `ram_bytes` and `disk_bytes_per_s` are each GPU machine's.
    """

    name: str
    workers: int = 0
    memory: float = 1.0
    traffic: float = 1.0
    pinned: tuple[str, ...] = ()
    sleeps: bool = False
    memory_bytes: int = 0
    ram_bytes: int = 0
    disk_bytes_per_s: int = 0


def parse_change(text: str, history: History) -> ClusterChange:
    """Parse one or more of FORMS, separated by commas. Raises InvalidField."""
    change = ClusterChange(text)
    for part in re.split(r",(?![0-9])", text):
        change = _with_part(change, part, history)
    if (change.sleeps or change.disk_bytes_per_s) and not _has_gpus(history):
        raise InvalidField("try", "sleep and disk are about models that leave a GPU, but no worker has one")
    if change.ram_bytes and not _has_gpus(history):
        raise InvalidField("try", "ram is that of a machine with GPUs, but no worker has one; use memory=SIZE")
    if change.disk_bytes_per_s and not (change.sleeps or _has_sleep(history)):
        raise InvalidField("try", "disk is the speed at which sleepers wake, but no model has slept; try sleep,disk=SIZE/s")
    workers_with(change, history)
    return change


def _with_part(change: ClusterChange, part: str, history: History) -> ClusterChange:
    name, _, given = (word.strip() for word in part.partition("="))
    key, is_factor = setting_name(name), given.endswith(("x", "X"))
    fields: dict[str, Any]
    if key == "workers" and given:
        fields = {"workers": _workers(given, part, history)}
    elif key == "memory" and given[-1:].isalpha() and not is_factor:
        fields = {"memory_bytes": _memory_bytes(given, history)}
    elif key in ("memory", "traffic") and is_factor:
        fields = {key: _factor(given)}
    elif key == "ram" and given:
        fields = {"ram_bytes": _at_least(MIN_RAM_BYTES, given, part)}
    elif key == "disk" and given:
        fields = {"disk_bytes_per_s": _at_least(MIN_DISK_BYTES_PER_S, given.removesuffix("/s"), part)}
    elif key == "pin" and given:
        if given not in history.load_s:
            raise InvalidField("try", f"{given[:128]!r} had no request in this period; these had: {', '.join(list(history.load_s)[:20])}")
        fields = {"pinned": (*change.pinned, given)}
    elif setting_name(part) == "sleep":
        fields = {"sleeps": True}
    else:
        raise InvalidField("try", f"must be {FORMS}, or several with commas (got {part[:80]!r})")
    return replace(change, **fields)


def _workers(given: str, part: str, history: History) -> int:
    workers = parse_count(given, "try") + (len(history.workers) if given[0] in "+-" else 0)
    if not 1 <= workers <= MAX_WORKERS:
        raise InvalidField("try", f"{part} makes {workers} workers; 1-{MAX_WORKERS} can be simulated")
    return workers


def _at_least(least_bytes: int, given: str, part: str) -> int:
    if (size_bytes := parse_size(given, "try")) < least_bytes:
        raise InvalidField("try", missing_unit(given) or f"{part} is too little; the least is {format_size(least_bytes)}")
    return size_bytes


def _memory_bytes(given: str, history: History) -> int:
    if (size_bytes := parse_size(given, "try")) < min(spec.memory_bytes for spec in history.specs):
        raise InvalidField("try", missing_unit(given) or f"memory={given} is too little for any model")
    return size_bytes


def _factor(given: str) -> float:
    if not 1 / MAX_FACTOR <= (times := parse_number(given[:-1], "try")) <= MAX_FACTOR:
        raise InvalidField("try", f"{given} must be {1 / MAX_FACTOR:g}x to {MAX_FACTOR:g}x")
    return times


def usual_changes(history: History) -> list[ClusterChange]:
    """Return the changes to show if the user names none."""
    can_sleep = bool(history.weights) and not _has_sleep(history)
    applies = {"workers=-1": len(history.workers) > 1, "workers=+1": True, "memory=2x": True, "sleep": can_sleep, "traffic=2x": True}
    texts = list(filter(applies.get, applies))
    return [parse_change(text, history) for text in texts]


def _has_sleep(history: History) -> bool:
    return any(worker.storage.sleep is not None for worker in history.workers)


def _has_gpus(history: History) -> bool:
    return any(worker.capacity.pools for worker in history.workers)


def workers_with(change: ClusterChange, history: History) -> list[SimWorkerConfig]:
    """Return the changed workers. Added ones are like the largest, and the smallest go first. Raises InvalidField if a pin does not fit."""
    by_size = sorted(history.workers, key=lambda worker: -worker.capacity.memory_bytes)
    added = itertools.repeat(replace(by_size[0], warm=(), pinned=frozenset()))
    workers = [
        _changed(worker, change, history) for worker in itertools.islice(itertools.chain(by_size, added), change.workers or len(by_size))
    ]
    specs = {spec.name: spec for spec in history.specs}
    for name in change.pinned:
        if any(name in worker.pinned for worker in workers):
            continue
        for at in sorted(range(len(workers)), key=lambda at: (len(workers[at].pinned), name not in workers[at].warm)):
            if name in _fitting(workers[at], [specs[each] for each in (*sorted(workers[at].pinned), name)]):
                workers[at] = replace(workers[at], pinned=workers[at].pinned | {name})
                break
        else:
            raise InvalidField("try", f"no worker has the memory to pin {name}")
    return [
        replace(each, warm=_fitting(each, [specs[name] for name in dict.fromkeys((*sorted(each.pinned), *each.warm))])) for each in workers
    ]


def _changed(worker: SimWorkerConfig, change: ClusterChange, history: History) -> SimWorkerConfig:
    capacity, storage = worker.capacity, worker.storage
    factor = change.memory * (change.memory_bytes / max(1, capacity.memory_bytes) if change.memory_bytes else 1.0)
    pools = [
        pool._replace(capacity_bytes=round(pool.capacity_bytes * factor), total_bytes=round(pool.total_bytes * factor))
        for pool in capacity.pools
    ]
    memory_bytes = round(capacity.memory_bytes * factor)
    if pools and change.ram_bytes:
        host_bytes = round(MEMORY_SHARE * change.ram_bytes)
        memory_bytes += host_bytes - pools[0].capacity_bytes
        pools[0] = pools[0]._replace(capacity_bytes=host_bytes)
    if pools and (storage.sleep is not None or change.sleeps):
        mode = default_sleep(pools)
        physics = (storage.sleep or mode).physics
        mode = replace(mode, physics=replace(physics, disk_bytes_per_s=change.disk_bytes_per_s or physics.disk_bytes_per_s))
        storage = replace(storage, sleep=mode, weights=history.weights)
    return replace(worker, capacity=replace(capacity, memory_bytes=memory_bytes, pools=tuple(pools)), storage=storage)


def _fitting(worker: SimWorkerConfig, specs: Sequence[ModelSpec]) -> tuple[str, ...]:
    """Return the names of the models that fit on the worker together, preferring the first."""
    total_bytes, pools, names = worker.capacity.memory_bytes, [pool.capacity_bytes for pool in worker.capacity.pools], []
    free = FreeMemory(total_bytes, pools[0] if pools else total_bytes, pools[1:])
    for spec in specs:
        if free.has_space_for(wanted := Holding(spec.memory_bytes, spec.footprint if pools else None)):
            free.claim(wanted)
            names.append(spec.name)
    return tuple(names)


def replay(history: History, change: ClusterChange, progress: Progress | None = None) -> Outcome:
    """Simulate the history's requests on the changed cluster. A short history runs several times, and its counts are means."""
    is_short = len(history.asks) <= SHORT_REQUESTS and history.asks[-1].at_s <= SHORT_S
    workers, waits, runs, requests, loads = workers_with(change, history), list[float](), RUNS if is_short else 1, 0, 0.0
    for seed in range(1, runs + 1):
        asks = _traffic(history.asks, change.traffic, seed)
        run = Simulation(
            workers=len(workers),
            configs=workers,
            models=history.specs,
            trace=asks,
            service="trace",
            server=history.servers,
            load=history.load_s,
            warm=False,
            policy=history.policy if history.policy in policy_names() else DEFAULT_POLICY,
            seed=seed,
            reports=Reports(),
            delays=_DELAYS,
            may_queue=True,
        ).run(progress=progress)
        waits += _waits(run.ledger, asks, history)
        requests, loads = requests + len(run.ledger), loads + run.totals["loads"]
    return Outcome(sorted(waits), round(requests / runs), math.ceil((requests - len(waits)) / runs), round(loads / runs))


def _waits(log: RequestLog, asks: Sequence[Ask], history: History) -> list[float]:
    """Return the served requests' waits. On a batching server, that is all of the time beyond a lone request's."""
    is_batched = [name in history.servers for name in log.models]
    waits = []
    for number in log.served():
        delay_s = log.sojourn_s[number] - asks[number].service_s if is_batched[log.model[number]] else 0.0
        waits.append(max(log.wait_s[number], delay_s))
    return waits


def _traffic(asks: Sequence[Ask], factor: float, seed: int) -> list[Ask]:
    """Thin out or repeat the requests, or whole conversations. Added ones keep the period's busy hours and mix of models."""
    rng = rng_for(seed, "traffic")
    spread_s = min(EXTRA_SPREAD_S, asks[-1].at_s / 10)
    drawn: dict[tuple[int, int], list[float]] = {}  # the delays of each conversation's copies
    scaled = []
    for ask in asks:
        delays = drawn.get((ask.model, ask.conversation))
        if delays is None:
            copies = int(factor) + (rng.random() < factor % 1)
            delays = [rng.random() * (spread_s if copy else JITTER_S) for copy in range(copies)]
        if ask.conversation:
            drawn[ask.model, ask.conversation] = delays
        for copy, delay_s in enumerate(delays):
            conversation = ask.conversation and ask.conversation * math.ceil(factor) + copy
            scaled.append(ask._replace(at_s=ask.at_s + delay_s, conversation=conversation))
    return sorted(scaled, key=lambda ask: ask.at_s) or [asks[0]]
