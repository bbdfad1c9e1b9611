"""Read request traces, and reshape them for a simulation. docs/simulator.md shows each format.

A trace is a list of `TraceRow` in order of arrival, the first at 0 s or later. Fields that a format lacks are 0 or "".
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final, NamedTuple

from roost.sim.trace_files.formats import MINUTE_S, TraceRow, read_requests
from roost.sim.trace_files.text import UnreadableTrace

__all__ = ["MAX_ROWS", "Skew", "TraceRow", "UnreadableTrace", "models_of", "read_trace", "round_robin", "scaled", "skew_of", "stripe"]

MAX_ROWS: Final = 20_000_000  # about 2 GB in memory


def read_trace(path: Path, *, limit: int = MAX_ROWS, seed: int = 1) -> list[TraceRow]:
    """Return the trace's requests in order of arrival. A file with more than MAX_ROWS requests is rejected.

    Pass `limit` to keep only the earliest requests. `seed` places the requests of formats that give only counts per minute.
    Raises UnreadableTrace, OSError.
    """
    rows: list[TraceRow] = []
    with closing(read_requests(path, seed)) as requests:
        for line, row in requests:
            if len(rows) >= MAX_ROWS:
                raise UnreadableTrace(path, line, f"the trace has more than {MAX_ROWS:,} requests; split the file")
            rows.append(row)
    if not rows:
        raise UnreadableTrace(path, 1, "the trace has no requests")
    rows.sort(key=lambda row: row.arrival_s)
    del rows[limit:]
    first_s = rows[0].arrival_s
    return [row._replace(arrival_s=row.arrival_s - first_s) for row in rows] if first_s > 86_400.0 else rows


# --- one model's trace for many models --------------------------------------------------------------


class Skew(NamedTuple):
    """How unlike the models of a trace are: `top_share` of the most popular one, and the CV of their shares (0: all alike)."""

    models: int
    top_share: float
    cv: float


def skew_of(rows: Iterable[TraceRow]) -> Skew:
    """Of the requests of each model."""
    counts: dict[str, int] = {}
    for row in rows:
        counts[row.model] = counts.get(row.model, 0) + 1
    total, models = sum(counts.values()), len(counts)
    if not total:
        raise ValueError("a trace without requests has no skew")
    mean = total / models
    variance = math.fsum((count - mean) ** 2 for count in counts.values()) / models
    return Skew(models, max(counts.values()) / total, variance**0.5 / mean)


def round_robin(rows: Sequence[TraceRow], models: int) -> list[TraceRow]:
    """Request i goes to model i mod `models` (AlpaServe, Li et al., OSDI 2023, section 6.2): all alike popular, each less bursty."""
    return [row._replace(model=_named(number % models, models)) for number, row in enumerate(rows)]


def stripe(rows: Sequence[TraceRow], models: int, period_s: float = MINUTE_S) -> list[TraceRow]:
    """The time in pieces of `period_s`, piece i to model i mod `models`: the load moves from model to model, each bursty at its turn.

    Within one period one model has everything; over the whole trace the shares differ as the load of their pieces does.
    """
    if period_s <= 0:
        raise ValueError(f"period_s must be more than 0 (got {period_s})")
    return [row._replace(model=_named(int(row.arrival_s / period_s) % models, models)) for row in rows]


def _named(number: int, models: int) -> str:
    return f"model-{number:0{len(str(models - 1))}}"


# --- into a run -------------------------------------------------------------------------------------


def models_of(rows: Iterable[TraceRow]) -> tuple[str, ...]:
    """Their names, most asked for first; a trace that names none is of one model, "model"."""
    counts: dict[str, int] = {}
    for row in rows:
        name = row.model or "model"
        counts[name] = counts.get(name, 0) + 1
    return tuple(sorted(counts, key=lambda name: (-counts[name], name)))


def scaled(rows: Iterable[TraceRow], speed: float) -> list[TraceRow]:
    """As if all arrivals came `speed` times as fast."""
    if not speed > 0:
        raise ValueError(f"speed must be more than 0 (got {speed})")
    return [row._replace(arrival_s=row.arrival_s / speed) for row in rows]
