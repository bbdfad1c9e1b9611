"""Turn a cluster snapshot into a frame of the web console. No IO.

Up to MAX_ROWS workers are a picture of their machines. More are a grid, with expandable groups of workers as rows and models as columns.
This bounds the size of each update sent to the browser.
"""

import heapq
import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Final, NamedTuple, cast

from roost.cluster.models.tier_use import PLACE_LABELS, TIER_LABELS, fetched_share, wake_text
from roost.cluster.models.tiers import StorageTier, StoredModel, WeightsPlace
from roost.cluster.replica import model_of
from roost.cluster.worker_state import Liveness
from roost.console.machines import machines_of, status_label
from roost.console.snapshots import ConsoleSnapshot, ConsoleWorker

MAX_ROWS: Final = 40  # fits a large screen
MAX_MODELS: Final = 24  # further models are only counted
MAX_TIER_MODELS: Final = 4  # per storage tier of a worker, the largest; further models are only counted
PAUSE_EVERY: Final = 50  # workers processed between calls to `pause`

Json = dict[str, "Json"] | Sequence["Json"] | str | int | float
Visible = frozenset[str] | None  # the models that a viewer may see; None for all
_NUMBERS: Final = re.compile(r"(\d+)")


class Scope(NamedTuple):
    """The range of workers that the console displays: names from `first` to `last` inclusive, in natural order. "" means no bound."""

    first: str = ""
    last: str = ""

    def contains(self, name: str) -> bool:
        return (not self.first or natural_key(self.first) <= natural_key(name)) and (
            not self.last or natural_key(name) <= natural_key(self.last)
        )


EVERYTHING: Final = Scope()


@lru_cache(maxsize=20_000)  # the view's worker limit; the same names recur every second
def natural_key(name: str) -> tuple[tuple[int, str], ...]:
    """Return a natural sort key, so that worker-9 sorts before worker-10."""
    return tuple((int(part[:18]), part) if part.isdecimal() else (-1, part) for part in _NUMBERS.split(name))


class _Cell:
    """One cell of the console's worker-by-model grid. `running` and `queued` count requests; the other fields count workers."""

    __slots__ = ("draining", "loading", "pinned", "queued", "ready", "running")

    def __init__(self) -> None:
        self.ready = self.loading = self.running = self.queued = self.pinned = self.draining = 0

    def json(self) -> Json:
        return (self.ready, self.loading, self.running, self.queued, self.pinned, self.draining)


def build_frame(
    snapshot: ConsoleSnapshot, scope: Scope = EVERYTHING, pause: Callable[[], None] = lambda: None, visible: Visible = None
) -> dict[str, Json]:
    """Build the data for one update of the console's worker-by-model grid. `pause` is called periodically to release the GIL."""
    workers = sorted(
        (worker for worker in snapshot.workers if scope.contains(worker.state.node_id)),
        key=lambda worker: natural_key(worker.state.node_id),
    )
    size = _group_size(len(workers))
    rows: list[tuple[Sequence[ConsoleWorker], dict[str, _Cell]]] = []
    processed = 0
    for start in range(0, len(workers), size):
        row = [worker if visible is None else _with_only(worker, visible) for worker in workers[start : start + size]]
        rows.append((row, _cells(row)))
        processed += len(row)
        if processed >= PAUSE_EVERY:
            processed = 0
            pause()
    models = _columns(cells for _, cells in rows)
    columns = sorted(models[:MAX_MODELS], key=natural_key)
    return {
        "who": snapshot.title,
        "plane": snapshot.plane,
        "policy": snapshot.policy,
        "at": snapshot.at,
        "totals": _totals(snapshot),
        "models": columns,
        "more_models": max(0, len(models) - MAX_MODELS),
        "rows": [_row(row, [cells.get(model) for model in columns]) for row, cells in rows],
        "machines": cast("Json", machines_of(row[0] for row, _ in rows) if size == 1 else []),
    }


def _with_only(worker: ConsoleWorker, visible: frozenset[str]) -> ConsoleWorker:
    models = {name: status for name, status in worker.state.models.items() if name in visible}
    stored = {name: model for name, model in worker.state.stored.items() if model_of(name) in visible}
    return worker._replace(state=replace(worker.state, models=models, stored=stored))


def _group_size(count: int) -> int:
    """Return how many workers share a row of the console's grid: the smallest power of MAX_ROWS that gives at most MAX_ROWS rows."""
    size = 1
    while count > MAX_ROWS * size:
        size *= MAX_ROWS
    return size


def _cells(workers: Iterable[ConsoleWorker]) -> dict[str, _Cell]:
    cells: dict[str, _Cell] = {}
    for state, liveness, _ in workers:
        if liveness is Liveness.DEAD:
            continue
        for name, status in state.models.items():
            cell = cells.get(name)
            if cell is None:
                cell = cells[name] = _Cell()
            if status.is_ready:
                cell.ready += 1
            else:
                cell.loading += 1
            cell.running += status.in_flight
            cell.queued += status.queued
            cell.pinned += status.is_pinned
            cell.draining += state.is_draining
    return cells


def _columns(rows: Iterable[dict[str, _Cell]]) -> list[str]:
    """Return all resident models, busiest first."""
    weights: Counter[str] = Counter()
    for cells in rows:
        for name, cell in cells.items():
            weights[name] += cell.ready + cell.loading + cell.running + cell.queued
    return sorted(weights, key=lambda name: (-weights[name], name))


def _row(workers: Sequence[ConsoleWorker], cells: Iterable[_Cell | None]) -> Json:
    """Summarize the workers in one row of the console's grid, including their highest memory use and oldest state report."""
    return {
        "first": workers[0].state.node_id,
        "last": workers[-1].state.node_id,
        "workers": len(workers),
        "lives": dict(Counter(map(status_label, workers))),
        "age_s": round(max((worker.age_s for worker in workers if worker.liveness is not Liveness.DEAD), default=workers[0].age_s), 1),
        "busy": sum(worker.state.busy_slots for worker in workers),
        "slots": sum(worker.state.slots for worker in workers),
        "queued": sum(worker.state.queue_depth for worker in workers),
        "used": round(max(_memory_utilization(worker) for worker in workers), 3),
        "cells": [0 if cell is None else cell.json() for cell in cells],
        "gpus": _gpus(workers),
        "tiers": _tiers(workers),
    }


def _tiers(workers: Sequence[ConsoleWorker]) -> Json:
    """Summarize these workers' models by storage tier (on disk, downloading, ...) for the console. Only a single worker lists names."""
    grouped: dict[StorageTier, list[tuple[str, StoredModel]]] = {}
    for state, liveness, _ in workers:
        if state.stored and liveness is not Liveness.DEAD:
            for name, model in state.stored.items():
                grouped.setdefault(model.tier, []).append((str(name), model))
    named = MAX_TIER_MODELS if len(workers) == 1 else 0
    cards: list[Json] = []
    for tier, label in TIER_LABELS.items():
        if tier is StorageTier.ASLEEP:
            cards += _sleeper_cards(grouped.get(tier, []), named)
        elif tier in grouped:
            cards.append(_tier(label, grouped[tier], named))
    return cards


def _sleeper_cards(sleepers: Sequence[tuple[str, StoredModel]], named: int) -> list[Json]:
    """Describe the sleepers with a card for each place of their weights. Its `notes` are lines of a label and a value."""
    cards: list[Json] = []
    for place in WeightsPlace:
        here = [(name, model) for name, model in sleepers if model.sleeper.weights_in is place]
        if not here:
            continue
        models = [model for _, model in here]
        parked = sum(each.sleeper.is_parked for each in models)
        notes = {"Weights": PLACE_LABELS[place], "Wake": wake_text(models), "Parked": f"{parked} of {len(models)}" if parked else ""}
        card = _tier(TIER_LABELS[StorageTier.ASLEEP], here, named)
        cards.append({**card, "notes": [(label, text) for label, text in notes.items() if text]})
    return cards


def _tier(label: str, models: Sequence[tuple[str, StoredModel]], named: int) -> dict[str, Json]:
    """Describe one storage tier, such as disk, for the console, and list up to `named` of its largest models.

    Each model is (name, bytes, share downloaded). The share is -1 unless the model is being downloaded.
    """
    largest = heapq.nsmallest(named, models, key=lambda each: (-each[1].size_bytes, each[0]))
    return {
        "name": label,
        "count": len(models),
        "bytes": sum(model.size_bytes for _, model in models),
        "models": [(name, model.size_bytes, _progress(model)) for name, model in largest],
    }


def _progress(model: StoredModel) -> float:
    share = fetched_share(model) if model.tier is StorageTier.FETCHING else None
    return -1 if share is None else round(share, 2)


def _gpus(workers: Sequence[ConsoleWorker]) -> Json:
    """Sum the memory of the GPUs of those workers that are not dead."""
    gpus = [pool for worker in workers if worker.liveness is not Liveness.DEAD for pool in worker.state.pools[1:]]
    return {"count": len(gpus), "used": sum(pool.used_bytes for pool in gpus), "capacity": sum(pool.capacity_bytes for pool in gpus)}


def _memory_utilization(worker: ConsoleWorker) -> float:
    return worker.state.memory_used_bytes / worker.state.memory_capacity_bytes if worker.state.memory_capacity_bytes else 0.0


def _totals(snapshot: ConsoleSnapshot) -> Json:
    live = [worker.state for worker in snapshot.workers if worker.liveness is Liveness.LIVE]
    return {
        "lives": dict(Counter(map(status_label, snapshot.workers))),
        "busy": sum(state.busy_slots for state in live),
        "slots": sum(state.slots for state in live),
        "queued": sum(state.queue_depth for state in live),
        "waiting": snapshot.waiting,
        "hits": snapshot.counts.hits,
        "cold_starts": snapshot.counts.cold_starts,
        "joins": snapshot.counts.joins,
        "traffic": 0 if snapshot.traffic is None else snapshot.traffic._asdict(),
        "scheduling": 0 if snapshot.scheduling is None else snapshot.scheduling._asdict(),
    }
