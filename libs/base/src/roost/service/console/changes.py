"""Diff two console snapshots into events: worker liveness changes, and model loads and unloads. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from roost.cluster.worker_state import Liveness
from roost.service.console.snapshots import ConsoleSnapshot, ConsoleWorker


class RecentChanges(NamedTuple):
    """One console event. `at` is Unix time in seconds. `is_bad` marks an event that may need an operator's attention."""

    at: float
    text: str
    is_bad: bool = False


def diff_snapshots(before: ConsoleSnapshot, after: ConsoleSnapshot) -> Iterator[RecentChanges]:
    """Yield the events between two snapshots, in worker order."""
    earlier = by_name(before.workers)
    for worker in after.workers:
        name = worker.state.node_id
        previous = earlier.pop(name, None)
        if previous is None:
            yield RecentChanges(after.at, f"{name} joined")
            continue
        yield from (RecentChanges(after.at, *change) for change in _worker_changes(previous, worker))
        if previous.state.models is not worker.state.models and worker.liveness is not Liveness.DEAD:
            yield from (RecentChanges(after.at, text) for text in _model_changes(previous, worker))
    for name in earlier:
        yield RecentChanges(after.at, f"{name} was removed")


def by_name(workers: Iterable[ConsoleWorker]) -> dict[str, ConsoleWorker]:
    return {worker.state.node_id: worker for worker in workers}


_LIVENESS_MESSAGES: Mapping[Liveness, tuple[str, bool]] = {
    Liveness.LIVE: ("is back", False),
    Liveness.SUSPECT: ("is suspect: it gets no new requests until it reports again", True),
    Liveness.DEAD: ("is dead", True),
}


def _worker_changes(previous: ConsoleWorker, worker: ConsoleWorker) -> Iterator[tuple[str, bool]]:
    name = worker.state.node_id
    if previous.liveness is not worker.liveness:
        text, is_bad = _LIVENESS_MESSAGES[worker.liveness]
        yield f"{name} {text}", is_bad
    if previous.state.epoch != worker.state.epoch:
        yield f"{name} restarted", False
    elif previous.state.is_draining != worker.state.is_draining:
        yield f"{name} {'is draining: its requests migrate' if worker.state.is_draining else 'accepts requests again'}", False


def _model_changes(previous: ConsoleWorker, worker: ConsoleWorker) -> Iterator[str]:
    name, earlier, now = worker.state.node_id, previous.state.models, worker.state.models
    for model, status in now.items():
        before = earlier.get(model)
        if status.is_ready and (before is None or not before.is_ready):
            yield f"{model} is ready on {name}"
        elif before is None:
            yield f"{name} is loading {model}"
    for model in earlier:
        if model not in now:
            yield f"{model} was unloaded from {name}"
