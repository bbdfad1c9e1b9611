"""What a decider knows, for whoever tells it further."""

from __future__ import annotations

from typing import NamedTuple

from roost.cluster.view import ClusterView
from roost.placement.placer import Placer


class SchedulerState(NamedTuple):
    """What the decider knows, as of `now`, its own time. `is_alone`: nobody else decides for the same workers."""

    view: ClusterView
    placer: Placer
    now: float
    is_alone: bool
