"""Replay scripted histories on the worker core: one line per event, one line per effect.

```
worker memory=100 slots=1 queue=2 eviction=lru a=40 b=40x2     a new core; models with their size in MB and how many of their requests
                                                               the catalogue lets run at once (2 by default)
TIME arrive NAME MODEL [priority=P] [waited=S] [late] [decision=D]
TIME cancel NAME | TIME done NAME                              cancelled, or completed
TIME reroute MODEL REQUESTS                                    re-route queued requests, except those that arrived with `again`
TIME preload NAME MODEL [pin] | TIME unload MODEL | drain | resume | reject-decision D
TIME loaded MODEL [parallel=N] | TIME failed MODEL | TIME lost MODEL | TIME closed MODEL     for the latest residency
TIME report | outcomes                                         the current report; the outcomes not yet sent to schedulers
```
"""

from collections.abc import Iterator
from dataclasses import dataclass

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.decision import Tenant
from roost.cluster.errors import ModelLoadFailed, RoostError
from roost.cluster.replica import Replica
from roost.cluster.worker_state import ModelStatus
from roost.worker.core.cache.residency import Close, Residency, StartLoad
from roost.worker.core.effects import Effect, Grant, Ready, Reject, ReportChange
from roost.worker.core.jobs import Holder
from roost.worker.core.reporting.reports import ReportBuilder
from roost.worker.core.worker_core import Capacity, WorkerCore

MB = 1_000_000
MB_PER_S = 40.0  # at which a load is expected to run before one was measured


@dataclass(frozen=True)
class Request:
    """A request as the core sees it."""

    model: str
    priority: int = 0
    decision_id: str = ""
    waited_for_load: bool = False
    can_reroute: bool = True
    spare_copies: tuple[Replica, ...] = ()
    tenant: Tenant | None = None
    requested_priority: int = 0
    is_background: bool = False
    caller: str = ""


class CorePlayer:
    """Holds the core, the leases by their names in the history, and each model's latest residency."""

    def __init__(self) -> None:
        self._core = WorkerCore("worker-1", Catalogue(), Capacity(MB, 1, 1), unmeasured_load_s=_load_s)
        self._reports = ReportBuilder(self._core, epoch=1)
        self._holders: dict[str, Holder] = {}
        self._names: dict[Holder, str] = {}
        self._residencies: dict[str, Residency] = {}

    def play(self, line: str) -> list[str]:
        """Apply one event and return its effects."""
        words = line.split()
        if words[0] == "worker":
            return self._begin(words[1:])
        now = float(words.pop(0)) if words[0][0].isdigit() else 0.0
        event, arguments = words[0], [word for word in words[1:] if "=" not in word]
        given = dict(word.split("=", 1) for word in words[1:] if "=" in word)
        try:
            output = list(self._apply(event, arguments, given, now))
        except RoostError as error:
            output = [f"{type(error).__name__}: {error}"]
        return [*output, *map(self._show, self._core.effects())]

    def _begin(self, words: list[str]) -> list[str]:
        given = dict(word.split("=", 1) for word in words)
        capacity = Capacity(
            int(given.pop("memory")) * MB, int(given.pop("slots")), int(given.pop("queue")), eviction=given.pop("eviction", "lru")
        )
        self.__init__()  # type: ignore[misc]  # a new worker, with no state
        self._core = WorkerCore("worker-1", Catalogue(map(_spec, given.items())), capacity, unmeasured_load_s=_load_s)
        self._reports = ReportBuilder(self._core, epoch=1)
        return [repr(self._core)]

    def _apply(self, event: str, arguments: list[str], given: dict[str, str], now: float) -> Iterator[str]:
        core = self._core
        match event, *arguments:
            case "arrive", name, model, *marks:
                request = Request(model, int(given.get("priority", 0)), given.get("decision", ""), "late" in marks, "again" not in marks)
                job = core.arrive(request, now, waited_s=float(given.get("waited", 0)))
                self._hold(name, job)
                yield job.cache_result.value
            case "reroute", model, requests:
                yield f"{core.reroute(model, int(requests), now)} rerouted"
            case "preload", name, model, *marks:
                order = core.commands.preload(model, now, is_pinned="pin" in marks)
                self._hold(name, order)
                yield order.cache_result.value
            case (("cancel" | "done"), name):
                core.release(self._holders[name], now, is_ok=event == "done")
            case "unload", model:
                closing = next(iter(core.commands.unload(model, now)), None)
                yield "was not resident" if closing is None else "closes"
            case "loaded", model:
                core.lifecycle.loaded(self._residencies[model], int(given.get("parallel", core.catalogue.get(model).max_parallel)), now)
            case "failed", model:
                core.lifecycle.failed(self._residencies[model], ModelLoadFailed(model, "its file is missing"), now)
            case "lost", model:
                yield "newly lost" if core.lifecycle.lost(self._residencies[model], now) else "already lost"
            case "closed", model:
                core.lifecycle.closed(self._residencies[model], now)
            case (("drain" | "resume"), *_):
                yield f"{core.drain(resume=event == 'resume')} unfinished"
            case "reject-decision", decision_id:
                core.reject_decision(decision_id)
            case "report", *_:
                yield from self._report(now)
            case "outcomes", *_:
                yield ", ".join(f"{each.decision_id} {each.cache_result.value}" for each in core.outcomes.unsent()) or "none"
            case _:
                raise AssertionError(f"unknown event: {event} {arguments}")

    def _hold(self, name: str, holder: Holder) -> None:
        self._holders[name], self._names[holder] = holder, name

    def _report(self, now: float) -> Iterator[str]:
        state = self._reports.next_report(now, now, None, has_catalogue=False, outcomes=())
        used = f"{state.memory_used_bytes // MB}/{state.memory_capacity_bytes // MB} MB"
        yield f"{state.busy_slots}/{state.slots} busy, {state.queue_depth} queued, {used}{', draining' if state.is_draining else ''}"
        for name in sorted(state.models):
            yield f"  {_status(state.models[name])}"
        for name, timing in sorted(state.timings.items()):
            yield f"  {name} takes {timing.service_time_s:g} s, its load {timing.load_time_s:g} s"

    def _show(self, effect: Effect) -> str:
        match effect:
            case Grant(job):
                return f"grant {self._names[job]}"
            case StartLoad(residency):
                self._residencies[residency.model] = residency
                return f"load {residency.model}#{residency.key}"
            case Close(residency, is_eviction):
                self._residencies[residency.model] = residency
                return f"{'evict' if is_eviction else 'close'} {residency.model}#{residency.key}"
            case Ready(preload):
                return f"ready {self._names[preload]}"
            case Reject(holder, error):
                return f"reject {self._names[holder]}: {error}"
            case ReportChange(is_load_only):
                return "report due (load only)" if is_load_only else "report due"


def _spec(written: tuple[str, str]) -> ModelSpec:
    name, (size, _, parallel) = written[0], written[1].partition("x")
    return ModelSpec(name, "simulated", "published", size_bytes=int(size) * MB, max_parallel=int(parallel or 2))


def _load_s(spec: ModelSpec) -> float:
    return spec.size_bytes / MB / MB_PER_S


def _status(status: ModelStatus) -> str:
    eta = "" if status.is_ready else f" in {status.ready_in_s:g} s"
    work = f"{status.in_flight} running, {status.queued} queued of {status.max_parallel}"
    return f"{status.name} {status.phase.value}{eta}, {status.size_bytes // MB} MB, {work}{', pinned' if status.is_pinned else ''}"
