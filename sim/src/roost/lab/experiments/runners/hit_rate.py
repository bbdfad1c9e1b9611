"""Compute the hit rate as schedulers count it, for both simulated and live runs. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from roost.sim.records import RunRecord
from roost.sim.summary import Summary, hit_rate, summarize

# keys in a live central run's totals; clients cannot see that a request waited in the scheduler for a load
HITS, DECISIONS = "decided_hits", "decided"


def counted_hit_rate(runs: Sequence[RunRecord]) -> float:
    """Return the pooled hit rate of the runs, or NaN without requests. Simulated records already use the scheduler's definition."""
    decided = sum(run.totals.get(DECISIONS, 0.0) for run in runs)
    if decided:
        return sum(run.totals.get(HITS, 0.0) for run in runs) / decided
    return hit_rate([request for run in runs for request in run.requests])


def summarized(run: RunRecord) -> Summary:
    """Summarize a run, with the hit rate as its schedulers counted it."""
    return replace(summarize(run), hit_rate=counted_hit_rate([run]))
