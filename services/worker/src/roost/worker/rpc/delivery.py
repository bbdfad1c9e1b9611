"""Stream generated output from the worker to its clients.

A stream also carries progress messages. It is aborted if its client stops reading or it must migrate to another worker. An attempt is
rejected if a later retry of the same request has arrived. One task checks the timers of all streams 4 times per second, so that a token
costs only 2 clock reads.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import aclosing, nullcontext
from dataclasses import replace
from typing import Final

import grpc

from roost.cluster.errors import HandedOver, NoCapacity, Preempted, ReaderStalled, RoostError, StaleAttempt
from roost.infra.telemetry.logs import get_logger
from roost.relay.stream_rules import Mobility, mobility_of
from roost.v1 import worker_pb2
from roost.worker.core.admission.fence import Fence
from roost.worker.core.effects import Preempt
from roost.worker.core.worker_core import MigrationReason
from roost.worker.engines.interface import Exported
from roost.worker.execution.kv_transfer import KvTransfer
from roost.worker.execution.runtime import Runtime
from roost.worker.metrics import WorkerMetrics
from roost.worker.requests.generation import GenerationRequest
from roost.worker.requests.progress import RequestProgress
from roost.worker.rpc.codec import generation_event_to_wire
from roost.worker.rpc.held_output import HeldOutput
from roost.worker.timeouts import scaled_timeout

CHECK_INTERVAL_S: Final = 0.25  # interval between timer checks
PROGRESS_INTERVAL_S: Final = 1.0  # idle time on a stream before a progress message is sent
SUPERSEDE_TIMEOUT_S: Final = 5.0  # time allowed for an older attempt to end
EXPORT_TIMEOUT_S: Final = 10.0  # time allowed for a KV cache export
CONTENDED_SHARE: Final = 0.5  # scales the reader timeout while other requests wait for a slot

Response = worker_pb2.ForwardResponse
Write = Callable[[Response], Awaitable[None]]
log = get_logger()


class Delivery:
    """The stream that carries one request's output to its client. Only one message, whether output or progress, is written at a time."""

    def __init__(self, request: GenerationRequest, write: Write, clock: Callable[[], float]) -> None:
        self.request = request
        self.progress = RequestProgress()
        self.gone = asyncio.Event()
        self.is_holding = request.is_background  # see `HeldOutput`
        self.is_migration_counted = False
        self.exporting_since: float | None = None
        self.last_write_at = clock()
        self.writing_since: float | None = None
        self.ended_by: RoostError | None = None
        self.write = write
        self._clock = clock
        self._scope: asyncio.Timeout | None = None
        self.background_write: asyncio.Task[None] | None = None

    @property
    def mobility(self) -> Mobility:
        """What another worker could do with the response so far."""
        progress = self.progress
        is_repeatable = progress.is_repeatable or (progress.repeats_plain_text and progress.is_plain_text)
        return mobility_of(can_continue=progress.is_plain_text and progress.can_continue, is_repeatable=is_repeatable)

    def can_migrate(self, why: MigrationReason) -> bool:
        """Return whether this request can migrate to another worker. `why` is the reason for the migration."""
        return self.request.is_resumable and self.mobility.allows_move(is_worker_going=why is MigrationReason.DRAIN)

    async def run(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run `work` to completion. If `abort` is called first, raise the error passed to it."""
        try:
            async with asyncio.timeout(None) as self._scope:
                await work()
        except TimeoutError:
            if self.ended_by is None:
                raise
            raise self.ended_by from None
        finally:
            self.gone.set()
            if self.background_write is not None:  # an RPC must not end during a write
                self.background_write.cancel()
                await asyncio.wait({self.background_write})

    def abort(self, why: RoostError) -> None:
        """Cancel the running work immediately, making `run` raise `why`."""
        if self.ended_by is None and self._scope is not None and not self.gone.is_set():
            self.ended_by = why
            self._scope.reschedule(asyncio.get_running_loop().time())

    def write_in_background(self, response: Response, tasks: asyncio.TaskGroup) -> None:
        """Send `response` to the client from a background task. No other write may be in flight; the next write waits for this one."""
        self.writing_since = self._clock()
        self.background_write = tasks.create_task(self._write_progress(response))

    async def _write_progress(self, response: Response) -> None:
        try:
            await self.write(response)
        except grpc.aio.BaseError as error:  # the caller disconnected, which the RPC itself will report
            log.debug("progress_unheard", error=repr(error))
        finally:
            self.last_write_at = self._clock()
            self.writing_since = None
            self.background_write = None


class Deliveries:
    """Runs all response streams of a worker.

    A stream is aborted if its client does not read for `reader_timeout_s`, or half of that while other requests are queued. A retry waits
    up to `supersede_timeout_s` for the same request's earlier attempt to end.
    """

    def __init__(
        self,
        runtime: Runtime,
        kv_transfer: KvTransfer,
        metrics: WorkerMetrics,
        *,
        clock: Callable[[], float],
        reader_timeout_s: float,
        supersede_timeout_s: float = SUPERSEDE_TIMEOUT_S,
    ) -> None:
        self._runtime = runtime
        self._kv_transfer = kv_transfer
        self._metrics = metrics
        self._clock = clock
        self._reader_timeout_s = reader_timeout_s
        self._supersede_timeout_s = supersede_timeout_s
        self._fence: Fence[Delivery] = Fence()
        self._active: set[Delivery] = set()
        self._held = HeldOutput(runtime, lambda event: generation_event_to_wire(event).ByteSize())
        runtime.add_observer(self._preempt, Preempt)

    def _preempt(self, effect: Preempt) -> None:
        self._metrics.preempted(effect.job.model)
        for delivery in self._active:
            if delivery.progress.job is effect.job:
                log.info("request_preempted", model=effect.job.model, request_id=delivery.request.request_id)
                self._held.record_stop(delivery.request)
                delivery.abort(Preempted())

    async def deliver(self, request: GenerationRequest, write: Write) -> None:
        """Run a generation and stream it through `write`. Raises StaleAttempt, ReaderStalled and the errors of `Runtime.generate`."""
        if request.is_background and self._held.must_finish(request):
            request = replace(request, must_finish=True)
        delivery = Delivery(request, write, self._clock)
        older = self._enter(delivery)
        self._active.add(delivery)
        try:
            await delivery.run(lambda: self._stream(delivery, older))
        finally:
            self._active.discard(delivery)
            if request.generation_id:
                self._fence.leave(request.generation_id, delivery, self._clock())

    def _enter(self, delivery: Delivery) -> Delivery | None:
        """Register a new attempt of a request, and return the previous attempt's response stream if it is still open.

        Only the newest attempt may run. Raises StaleAttempt if the same or a higher attempt number was already seen.
        """
        request = delivery.request
        if not request.generation_id:
            return None
        with self._runtime.count_rejections(request.model, request.decision_id):
            return self._fence.enter(request.generation_id, request.attempt, delivery, self._clock())

    async def _stream(self, delivery: Delivery, older: Delivery | None) -> None:
        request, progress, write, clock = delivery.request, delivery.progress, delivery.write, self._clock
        if older is not None:
            with self._runtime.count_rejections(request.model, request.decision_id):
                await self._supersede(older, request.attempt)
        async with (
            self._kv_transfer.prefetch(request) as state,
            aclosing(self._runtime.generate(request, delivery.progress, state)) as generated,
            aclosing(self._held.pass_on(generated, delivery)) if request.is_background else nullcontext(generated) as events,
        ):
            async for event in events:
                if isinstance(event, Exported):
                    if event.state is not None:
                        self._kv_transfer.put(request.generation_id, event.state)
                    raise HandedOver(self._runtime.core.node_id)
                if delivery.background_write is not None:
                    await asyncio.wait({delivery.background_write})
                delivery.writing_since = clock()
                response = generation_event_to_wire(event)
                if not (progress.is_plain_text and progress.can_continue):
                    response.mobility = worker_pb2.Mobility.ValueType(delivery.mobility.value)
                await write(response)
                del response  # it may be large
                delivery.last_write_at = clock()
                delivery.writing_since = None

    async def _supersede(self, older: Delivery, attempt: int) -> None:
        """Abort the earlier attempt `older` of a request that was retried, and wait for it to end. Raises NoCapacity on timeout."""
        older.abort(StaleAttempt(older.request.attempt, attempt))
        try:
            async with scaled_timeout(self._supersede_timeout_s):
                await older.gone.wait()
        except TimeoutError:
            raise NoCapacity("the generation's previous attempt has not ended yet", 1.0) from None

    async def run(self) -> None:
        """Check the timers of all streams periodically, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                await asyncio.sleep(CHECK_INTERVAL_S)
                self._check_timers(self._clock(), tasks)

    def _check_timers(self, now: float, tasks: asyncio.TaskGroup) -> None:
        is_contended = self._runtime.core.slots.queue_depth > 0
        reader_timeout_s = self._reader_timeout_s * (CONTENDED_SHARE if is_contended else 1.0)
        self._kv_transfer.expire()
        for delivery in self._active:
            if delivery.is_holding and self._runtime.core.migration_reason(delivery.request.model, now, delivery.progress.job) is not None:
                delivery.abort(Preempted())
            elif self._should_migrate(delivery, now):
                self._migrate(delivery, now)
            if delivery.ended_by is not None:
                continue
            if delivery.writing_since is not None:
                if now - delivery.writing_since >= reader_timeout_s:
                    log.info("reader_stalled", model=delivery.request.model, stalled_s=round(now - delivery.writing_since, 1))
                    delivery.abort(ReaderStalled(now - delivery.writing_since))
            elif now - delivery.last_write_at >= PROGRESS_INTERVAL_S:
                status = self._runtime.request_status(delivery.progress)
                delivery.write_in_background(generation_event_to_wire(status), tasks)

    def _migrate(self, delivery: Delivery, now: float) -> None:
        """Move a response stream to another worker. First try to export its KV cache, if the engine can and the client is reading."""
        request_export = delivery.progress.request_export
        is_read = delivery.writing_since is None or now - delivery.writing_since < PROGRESS_INTERVAL_S
        if delivery.exporting_since is None and request_export is not None and is_read and self._kv_transfer.free_bytes > 0:
            delivery.exporting_since = now
            request_export(self._kv_transfer.free_bytes)
        elif delivery.exporting_since is None or now - delivery.exporting_since >= EXPORT_TIMEOUT_S:
            delivery.abort(HandedOver(self._runtime.core.node_id))

    def _should_migrate(self, delivery: Delivery, now: float) -> bool:
        """Return whether to move a running request to another worker, because this worker is draining or is unloading the model.

        Also count the attempt in the migration metric, once per request, even if the request cannot move.
        """
        why = self._runtime.core.migration_reason(delivery.request.model, now, delivery.progress.job)
        if why is not None and not delivery.is_migration_counted:
            delivery.is_migration_counted = True
            self._metrics.migrated(why.value, is_handed_over=delivery.can_migrate(why))
        return why is not None and delivery.can_migrate(why)
