"""The gauges of what a worker is doing now: who waits where, which models it holds, and how full their KV caches are."""

import os
import platform
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from prometheus_client import CollectorRegistry, Counter

from roost.cluster.memory.pools import HOST
from roost.cluster.models.replicas import replicas_of
from roost.cluster.problems import is_overdue
from roost.cluster.replica import Replica
from roost.cluster.worker_state import WorkerState
from roost.infra.telemetry.collectors import SnapshotGauge
from roost.infra.telemetry.metrics import BoundedLabels
from roost.infra.telemetry.queued import QueuedGauge, QueuedRequest, WaitPlace
from roost.worker.core.cache.residency import Stage
from roost.worker.core.jobs import Job
from roost.worker.core.worker_core import WorkerCore
from roost.worker.engines.interface import ServerLoad

_STATES: Final = {Stage.ASLEEP: 1, Stage.LOADING: 2, Stage.READY: 3}
_OVERDUE: Final = 4
_CPU_NAME: Final = re.compile(r"^model name\s*:\s*(.+)$", re.MULTILINE)


class ActivityMetrics:
    """Call `update` after the worker's state has changed, and at least once a second. `models` bounds the label of that name."""

    def __init__(self, registry: CollectorRegistry, models: BoundedLabels) -> None:
        def gauge(name: str, text: str, *labels: str) -> SnapshotGauge:
            return SnapshotGauge(f"roost_{name}", text, labels, registry)

        self._models = models
        self._queued = QueuedGauge(registry)
        self._info = gauge(
            "worker_info", "Always 1; the labels give the worker's name, and its GPUs or else its CPU.", "worker", "hardware"
        )
        self._states = gauge("model_state", "1 while a model sleeps on this worker, 2 while it loads, and 3 while it is ready.", "model")
        self._replicas = gauge("model_replicas", "Ready replicas of a model on this worker.", "model")
        text = "As roost_model_state, for each replica on each of its GPUs or on the host. 4 while its load is overdue."
        self._replica_states = gauge("replica_state", text, "pool", "model", "replica")
        self._fill = gauge(
            "kv_cache_fill_ratio", "Share of a model's KV cache that running requests take, on llama.cpp, vLLM and SGLang.", "model"
        )
        self._holds = gauge("agent_holds", "Agents in the middle of a task, for which a model is kept loaded.", "model")
        self._loading_s = Counter("roost_loading_seconds", "Time in which at least one model was loading.", registry=registry)
        self._loading_since: float | None = None

    def update(self, core: WorkerCore, state: WorkerState, servers: Mapping[Replica, ServerLoad], now: float) -> None:
        """Set the gauges. `servers` has what is known of each model's server."""
        stages = [(each.model, _STATES[each.stage]) for each in core.cache.resident if each.stage in _STATES]
        holds = [(name, each.tasks.announced + each.tasks.inferred) for name, each in state.models.items() if each.tasks is not None]
        self._states.set(self._by_model(stages))
        self._replicas.set(self._by_model((name, len(core.cache.serving(name))) for name in state.models))
        self._replica_states.set(dict(self._placements(core, state)))
        self._holds.set(self._by_model(holds))
        self._fill.set(self._by_model((replica.model, load.cache_fill) for replica, load in servers.items()))
        self._info.set({(state.node_id, _hardware_of(state)): 1})
        self._queued.set(_waiting(core, servers))
        if self._loading_since is not None:
            self._loading_s.inc(now - self._loading_since)
        self._loading_since = now if any(each.stage is Stage.LOADING for each in core.cache.resident) else None

    def _placements(self, core: WorkerCore, state: WorkerState) -> Iterator[tuple[tuple[str, ...], float]]:
        gpus = state.pools[1:]
        for each in core.cache.resident:
            if each.stage not in _STATES:
                continue
            statuses = replicas_of(state.models[each.model]) if each.stage is Stage.LOADING and each.model in state.models else ()
            is_late = any(status.replica == each.replica and is_overdue(state, status) for status in statuses)
            for pool in [gpus[card].name for card in each.cards if card < len(gpus)] or [HOST]:
                yield (pool, self._models.label_for(each.model), str(each.replica.number)), _OVERDUE if is_late else _STATES[each.stage]

    def _by_model(self, values: Iterable[tuple[str, float]]) -> dict[tuple[str, ...], float]:
        """Key values by their label. Of the models and replicas that share one, the highest counts."""
        return {(self._models.label_for(name),): value for name, value in sorted(values, key=lambda each: each[1])}


def _waiting(core: WorkerCore, servers: Mapping[Replica, ServerLoad]) -> Iterator[QueuedRequest]:
    jobs = core.jobs()
    places = [(job, _place_of(core, job)) for job in jobs if job.granted_at is None]
    for replica, load in servers.items():
        places += [(job, WaitPlace.ENGINE) for job in _newest_running(jobs, replica, load.waiting)]
    for job, place in places:
        if not job.is_background:
            yield QueuedRequest(job.model, "" if job.tenant is None else job.tenant.name, place)


def _place_of(core: WorkerCore, job: Job) -> WaitPlace:
    if job.lease.residency.stage is not Stage.READY:
        return WaitPlace.LOAD
    waits = core.slots.waits
    return WaitPlace.KV_CACHE if job in waits.waiting or job in waits.agents else WaitPlace.SLOT


def _newest_running(jobs: Sequence[Job], replica: Replica, count: int) -> list[Job]:
    """Return the jobs that a server's queue probably holds. It states only their number, which may include other programs' requests."""
    if not count:
        return []
    running = [job for job in jobs if job.replica == replica and job.granted_at is not None]
    return sorted(running, key=lambda job: job.granted_at or 0.0)[-count:]


def _hardware_of(state: WorkerState) -> str:
    return ", ".join(sorted({pool.device for pool in state.pools[1:]})) or _cpu()


@cache
def _cpu() -> str:
    found = None
    with suppress(OSError):
        found = _CPU_NAME.search(Path("/proc/cpuinfo").read_text("utf-8"))
    return f"{os.cpu_count()} x {found[1] if found else platform.machine()}"
