"""Derive problems and suggested fixes from cluster state. No IO."""

import enum
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from roost.client.results import ClusterState, ModelForecast, ModelSnapshot, WorkerSnapshot
from roost.cluster.config_entries import FAILED, ConfigEntry
from roost.cluster.fingerprints import CPU_TYPE, parts_of
from roost.cluster.gpu_status import GPU_LOST, remedy_for
from roost.cluster.models.preset_args import argument_warnings
from roost.cluster.models.replicas import labelled
from roost.cluster.plurals import count_text
from roost.cluster.problems import is_overdue
from roost.cluster.reach import REMEDY, UNREACHABLE, is_called_directly, status_of
from roost.cluster.readiness import BLOCKED, blocked_remedy
from roost.cluster.replica import model_of
from roost.cluster.worker_state import CacheCounters, Liveness, WorkerState
from roost.infra.catalogue_file import truncate_names
from roost.v1.admin_pb2 import GetConfigStatusResponse

STALE_S: Final = 3.0  # workers report every second
MAX_CLOCK_SKEW_S: Final = 5.0  # encrypted gossip is rejected at 30 s of skew; logs become hard to correlate much sooner
MAX_QUEUED_PER_SLOT: Final = 4  # queued requests per slot; beyond this, queueing dominates latency
MIN_LOOKUPS: Final = 50  # fewer lookups give no meaningful eviction rate
MAX_EVICTION_RATE: Final = 0.5  # evictions per lookup
MAX_VALUE_CHARS: Final = 40  # characters shown of a value; some are long digests


class FindingSeverity(enum.Enum):
    """How serious a problem found by `roost doctor` is. BROKEN makes the command exit with 1."""

    BROKEN = "broken"
    WARNING = "warning"


class Finding(NamedTuple):
    """A problem and its suggested fix, both as human-readable text."""

    severity: FindingSeverity
    problem: str
    fix: str


broken = partial(Finding, FindingSeverity.BROKEN)
warning = partial(Finding, FindingSeverity.WARNING)


def check_state(state: ClusterState, wall_s: float) -> Iterator[Finding]:
    """Yield the problems found in the cluster state that one scheduler reported. `wall_s` is the current Unix time."""
    if not state.active_workers:
        fix = "start one with `roost join` or `roost worker`, or check why the workers below are not live"
        yield broken("no worker can accept new requests", fix)
    for worker in state.workers:
        yield from _check_worker(worker, wall_s)
    yield from _check_addresses(state.workers)
    for model in state.models:
        yield from _check_model(model, state.workers)
    yield from _check_evictions(state.workers)


def _check_worker(worker: WorkerSnapshot, wall_s: float) -> Iterator[Finding]:
    state, name = worker.state, worker.state.node_id
    if worker.liveness is not Liveness.LIVE:
        if status_of(worker.liveness.value, state.reach) == UNREACHABLE and worker.age_s < STALE_S:
            yield broken(f"no gateway can call {name}: {state.reach_problem}", REMEDY)
            return
        fix = "check that its process is running and can reach the scheduler; see its log"
        yield broken(f"{name} is {worker.liveness.value}, last report {worker.age_s:.0f} s ago", fix)
        return
    if worker.namesake_address:
        problem = f"two live workers are named {name}; the one at {worker.namesake_address} gets no requests"
        yield broken(problem, "give each a unique --node-id")
    if state.gpu_state == GPU_LOST:
        yield broken(f"{name} has lost a GPU: {state.gpu_problem}", remedy_for(state.gpu_problem))
    yield from _check_rollout(state)
    if worker.age_s > STALE_S:
        fix = "its event loop or its network is slow: check roost_event_loop_lag_seconds and the machine's load"
        yield warning(f"the last report from {name} is {worker.age_s:.1f} s old; workers report every second", fix)
    ahead_s = state.timestamp - (wall_s - worker.age_s)
    if state.timestamp and abs(ahead_s) > MAX_CLOCK_SKEW_S:
        direction = "ahead of" if ahead_s > 0 else "behind"
        yield warning(f"the clock of {name} is {abs(ahead_s):.0f} s {direction} this machine's", "synchronize all machines with NTP")
    if not state.address:
        yield broken(
            f"{name} advertises no address, so clients cannot call it",
            "start it with --advertise HOST:PORT, using an address clients can reach",
        )
    if state.queue_depth > MAX_QUEUED_PER_SLOT * state.slots:
        fix = "add workers, or replicas of the busiest models: `roost load MODEL --replicas N`"
        yield warning(f"{state.queue_depth} requests are queued on {name}, which has {count_text(state.slots, 'slot')}", fix)
    yield from _check_replicas(state)


def _check_rollout(state: WorkerState) -> Iterator[Finding]:
    name = state.node_id
    if state.readiness == BLOCKED:
        yield broken(f"a rollout has stopped at {name}: {state.readiness_problem or 'see its log'}", blocked_remedy(name))
    if state.is_draining:
        yield warning(f"{name} is draining and accepts no new requests", f"`roost drain {name} --resume`, if this is unintended")


def _check_replicas(state: WorkerState) -> Iterator[Finding]:
    for name, failure in state.failing.items():
        if name != (model := model_of(name)):
            yield warning(
                f"{name} has failed on {state.node_id}: {failure.why}",
                f"see `roost logs {model}`; `roost unpin {model}` ends the attempts of a pin",
            )
    for label, status in [each for each in labelled(state.models) if is_overdue(state, each[1])]:
        place = f"{label} on {state.node_id}"
        if not status.is_ready and status.size_bytes:
            fix = f"see `roost logs {status.name}`; the worker gives up at its --load-timeout"
            yield warning(f"the load of {place} has taken {status.overdue_s:.0f} s longer than expected", fix)
        elif status.queued:
            fix = "wait for it, or end a request that runs away with `roost cancel`"
            yield warning(f"requests for {place} wait behind a request or a load that is overdue", fix)


def _check_addresses(workers: Sequence[WorkerSnapshot]) -> Iterator[Finding]:
    by_address: dict[str, list[str]] = defaultdict(list)
    for worker in workers:
        if worker.liveness is Liveness.LIVE and is_called_directly(worker.state.address, worker.state.reach):
            by_address[worker.state.address].append(worker.state.node_id)
    for address, names in by_address.items():
        if len(names) > 1:
            yield broken(f"{' and '.join(names)} advertise the same address {address}", "give each a unique --advertise address")


def _check_model(snapshot: ModelSnapshot, workers: Sequence[WorkerSnapshot]) -> Iterator[Finding]:
    name, size = snapshot.model.name, snapshot.model.size_bytes
    for each in snapshot.passed_over:
        place = f" on {each.worker_id}" if len(workers) > 1 else ""
        yield broken(f"{name} fails{place}: {each.why}", "fix the reported error; Roost tries again by itself")
    capacities = [worker.state.memory_capacity_bytes for worker in workers if worker.liveness is Liveness.LIVE]
    if snapshot.model.why_too_large and not (snapshot.model.is_builtin or snapshot.model.base or snapshot.ready_on):
        problem, _, remedy = snapshot.model.why_too_large.partition(". ")
        yield broken(problem, remedy or "see `roost models show`")
    elif size and capacities and 0 < max(capacities) < size and min(capacities) > 0:
        problem = f"{name} needs {size / 1e9:.1f} GB of memory, and at most {max(capacities) / 1e9:.1f} GB is offered"
        yield broken(problem, "raise --memory, or use a smaller quantization")


def check_minimums(forecasts: Iterable[ModelForecast]) -> Iterator[Finding]:
    """Report the models that have some replicas, but fewer than their minimum."""
    for each in forecasts:
        if 0 < each.copies_held < each.min_copies:
            problem = f"{each.model} has {each.copies_held} of its {each.min_copies} replicas (min_copies)"
            yield warning(problem, "add workers or GPUs, or lower min_copies")


def _check_evictions(workers: Sequence[WorkerSnapshot]) -> Iterator[Finding]:
    counts = [worker.state.cache or CacheCounters() for worker in workers]
    lookups = sum(each.hits + each.cold_starts + each.joins for each in counts)
    evictions = sum(each.evictions for each in counts)
    if lookups >= MIN_LOOKUPS and evictions > MAX_EVICTION_RATE * lookups:
        fix = "add memory, or serve fewer models: the working set does not fit"
        yield warning(f"{evictions} models were evicted for {lookups} requests: most wait for a load", fix)


def check_overcommit(cluster: ClusterState, local_hosts: frozenset[str], machine_bytes: int) -> Iterator[Finding]:
    """Report if the workers on this machine together offer more RAM than the machine has. Skipped if all models are simulated."""
    if cluster.models and all(each.model.is_simulated for each in cluster.models):
        return
    here = [worker for worker in cluster.workers if worker.state.address.rpartition(":")[0].strip("[]") in local_hosts]
    states = [worker.state for worker in here if worker.liveness is Liveness.LIVE]
    own = [state for state in states if not state.shared_ram_id]
    shared = {state.shared_ram_id: state.shared_ram_bytes for state in states}
    offered_bytes = sum(min([state.memory_capacity_bytes, *(host.capacity_bytes for host in state.pools[:1])]) for state in own)
    offered_bytes += sum(shared.values())
    if offered_bytes > machine_bytes:
        problem = f"{len(here)} workers on this machine offer {offered_bytes / 1e9:.1f} GB, but it has {machine_bytes / 1e9:.1f} GB"
        yield broken(problem, "give each a smaller --host-memory, or the OOM killer may end one of them")


def check_engines(fingerprints: Mapping[str, Mapping[str, str]]) -> Iterator[Finding]:
    """Warn about each model that workers run with different engine builds or settings. Differences in CPU type are ignored.

    `fingerprints[worker][model]` describes the engine build and settings with which that worker runs that model.
    """
    values_by_model: dict[str, dict[str, dict[str, list[str]]]] = defaultdict(lambda: defaultdict(lambda: defaultdict(list)))
    for worker, models in sorted(fingerprints.items()):
        for model, fingerprint in models.items():
            for part, value in parts_of(fingerprint).items():
                values_by_model[model][part][value[:MAX_VALUE_CHARS]].append(worker)
    found: dict[str, list[str]] = defaultdict(list)
    for model, parts in sorted(values_by_model.items()):
        differing = [f"{part} is {_values_text(values)}" for part, values in parts.items() if len(values) > 1 and part != CPU_TYPE]
        if differing:
            found["; ".join(differing)].append(model)
    for differences, names in found.items():
        fix = "give them the same engine, file, settings and memory: otherwise output may change after a failover or migration"
        yield warning(f"workers run {', '.join(names)} differently: {differences}", fix)


def _values_text(values: Mapping[str, Sequence[str]]) -> str:
    return ", ".join(f"{value} on {' and '.join(workers)}" for value, workers in values.items())


def check_versions(versions: Mapping[str, str]) -> Iterator[Finding]:
    """Warn if processes run different versions of Roost. `versions` maps each process's name to its version."""
    names: dict[str, list[str]] = defaultdict(list)
    for name, version in versions.items():
        names[version].append(name)
    if len(names) > 1:
        listing = "; ".join(f"{version} on {', '.join(truncate_names(each, 5))}" for version, each in sorted(names.items()))
        yield warning(f"processes run different versions: {listing}", "finish the upgrade; see docs/operate/upgrading.md")


def check_database(status: GetConfigStatusResponse) -> Iterator[Finding]:
    """Report a database that fails, and the workers and gateways that refuse it or cannot save their copy."""
    if status.problem:
        yield broken(f"{status.database}: {status.problem}", "see `roost database status`, and docs/operate/database.md on the database")
    for text in status.warnings:
        yield warning(text, "see docs/operate/database.md on the database")
    connected = [each for each in status.subscribers if each.is_connected]
    if refusing := [each.subscriber.name for each in connected if each.is_refusing]:
        fix = "correct the coordinator's --database, restore a backup, or run `roost database accept`"
        yield broken(f"these follow another database, so no change reaches them: {', '.join(truncate_names(refusing))}", fix)
    for each in connected:
        if each.problem:
            yield warning(f"{each.subscriber.name}: {each.problem}", "free some space there, or see its --state-dir")


def check_changes(status: GetConfigStatusResponse) -> Iterator[Finding]:
    """Warn of each model that runs its previous settings, because a change has failed."""
    for model in sorted({each.model for each in status.changes if each.stage == FAILED}):
        problem = f"the last change of {model} failed, and a worker that restarts cannot return to the previous settings"
        yield warning(problem, f"correct or undo it; `roost models show {model}` has the error")


def check_served(models: Sequence[ConfigEntry]) -> Iterator[Finding]:
    """Report each model that no connected worker serves, or whose server has doubtful arguments."""
    for model in models:
        for why in argument_warnings(model.name, model.settings):
            yield warning(why, "correct that entry")
        if model.standby and not model.workers:
            worker = model.standby[0]
            problem = f"{model.name} has only a standby ({worker}: {model.refusals[worker]})"
            yield warning(problem, "if this lasts a minute, move the owner's other models on that server too, or stop the owner")
        elif model.refusals and not model.workers:
            worker, why = min(model.refusals.items())
            place = f"{worker}: " if len(model.refusals) > 1 else ""
            yield broken(f"{model.name} cannot run ({place}{why})", f"correct it; `roost models show {model.name}` has its settings")


def check_keys(in_use: Mapping[str, str]) -> Iterator[Finding]:
    """Check that all gossip sidecars encrypt their traffic with the same key. `in_use` maps sidecar names to key IDs."""
    if len(set(in_use.values())) > 1:
        listing = ", ".join(f"{name} {key}" for name, key in sorted(in_use.items()))
        yield warning(f"sidecars encrypt with different keys: {listing}", "finish the rotation: `roost keys use KEY_ID`")


def check_scraped(source: str, running: Sequence[Mapping[str, str]], live_workers: int) -> Iterator[Finding]:
    """Warn if Prometheus or Grafana has metrics for fewer workers than are live.

    `running` holds one set of Prometheus labels per scraped process.
    """
    workers = sum(each.get("service") == "worker" for each in running)
    if workers < live_workers:
        fix = "add their metrics ports to Prometheus' scrape_configs; deploy/prometheus/prometheus.yml has an example"
        yield warning(f"{source} has metrics for {workers} of {live_workers} live workers", fix)


def check_metrics(running: Sequence[Mapping[str, str]], firing: Sequence[str], live_workers: int) -> Iterator[Finding]:
    """Warn about workers that Prometheus does not scrape, mixed Roost versions and firing alerts."""
    yield from check_scraped("Prometheus", running, live_workers)
    versions = Counter(each.get("version", "") for each in running)
    if len(versions) > 1:
        listing = ", ".join(f"{count} of {version}" for version, count in versions.most_common())
        yield warning(f"processes run different versions: {listing}", "finish the upgrade: `roost restart --rolling`")
    for name in sorted(set(firing)):
        yield warning(f"the alert {name} is firing", "docs/operate/alerts.md says what to look at and what to do")


def check_agreement(views: Mapping[str, ClusterState]) -> Iterator[Finding]:
    """Report schedulers that are missing workers which other schedulers see as live. `views` is keyed by scheduler address."""
    live = {source: {each.state.node_id for each in view.workers if each.liveness is Liveness.LIVE} for source, view in views.items()}
    all_live: set[str] = set().union(*live.values())
    for source, names in live.items():
        if missing := all_live - names:
            fix = "this is normal for a few seconds after a change; if it persists, look for a network partition"
            yield warning(f"{source} is missing {', '.join(sorted(missing))}, which others see as live", fix)
