"""One generation's pass through the schedulers: which to call next, with what timeout, and why earlier ones failed. Pure.

Every success and failure is reported to the `SchedulerPool`, which all of a client's generations share.
"""

from __future__ import annotations

from typing import Generic

from roost.flow.config import WAITING_SILENCE_S, FlowConfig
from roost.flow.effects import TargetT
from roost.flow.errors import ClusterUnreachable, Failure
from roost.flow.schedulers import SchedulerPool


class SchedulerRound(Generic[TargetT]):
    """A cursor over the schedulers. `is_waiting` means that the current one has queued the request and sends heartbeats."""

    __slots__ = ("_config", "_failures", "_round", "_schedulers", "_timeout_s", "_tried", "is_waiting")

    def __init__(self, schedulers: SchedulerPool[TargetT], config: FlowConfig) -> None:
        self._schedulers = schedulers
        self._config = config
        self._failures: list[Failure] = []
        self.is_waiting = False
        self._begin()
        self._timeout_s = self._first_timeout_s()

    def another(self) -> SchedulerRound[TargetT]:
        """Return an independent round through the same schedulers."""
        return SchedulerRound(self._schedulers, self._config)

    def _begin(self) -> None:
        self._round = self._schedulers.order()
        self._tried = 0

    def _first_timeout_s(self) -> float:
        """Return the initial timeout: the long one if there is no other scheduler to fail over to."""
        return (
            self._config.scheduler_timeout_s
            if len(self._round) == 1
            else min(self._config.scheduler_timeout_s, self._config.scheduler_failover_s)
        )

    @property
    def response_timeout_s(self) -> float:
        """The time that the current scheduler may take until its next message."""
        return max(WAITING_SILENCE_S, self._timeout_s) if self.is_waiting else self._timeout_s

    @property
    def timeout_failure(self) -> Failure:
        """The failure to record if the current scheduler times out."""
        return Failure(str(self._round[self._tried - 1]), f"no response within {self.response_timeout_s:g} s")

    @property
    def is_round_over(self) -> bool:
        return self._tried >= len(self._round)

    def next(self) -> TargetT:
        """Advance to the next scheduler and return it, starting a new round if needed."""
        if self._tried == 0 or self.is_round_over:
            self._begin()
        self._tried += 1
        self.is_waiting = False
        return self._round[self._tried - 1]

    def record_success(self, now: float) -> None:
        """Record a response from the current scheduler."""
        self._schedulers.record_success(self._round[self._tried - 1], now)
        self._failures.clear()
        self._timeout_s = self._first_timeout_s()

    def restart(self) -> None:
        """Make the next call start again from the preferred scheduler."""
        self._tried = 0

    def record_failure(self, failure: Failure, now: float) -> None:
        """Record that the current scheduler was unreachable, timed out, or is shutting down."""
        self._failures.append(failure)
        self._schedulers.record_failure(self._round[self._tried - 1], now)

    def end_failed_round(self) -> ClusterUnreachable:
        """Return the error for a round without any response. The timeout doubles, in case the schedulers are only slow."""
        error = ClusterUnreachable(self._failures)
        self._failures.clear()
        self._timeout_s = min(self._config.scheduler_timeout_s, 2 * self._timeout_s)
        return error

    def __repr__(self) -> str:
        return f"<SchedulerRound {self._tried}/{len(self._round)}, {self._timeout_s:g} s each>"
