"""The scheduler's immutable configuration."""

import math
from dataclasses import dataclass
from typing import Final

from roost.cluster.errors import InvalidField
from roost.scheduler.plans.registry import DEFAULT_PLANS, plan_factory
from roost.scheduler.queueing.dispatcher import AGING_S, MAX_WAITING, WAITING_PER_SLOT
from roost.scheduler.registry import DEFAULT_POLICY
from roost.scheduler.tuning.values import DEFAULT_TUNING, Tuning

LONGEST_WAIT_S: Final = 1800.0  # a few turns behind 10-minute responses, and half of a gateway's default timeout


@dataclass(frozen=True, slots=True)
class SchedulerConfig:
    """Settings of one scheduler. Raises InvalidField if a value is out of range.

    - `scheduler_id`: prefix of every decision id; must be unique across schedulers and restarts.
    - `is_view_shared`: other schedulers place requests on the same workers from their own stale copies of worker state.
    - `local_worker`: the worker that this scheduler is a sidecar of; empty if none.
    - `can_send_commands`: the scheduler can order workers to load models. Background loads and migrations need this.
    - `allows_deferral`: a request may queue in the scheduler when waiting looks cheaper than any worker available now (with
      `is_view_shared`, only to delay a costly model load). If false, a request queues only when no worker can take it.
    - `longest_wait_s`: queue timeout; a shorter request deadline also applies. Without an eligible worker, it is at most OUTAGE_S.
    - `capacity`, `waiting_per_slot`: the queue holds `capacity` requests, or `waiting_per_slot` per cluster slot if that is more.
    - `aging_s`: a queued request gains 1 priority level per `aging_s`.
    - `is_one_machine`: no further worker can join, so a request does not wait for one.
    - `tuning`: the constants and rule switches of placement.
    """

    scheduler_id: str
    policy: str = DEFAULT_POLICY
    is_view_shared: bool = False
    can_send_commands: bool = False
    allows_deferral: bool = True
    reservation_bound_s: float = 5.0
    aging_s: float = AGING_S
    longest_wait_s: float = LONGEST_WAIT_S
    local_worker: str = ""
    capacity: int = MAX_WAITING
    waiting_per_slot: int = WAITING_PER_SLOT
    plans: tuple[str, ...] = DEFAULT_PLANS
    tuning: Tuning = DEFAULT_TUNING
    is_one_machine: bool = False

    def __post_init__(self) -> None:
        if not 0.0 <= self.reservation_bound_s < math.inf:
            raise InvalidField("reservation_bound_s", f"must be a finite number of seconds, 0 or more (got {self.reservation_bound_s})")
        for name, seconds in (("aging_s", self.aging_s), ("longest_wait_s", self.longest_wait_s)):
            if not 0.0 < seconds < math.inf:
                raise InvalidField(name, f"must be a finite number of seconds above 0 (got {seconds})")
        if self.capacity < 1:
            raise InvalidField("capacity", f"must be 1 or more (got {self.capacity})")
        if self.waiting_per_slot < 0:
            raise InvalidField("waiting_per_slot", f"must be 0 or more (got {self.waiting_per_slot})")
        for plan in self.plans:
            plan_factory(plan)
