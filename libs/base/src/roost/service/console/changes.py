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


def happened(before: ConsoleSnapshot, after: ConsoleSnapshot) -> Iterator[RecentChanges]:
    """Yield the events between two snapshots, in worker order."""
    earlier = by_name(before.workers)
    for seen in after.workers:
        name = seen.state.node_id
        was = earlier.pop(name, None)
        if was is None:
            yield RecentChanges(after.at, f"{name} joined")
            continue
        yield from (RecentChanges(after.at, *told) for told in _lives(was, seen))
        if was.state.models is not seen.state.models and seen.liveness is not Liveness.DEAD:
            yield from (RecentChanges(after.at, text) for text in _models(was, seen))
    for name in earlier:
        yield RecentChanges(after.at, f"{name} was removed")


def by_name(workers: Iterable[ConsoleWorker]) -> dict[str, ConsoleWorker]:
    return {seen.state.node_id: seen for seen in workers}


_LIVES: Mapping[Liveness, tuple[str, bool]] = {
    Liveness.LIVE: ("is back", False),
    Liveness.SUSPECT: ("is suspect: it gets no new requests until it reports again", True),
    Liveness.DEAD: ("is dead", True),
}


def _lives(was: ConsoleWorker, seen: ConsoleWorker) -> Iterator[tuple[str, bool]]:
    name = seen.state.node_id
    if was.liveness is not seen.liveness:
        text, is_bad = _LIVES[seen.liveness]
        yield f"{name} {text}", is_bad
    if was.state.epoch != seen.state.epoch:
        yield f"{name} restarted", False
    elif was.state.is_draining != seen.state.is_draining:
        yield f"{name} {'is draining: its requests migrate' if seen.state.is_draining else 'accepts requests again'}", False


def _models(was: ConsoleWorker, seen: ConsoleWorker) -> Iterator[str]:
    name, earlier, now = seen.state.node_id, was.state.models, seen.state.models
    for model, status in now.items():
        before = earlier.get(model)
        if status.is_ready and (before is None or not before.is_ready):
            yield f"{model} is ready on {name}"
        elif before is None:
            yield f"{name} is loading {model}"
    for model in earlier:
        if model not in now:
            yield f"{model} was unloaded from {name}"
