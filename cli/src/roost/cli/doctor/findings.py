"""Derive problems and suggested fixes from cluster state. Pure."""

from __future__ import annotations

import enum
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from roost.client.results import ClusterState, ModelSnapshot, WorkerSnapshot
from roost.cluster.fingerprints import PROCESSOR, parts_of
from roost.cluster.worker_state import CacheCounters, Liveness

STALE_S: Final = 3.0  # workers report every second
CLOCK_S: Final = 5.0  # encrypted gossip is rejected at 30 s of skew; logs become hard to correlate much sooner
SHORT_QUEUE: Final = 4  # queued requests per slot; beyond this, queueing dominates latency
FEW_LOOKUPS: Final = 50  # fewer lookups give no meaningful eviction rate
CHURN: Final = 0.5  # evictions per lookup
SHOWN: Final = 40  # characters shown of a value; some are long digests


class Weight(enum.Enum):
    """Severity of a finding."""

    BROKEN = "broken"
    WARNING = "warning"


class Finding(NamedTuple):
    """A problem and its suggested fix, both as human-readable text."""

    weight: Weight
    what: str
    do: str


def of_state(state: ClusterState, wall_s: float) -> Iterator[Finding]:
    """Check one scheduler's view of the cluster. `wall_s` is the current Unix time."""
    if not state.active_workers:
        yield Finding(
            Weight.BROKEN,
            "no worker can accept new requests",
            "start one (see `roost worker --help`), or check why the workers below are not live",
        )
    for worker in state.workers:
        yield from _of_worker(worker, wall_s)
    yield from _of_addresses(state.workers)
    for model in state.models:
        yield from _of_model(model, state.workers)
    yield from _of_memory(state.workers)


def _of_worker(worker: WorkerSnapshot, wall_s: float) -> Iterator[Finding]:
    state, name = worker.state, worker.state.node_id
    if worker.liveness is not Liveness.LIVE:
        do = "check that its process is running and can reach the scheduler; see its log"
        yield Finding(Weight.BROKEN, f"{name} is {worker.liveness.value}, last report {worker.age_s:.0f} s ago", do)
        return
    if worker.namesake_address:
        what = f"two live workers are named {name}; the one at {worker.namesake_address} gets no requests"
        yield Finding(Weight.BROKEN, what, "give each a unique --node-id")
    if state.is_draining:
        yield Finding(
            Weight.WARNING, f"{name} is draining and accepts no new requests", f"`roost drain {name} --resume`, if this is unintended"
        )
    if worker.age_s > STALE_S:
        do = "its event loop or its network is slow: check roost_event_loop_lag_seconds and the machine's load"
        yield Finding(Weight.WARNING, f"the last report from {name} is {worker.age_s:.1f} s old; workers report every second", do)
    ahead_s = state.timestamp - (wall_s - worker.age_s)
    if state.timestamp and abs(ahead_s) > CLOCK_S:
        direction = "ahead of" if ahead_s > 0 else "behind"
        yield Finding(
            Weight.WARNING,
            f"the clock of {name} is {abs(ahead_s):.0f} s {direction} this machine's",
            "synchronize all machines with NTP",
        )
    if not state.address:
        yield Finding(
            Weight.BROKEN,
            f"{name} advertises no address, so clients cannot call it",
            "start it with --advertise HOST:PORT, using an address clients can reach",
        )
    if state.queue_depth > SHORT_QUEUE * state.slots:
        do = "add workers, or replicas of the busiest models: `roost load MODEL --replicas N`"
        yield Finding(Weight.WARNING, f"{state.queue_depth} requests are queued on {name}, which has {state.slots} slots", do)


def _of_addresses(workers: Sequence[WorkerSnapshot]) -> Iterator[Finding]:
    by_address: dict[str, list[str]] = defaultdict(list)
    for worker in workers:
        if worker.liveness is Liveness.LIVE and worker.state.address:
            by_address[worker.state.address].append(worker.state.node_id)
    for address, names in by_address.items():
        if len(names) > 1:
            yield Finding(
                Weight.BROKEN, f"{' and '.join(names)} advertise the same address {address}", "give each a unique --advertise address"
            )


def _of_model(snapshot: ModelSnapshot, workers: Sequence[WorkerSnapshot]) -> Iterator[Finding]:
    name, size = snapshot.model.name, snapshot.model.size_bytes
    for each in snapshot.passed_over:
        yield Finding(
            Weight.BROKEN,
            f"{name} fails on {each.worker_id}: {each.why}",
            "fix the reported error; the scheduler retries the worker automatically",
        )
    rooms = [worker.state.memory_capacity_bytes for worker in workers if worker.liveness is Liveness.LIVE]
    if size and rooms and 0 < max(rooms) < size and min(rooms) > 0:
        do = "use a worker with a larger --memory, or a smaller quantization"
        yield Finding(
            Weight.BROKEN,
            f"no worker has enough memory for {name}: it needs {size / 1e9:.1f} GB, and the largest has {max(rooms) / 1e9:.1f} GB",
            do,
        )


def _of_memory(workers: Sequence[WorkerSnapshot]) -> Iterator[Finding]:
    counts = [worker.state.cache or CacheCounters() for worker in workers]
    lookups = sum(each.hits + each.cold_starts + each.joins for each in counts)
    evictions = sum(each.evictions for each in counts)
    if lookups >= FEW_LOOKUPS and evictions > CHURN * lookups:
        do = "add memory or workers, or serve fewer models: the working set does not fit"
        yield Finding(Weight.WARNING, f"{evictions} models were evicted for {lookups} requests: most wait for a load", do)


def of_promised_memory(cluster: ClusterState, hosts_here: frozenset[str], machine_bytes: int) -> Iterator[Finding]:
    """Check whether this machine's workers overcommit its memory. Skipped if all models are simulated."""
    if cluster.models and all(each.model.is_simulated for each in cluster.models):
        return
    here = [worker for worker in cluster.workers if worker.state.address.rpartition(":")[0].strip("[]") in hosts_here]
    promised = sum(worker.state.memory_capacity_bytes for worker in here if worker.liveness is Liveness.LIVE)
    if promised > machine_bytes:
        what = f"{len(here)} workers on this machine offer {promised / 1e9:.1f} GB, but it has {machine_bytes / 1e9:.1f} GB"
        yield Finding(Weight.BROKEN, what, "give each a smaller --memory, or the OOM killer may end one of them")


def of_engines(fingerprints: Mapping[str, Mapping[str, str]]) -> Iterator[Finding]:
    """Report models whose engine fingerprints (by worker, then model) differ between workers. CPU differences are allowed."""
    told: dict[str, dict[str, dict[str, list[str]]]] = defaultdict(lambda: defaultdict(lambda: defaultdict(list)))
    for worker, models in sorted(fingerprints.items()):
        for model, fingerprint in models.items():
            for part, value in parts_of(fingerprint).items():
                told[model][part][value[:SHOWN]].append(worker)
    found: dict[str, list[str]] = defaultdict(list)
    for model, parts in sorted(told.items()):
        unlike = [f"{part} is {_who_has(values)}" for part, values in parts.items() if len(values) > 1 and part != PROCESSOR]
        if unlike:
            found["; ".join(unlike)].append(model)
    for unlike_parts, names in found.items():
        do = "give them the same engine, file, settings and memory: otherwise output may change after a failover or migration"
        yield Finding(Weight.WARNING, f"workers run {', '.join(names)} differently: {unlike_parts}", do)


def _who_has(values: Mapping[str, Sequence[str]]) -> str:
    return ", ".join(f"{value} on {' and '.join(workers)}" for value, workers in values.items())


def of_keys(in_use: Mapping[str, str]) -> Iterator[Finding]:
    """Check that all sidecars encrypt with the same key. `in_use` maps sidecar names to key IDs."""
    if len(set(in_use.values())) > 1:
        told = ", ".join(f"{name} {key}" for name, key in sorted(in_use.items()))
        yield Finding(Weight.WARNING, f"sidecars encrypt with different keys: {told}", "finish the rotation: `roost keys use KEY_ID`")


def of_heard(who: str, running: Sequence[Mapping[str, str]], live_workers: int) -> Iterator[Finding]:
    """Check that `source` has metrics for all live workers. `running` holds each process's roost_build_info labels."""
    workers = sum(each.get("service") == "worker" for each in running)
    if workers < live_workers:
        do = "add their metrics ports to Prometheus' scrape_configs; deploy/prometheus/prometheus.yml has an example"
        yield Finding(Weight.WARNING, f"{who} has metrics for {workers} of {live_workers} live workers", do)


def of_metrics(running: Sequence[Mapping[str, str]], firing: Sequence[str], live_workers: int) -> Iterator[Finding]:
    """Check Prometheus data for unscraped workers, mixed versions and firing alerts. `running` holds roost_build_info labels."""
    yield from of_heard("Prometheus", running, live_workers)
    versions = Counter(each.get("version", "") for each in running)
    if len(versions) > 1:
        told = ", ".join(f"{count} of {version}" for version, count in versions.most_common())
        yield Finding(Weight.WARNING, f"processes run different versions: {told}", "finish the upgrade: `roost restart --rolling`")
    for name in sorted(set(firing)):
        yield Finding(Weight.WARNING, f"the alert {name} is firing", "read the section of docs/operations.md that its runbook_url names")


def of_disagreement(views: Mapping[str, ClusterState]) -> Iterator[Finding]:
    """Report schedulers that are missing workers which other schedulers see as live. `views` is keyed by scheduler address."""
    live = {who: {each.state.node_id for each in view.workers if each.liveness is Liveness.LIVE} for who, view in views.items()}
    everybody: set[str] = set().union(*live.values())
    for who, names in live.items():
        if missing := everybody - names:
            do = "this is normal for a few seconds after a change; if it persists, look for a network partition"
            yield Finding(Weight.WARNING, f"{who} is missing {', '.join(sorted(missing))}, which others see as live", do)
