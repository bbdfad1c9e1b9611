"""The scheduler's state, as passed to the RPC layer."""

from __future__ import annotations

from typing import NamedTuple

from roost.cluster.view import ClusterView
from roost.placement.placer import Placer


class SchedulerState(NamedTuple):
    """The scheduler's state at `now` on its clock. `is_only_scheduler`: no other scheduler places requests on these workers."""

    view: ClusterView
    placer: Placer
    now: float
    is_only_scheduler: bool
