"""Time a worker's silence, and decide whether to fail over while the call to it stays open.

1. The worker has sent nothing for too long. If this process was itself delayed, first give unread messages time to arrive.
2. If the response may move (`Flow.may_leave`), ask the scheduler, in a dry run, for another worker to take it. Repeat until there is one.
   The same worker will do if it has responded over a new connection, as after a change of its address.
3. Interrupt the call when there is one, or at the time limit `Flow.give_up_at`. Any message from the worker ends the check instead.
"""

import asyncio
from collections.abc import Callable
from contextlib import aclosing, suppress
from types import TracebackType
from typing import Final

from roost.client.results import Decision
from roost.client.transport.worker_channels import WorkerChannels
from roost.flow.config import MIN_SILENCE_S, SILENCE_S
from roost.flow.events import Decided, Unreachable
from roost.flow.flow import Flow
from roost.flow.schedulers import SchedulerRound, Target
from roost.gateway.router.schedule_stream import PendingSchedule

RECHECK_S: Final = 1.0


class DeadlineTimer:
    """A timeout that reuses one event loop timer for many awaits, which is cheaper than an `asyncio.timeout_at` for each.

    If the deadline has moved when the timer fires, the timer is set again. Otherwise `on_expiry(interrupt)` is called. That callback
    decides whether and when to abort the await by calling `interrupt()`.

    Only one task may wait at a time. Call `close` when done.
    """

    def __init__(self, on_expiry: Callable[[Callable[[], None]], None] = lambda interrupt: interrupt()) -> None:
        self._on_expiry = on_expiry
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._waiting: asyncio.Task[object] | None = None
        self._fires_at = self._until = 0.0
        self._cancelled_before = 0
        self._has_expired = False

    def until(self, when: float) -> DeadlineTimer:
        """Set the deadline, on the loop's clock. A wait inside the returned context manager raises TimeoutError at that time."""
        self._until = when
        if self._timer is None or self._fires_at > when:
            self._set(when)
        return self

    def __enter__(self) -> None:
        task = self._waiting = asyncio.current_task(self._loop)
        self._cancelled_before = 0 if task is None else task.cancelling()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        task, self._waiting = self._waiting, None
        if task is None or not self._has_expired:
            return
        self._has_expired = False
        is_ours = task.uncancel() <= self._cancelled_before  # otherwise the task was also cancelled from outside
        task = None  # break the cycle task -> exception -> frame -> task
        if is_ours and isinstance(error, asyncio.CancelledError):
            raise TimeoutError from None

    def _set(self, when: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._fires_at = self._loop.call_at(when, self._on_timer), when

    def _on_timer(self) -> None:
        self._timer = None
        if self._waiting is None:
            return
        if self._loop.time() < self._until:
            self._set(self._until)
        else:
            self._on_expiry(self._interrupt)

    def _interrupt(self) -> None:
        if self._waiting is not None and not self._has_expired:
            self._has_expired = True
            self._waiting.cancel()

    def close(self) -> None:
        """Cancel the timer. Idempotent."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class FailoverCheck:
    """Polls the scheduler for a worker to fail over to, while a request's current worker is unresponsive."""

    __slots__ = ("_channels", "_flow", "pending", "task")

    def __init__(self, flow: Flow[Target, Decision], channels: WorkerChannels) -> None:
        self._flow = flow
        self._channels = channels
        self.pending: PendingSchedule | None = None
        self.task: asyncio.Task[None] | None = None

    def start(self, interrupt: Callable[[], None]) -> None:
        """Handle an RPC timeout. `interrupt` is the callback that aborts the RPC.

        If a worker has stopped sending output, delay the abort for a limited time while looking for a worker to fail over to. For any other
        timeout, abort immediately.
        """
        if not self._flow.is_timing_silence:
            interrupt()
        elif self.task is None:
            self.task = asyncio.create_task(self._run(interrupt), name="failover check")

    async def stop(self) -> None:
        """Stop looking for another worker to fail over to, if that search is running."""
        task, self.task = self.task, None
        if task is not None and task.cancel():
            await asyncio.wait({task})

    async def _run(self, interrupt: Callable[[], None]) -> None:
        flow, clock = self._flow, asyncio.get_running_loop().time
        await asyncio.sleep(min(clock() - flow.next_timer(), SILENCE_S, flow.deadline - clock()))
        if flow.decision is not None:
            self._channels.doubt(flow.decision.worker_id, flow.decision.worker_address)
        scheduler_round = flow.scheduler_round()
        with suppress(TimeoutError):
            async with asyncio.timeout_at(flow.give_up_at):
                while not await self._can_go_elsewhere(scheduler_round, clock()):  # noqa: ASYNC110 - polls a remote scheduler
                    await asyncio.sleep(RECHECK_S)
        interrupt()

    async def _can_go_elsewhere(self, scheduler_round: SchedulerRound[Target], now: float) -> bool:
        flow, decision = self._flow, self._flow.decision
        if decision is None or not flow.may_leave(now):
            return False
        moved_at = self._channels.moved_at(decision.worker_id, decision.worker_address)
        # A heartbeat would have arrived since then if the call's own connection still worked.
        has_lost_connection = flow.silent_since < moved_at < now - MIN_SILENCE_S
        return has_lost_connection or await self._has_other_worker(scheduler_round)

    async def _has_other_worker(self, scheduler_round: SchedulerRound[Target]) -> bool:
        """Return whether another worker could take the request. If no scheduler responds, check the workers that the client used before."""
        assert self.pending is not None  # noqa: S101 - a worker is called only after a scheduling request
        clock = asyncio.get_running_loop().time
        excluded = self._flow.unfit_for_failover(clock())
        scheduler_round.restart()
        while not scheduler_round.is_round_over:
            async with aclosing(self.pending.dry_run(scheduler_round.next(), excluded)) as pending:
                try:
                    async with asyncio.timeout(scheduler_round.response_timeout_s):
                        response = await anext(pending)
                except TimeoutError:
                    pending.handle_timeout()
                    response = Unreachable(scheduler_round.timeout_failure)
            if not isinstance(response, Unreachable):
                scheduler_round.record_success(clock())
                return isinstance(response, Decided)
            scheduler_round.record_failure(response.failure, clock())
        scheduler_round.end_failed_round()
        return self._flow.knows_worker(excluded)
