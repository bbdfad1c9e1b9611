"""Read request traces, and reshape them for a simulation. docs/internals/simulator.md shows each format.

A trace is a list of `TraceRow` in order of arrival, the first at 0 s or later. Fields that a format lacks are 0 or "".
"""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final, NamedTuple

from roost.sim.prefix_trace import PrefixTrace, TracedConversation, TracedRequest, requests_in
from roost.sim.trace_files.formats import MINUTE_S, TraceRow, read_entries
from roost.sim.trace_files.mooncake import NO_BLOCKS
from roost.sim.trace_files.table import UnreadableTrace

MAX_ROWS: Final = 20_000_000  # about 2 GB in memory


def read_trace(path: Path, *, limit: int = MAX_ROWS, seed: int = 1) -> list[TraceRow]:
    """Return the trace's requests in order of arrival. A file with more than MAX_ROWS requests is rejected.

    Pass `limit` to keep only the earliest requests. `seed` randomizes arrival times for formats that give only counts per minute.
    Raises UnreadableTrace, OSError.
    """
    trace = read_any_trace(path, seed=seed, with_blocks=False)
    if isinstance(trace, PrefixTrace):
        raise UnreadableTrace(path, 1, "has conversations without arrival times; use roost simulate or read_prefix_trace")
    del trace[limit:]
    return trace


def read_prefix_trace(path: Path) -> PrefixTrace:
    """Return a Mooncake or Claude Code trace with its block ids, for `Simulation(trace=...)`. Raises UnreadableTrace, OSError."""
    trace = read_any_trace(path)
    if not isinstance(trace, PrefixTrace):
        raise UnreadableTrace(path, 1, "is missing; use read_trace for a trace without prefixes", "hash_ids")
    return trace


def read_any_trace(path: Path, *, seed: int = 1, with_blocks: bool = True) -> list[TraceRow] | PrefixTrace:
    """Return a `PrefixTrace` for conversations and, `with_blocks`, for requests that have block ids. Raises UnreadableTrace, OSError."""
    rows: list[TraceRow] = []
    requests: list[TracedRequest] = []
    conversations: list[TracedConversation] = []
    count = 0
    with closing(read_entries(path, seed, with_blocks=with_blocks)) as entries:
        for line, entry in entries:
            count += len(list(requests_in([entry]))) if isinstance(entry, list) else 1
            if count > MAX_ROWS:
                raise UnreadableTrace(path, line, f"the trace has more than {MAX_ROWS:,} requests; split the file")
            if isinstance(entry, TraceRow):
                rows.append(entry)
            elif isinstance(entry, TracedRequest):
                requests.append(entry)
            else:
                conversations.append(entry)
    if not count:
        raise UnreadableTrace(path, 1, "the trace has no requests")
    if conversations:
        return PrefixTrace(conversations=conversations)
    if not requests:
        return _by_arrival(rows)
    requests += [TracedRequest(row.model or "model", row.prompt_tokens, row.output_tokens, NO_BLOCKS, row.arrival_s) for row in rows]
    return PrefixTrace(requests=_by_arrival(requests))


def _by_arrival[Timed: (TraceRow, TracedRequest)](rows: list[Timed]) -> list[Timed]:
    """Sort the requests. If their times are dates, count from the first."""
    rows.sort(key=lambda row: row.arrival_s)
    first_s = rows[0].arrival_s
    return [row._replace(arrival_s=row.arrival_s - first_s) for row in rows] if first_s > 86_400.0 else rows


# --- spreading a single-model trace over many models ---


class Skew(NamedTuple):
    """How unevenly a trace's requests are spread over models: the top model's share, and the coefficient of variation (0: even)."""

    models: int
    top_share: float
    cv: float


def skew_of(rows: Iterable[TraceRow | TracedRequest]) -> Skew:
    """Measure how unevenly the requests are spread over models. Raises ValueError for an empty trace."""
    counts = Counter(row.model for row in rows)
    total, models = sum(counts.values()), len(counts)
    if not total:
        raise ValueError("a trace without requests has no skew")
    mean = total / models
    variance = math.fsum((count - mean) ** 2 for count in counts.values()) / models
    return Skew(models, max(counts.values()) / total, variance**0.5 / mean)


def round_robin[Timed: (TraceRow, TracedRequest)](rows: Sequence[Timed], models: int) -> list[Timed]:
    """Assign request i to model i mod `models` (AlpaServe, Li et al., OSDI 2023, section 6.2). This evens out popularity and bursts."""
    return [row._replace(model=_named(number % models, models)) for number, row in enumerate(rows)]


def stripe[Timed: (TraceRow, TracedRequest)](rows: Sequence[Timed], models: int, period_s: float = MINUTE_S) -> list[Timed]:
    """Spread a trace's requests over `models` models, which take turns receiving all traffic for `period_s` seconds.

    Each model therefore gets bursts of requests. Its overall share depends on how busy the trace is during its turns.
    """
    if period_s <= 0:
        raise ValueError(f"period_s must be more than 0 (got {period_s})")
    return [row._replace(model=_named(int(row.arrival_s / period_s) % models, models)) for row in rows]


def _named(number: int, models: int) -> str:
    return f"model-{number:0{len(str(models - 1))}}"


# --- preparing a run ---


def models_of(rows: Iterable[TraceRow]) -> tuple[str, ...]:
    """Return the trace's model names, most requested first. Requests without a model count as "model"."""
    counts = Counter(row.model or "model" for row in rows)
    return tuple(sorted(counts, key=lambda name: (-counts[name], name)))


def scaled[Timed: (TraceRow, TracedRequest)](rows: Iterable[Timed], speed: float) -> list[Timed]:
    """Return the trace with its arrivals sped up by the factor `speed`."""
    if not speed > 0:
        raise ValueError(f"speed must be more than 0 (got {speed})")
    return [row._replace(arrival_s=row.arrival_s / speed) for row in rows]
