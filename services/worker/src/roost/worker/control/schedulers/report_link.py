"""A worker's reconnecting gRPC stream to a scheduler: the worker sends reports of its state and receives commands.

The worker keeps serving while the stream is down; only routing depends on it.
"""

import asyncio
import enum
import random
import time
from collections.abc import Coroutine
from dataclasses import dataclass, field
from typing import Protocol

import grpc

from roost.cluster.errors import WorkerSuperseded
from roost.cluster.worker_state import WorkerState
from roost.infra.codec.catalogue import catalogue_model_to_wire
from roost.infra.codec.report_deltas import CatalogueParts, delta_to_wire
from roost.infra.errors import from_rpc_error
from roost.infra.process.slices import collect_in_slices
from roost.infra.rpc.channels import open_channel
from roost.infra.telemetry.logs import get_logger
from roost.infra.tls import TlsFiles, explain_connection_error
from roost.v1 import coordinator_pb2, gossip_pb2, messages_pb2
from roost.worker.control.schedulers.reporter import Reporter
from roost.worker.core.outbox import Outcomes
from roost.worker.core.reporting.report_schedule import MIN_GAP_S, ReconnectBackoff, ReportSchedule
from roost.worker.execution.runtime import Runtime
from roost.worker.metrics import WorkerMetrics
from roost.worker.tasks import task_scope, wait_at_most
from roost.worker.timeouts import scaled_timeout

WELCOME_TIMEOUT_S = 5.0  # a peer that takes longer to send its welcome counts as unreachable
WRITE_TIMEOUT_S = 5.0  # a stream that blocks a write for this long counts as broken
DECLARED_DEAD_S = 10.0  # schedulers declare a silent worker dead after this long
CLOSE_TIMEOUT_S = 1.0  # for the peer to read the final report and close its side

log = get_logger()


class PeerStream[Up, Down](Protocol):
    """Opens a worker's gRPC stream to a scheduler, and wraps and handles its messages.

    There is one implementation for the central scheduler (coordinator), and one for the worker's local gossip sidecar.
    """

    @property
    def name(self) -> str: ...

    @property
    def response_type(self) -> type[Down]: ...

    def open(self, channel: grpc.aio.Channel) -> grpc.aio.StreamStreamCall[Up, Down]: ...

    def report(self, report: messages_pb2.WorkerLoadReport) -> Up: ...

    async def handle_message(self, message: Down) -> Up | None:
        """Handle a message from the scheduler, such as a command, and return the worker's reply, if any."""
        ...


class _EndReason(enum.Enum):
    """The reason why a report stream to a scheduler ended without a gRPC error status."""

    BY_WORKER = "the worker closed the stream"
    BY_PEER = "the peer ended the stream"
    BROKEN = "the stream timed out or broke"
    RENEWED = "the worker raised its epoch"


@dataclass(slots=True)
class _Session[Up, Down]:
    """One open gRPC stream from the worker to a scheduler. A lock serialises writes, because gRPC allows only one at a time.

    `last` is the last state report sent. The next report contains only the changes since then.
    """

    call: grpc.aio.StreamStreamCall[Up, Down]
    epoch: int
    last: WorkerState | None = None
    parts: CatalogueParts = field(default_factory=CatalogueParts)
    write_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    commands: set[asyncio.Task[None]] = field(default_factory=set)

    async def write(self, message: Up) -> None:
        async with self.write_lock, scaled_timeout(WRITE_TIMEOUT_S):
            await self.call.write(message)


@dataclass(frozen=True, slots=True)
class ReportPeer:
    """The HOST:PORT and TLS files of a scheduler (coordinator or sidecar) to which the worker reports its state."""

    target: str
    tls: TlsFiles | None = None


@dataclass(frozen=True, slots=True)
class ReportSource:
    """The sources of the data that a worker reports to one scheduler.

    `runtime` signals state changes, `reporter` builds the reports, and `outcomes` buffers the request results not yet sent.
    """

    runtime: Runtime
    reporter: Reporter
    outcomes: Outcomes


class ReportLink[Up, Down: coordinator_pb2.ConnectResponse | gossip_pb2.PublishResponse]:
    """Keeps a stream of state reports open to one scheduler, reconnecting with backoff, and executes that scheduler's commands."""

    def __init__(
        self, stream: PeerStream[Up, Down], peer: ReportPeer, source: ReportSource, metrics: WorkerMetrics, interval_s: float
    ) -> None:
        self.is_connected = False
        self._channel: grpc.aio.Channel | None = None
        self._changed_at = time.monotonic()
        self.is_superseded = False
        self._stream = stream
        self._connected_event, self._lost_event = f"{stream.name}_connected", f"{stream.name}_lost"
        self._peer = peer
        self._reporter = source.reporter
        self._outcomes = source.outcomes
        self._metrics = metrics
        self._schedule = ReportSchedule(interval_s)
        self._backoff = ReconnectBackoff(random.Random())  # noqa: S311 - spreads reconnects, keeps no secret
        self._wake = asyncio.Event()
        self._closing = asyncio.Event()
        self._last_logged = ""
        self._core, self._catalogue_version = source.runtime.core, source.runtime.core.catalogue_version
        self._known_epoch = 0
        source.runtime.subscribe(self._on_change)
        metrics.connected(stream.name, is_connected=False)

    async def run(self) -> None:
        """Connect, send reports and execute commands until `close` is called. Reconnect after every failure."""
        while not self._closing.is_set():
            why = await self._attempt()
            if self._closing.is_set():
                return
            self._log_disconnect(why)
            if self._try_raise_epoch():
                continue
            await wait_at_most(self._backoff.next_wait_s(), self._closing.wait())

    @property
    def can_route_here(self) -> bool:
        """Whether the scheduler may still route requests to this worker.

        True while the worker is connected, and for a 10 s grace period after a disconnect. There is no grace period if a newer process with
        the same worker name has replaced this one.
        """
        return self.is_connected or (not self.is_superseded and time.monotonic() - self._changed_at < DECLARED_DEAD_S)

    @property
    def channel(self) -> grpc.aio.Channel | None:
        """The gRPC channel to the scheduler, for other RPCs, or None while disconnected."""
        return self._channel if self.is_connected else None

    def close(self) -> None:
        """Send the scheduler a final report of the worker's state, and make `run` return."""
        self._closing.set()
        self._wake.set()

    def _try_raise_epoch(self) -> bool:
        """Advance this process's start timestamp (epoch) if the clock was set back during a restart. Return whether it changed.

        A scheduler accepts only the latest-started process of each worker name, so it would otherwise reject this process as outdated.
        """
        known_epoch, self._known_epoch = self._known_epoch, 0
        was_raised = self._reporter.builder.epoch_state.raise_above(known_epoch, time.time_ns())
        self.is_superseded = known_epoch > 0 and not was_raised
        if was_raised:
            log.warning(
                "epoch_raised",
                epoch=self._reporter.epoch,
                why=f"the {self._stream.name} has an epoch for this worker that is in the future; the clock may have been set back",
            )
        return was_raised

    def _on_change(self) -> None:
        if self._schedule.changed(self._core.failures.snapshot):
            self._wake.set()

    # --- one stream -------------------------------------------------------------------------------

    async def _attempt(self) -> str:
        """Connect to the scheduler and run one report stream. Return why the stream ended."""
        try:
            # A new channel, since reusing one would add gRPC's own backoff to each reconnect.
            async with open_channel(self._peer.target, tls=self._peer.tls) as channel:
                self._channel = channel
                return await self._end_reason(self._run_session(_Session(self._stream.open(channel), self._reporter.epoch)))
        finally:
            self._set_connected(is_connected=False)
            self._outcomes.stream_lost(time.monotonic())

    async def _run_session(self, session: _Session[Up, Down]) -> str:
        """Send a full report, wait for the scheduler's welcome message, then exchange reports and commands until either side closes."""
        try:
            await self._report(session, await self._encode_catalogue())
            async with scaled_timeout(WELCOME_TIMEOUT_S):
                first = await session.call.read()
            if not isinstance(first, self._stream.response_type):
                return _EndReason.BY_PEER.value
            self._backoff.succeeded()
            self.is_superseded = False
            self._set_connected(is_connected=True)
            return await self._exchange(session, first)
        finally:
            session.call.cancel()

    async def _exchange(self, session: _Session[Up, Down], first: Down) -> str:
        async with task_scope() as tasks:
            self._spawn_command(session, tasks, first)
            reporting = tasks.create_task(self._end_reason(self._send_reports(session)), name=f"{self._stream.name} reports")
            commands_task = tasks.create_task(self._end_reason(self._read_commands(session, tasks)), name=f"{self._stream.name} commands")
            await asyncio.wait({reporting, commands_task}, return_when=asyncio.FIRST_COMPLETED)
            if self._closing.is_set():  # cancelling a stream drops what it has not yet sent
                await asyncio.wait({commands_task}, timeout=CLOSE_TIMEOUT_S)
            ended = [task.result() for task in (reporting, commands_task) if task.done() and not task.cancelled()]
            for task in (reporting, commands_task, *session.commands):
                task.cancel()
        return ended[0] if ended else _EndReason.BROKEN.value

    # --- reports ---

    async def _send_reports(self, session: _Session[Up, Down]) -> str:
        while not self._closing.is_set():
            self._wake.clear()
            if self._reporter.epoch != session.epoch:  # raised by another link; a stream's epoch is fixed
                return _EndReason.RENEWED.value
            due_in_s = 0.0 if session.parts.has_more else self._schedule.due_in(time.monotonic())
            if due_in_s > 0:
                await wait_at_most(due_in_s, self._wake.wait())
            elif self._catalogue_version != self._core.catalogue_version:
                await self._report_catalogue(session)
            else:
                await self._report(session)
        await self._report(session)
        await session.call.done_writing()
        return _EndReason.BY_WORKER.value

    async def _report_catalogue(self, session: _Session[Up, Down]) -> None:
        """Report the worker's models. Other reports continue while a long list is encoded, or the scheduler would suspect the worker."""
        async with task_scope() as tasks:
            encoding = tasks.create_task(self._encode_catalogue(), name=f"{self._stream.name} catalogue")
            while not encoding.done():
                await asyncio.wait({encoding}, timeout=MIN_GAP_S)
                if not encoding.done() and self._schedule.due_in(time.monotonic()) == 0:
                    await self._report(session)
        await self._report(session, encoding.result())

    async def _report(self, session: _Session[Up, Down], catalogue: messages_pb2.Catalogue | None = None) -> None:
        outcomes = self._outcomes.unsent()
        follows = 0 if session.last is None else session.last.sequence
        state = self._reporter.next_report(outcomes=outcomes, follows=follows)
        report = delta_to_wire(state, session.last)
        session.last = state
        now = time.monotonic()
        self._schedule.sent(now, state.failing, self._core.statuses.recheck_at)
        self._outcomes.sent(len(outcomes), now)
        if self._catalogue_version != self._core.catalogue_version:  # it changed while it was encoded
            self._on_change()
        if catalogue is not None:
            report.catalogue.CopyFrom(catalogue)
        session.parts.fit(report)
        await session.write(self._stream.report(report))

    async def _encode_catalogue(self) -> messages_pb2.Catalogue:
        """Encode the worker's models without pausing its streams."""
        self._catalogue_version = self._core.catalogue_version
        models = self._core.catalogue.with_groups(tuple(await collect_in_slices(self._core.reported_models())))
        return messages_pb2.Catalogue(models=await collect_in_slices(map(catalogue_model_to_wire, models)))

    # --- commands ---

    async def _read_commands(self, session: _Session[Up, Down], tasks: asyncio.TaskGroup) -> str:
        while isinstance(message := await session.call.read(), self._stream.response_type):
            self._spawn_command(session, tasks, message)
        return _EndReason.BY_PEER.value

    def _spawn_command(self, session: _Session[Up, Down], tasks: asyncio.TaskGroup, message: Down) -> None:
        task = tasks.create_task(self._run_command(session, message), name=f"{self._stream.name} command")
        session.commands.add(task)
        task.add_done_callback(session.commands.discard)

    async def _run_command(self, session: _Session[Up, Down], message: Down) -> None:
        reply = await self._stream.handle_message(message)
        if reply is not None:
            await self._end_reason(self._reply(session, message, reply))

    async def _reply(self, session: _Session[Up, Down], message: Down, reply: Up) -> None:
        """Send a command's result. A load or unload is reported first, so that whoever gets the result finds it in the listings."""
        changes_models = message.command.WhichOneof("action") in ("load_model", "unload_model")
        if changes_models and self._reporter.epoch == session.epoch and not self._closing.is_set():
            await self._report(session)
        await session.write(reply)

    async def _end_reason(self, work: Coroutine[None, None, str | None]) -> str:
        """Await `work`, which runs the stream to a scheduler, and return why the stream ended. Stream errors are returned, not raised."""
        try:
            return await work or ""
        except grpc.aio.AioRpcError as error:
            rejection = from_rpc_error(error)
            if isinstance(rejection, WorkerSuperseded):
                self._known_epoch = rejection.current_epoch
            return f"{error.code().name}: {error.details()}"
        except TimeoutError, asyncio.InvalidStateError:  # InvalidStateError: a write after the call ended
            return _EndReason.BROKEN.value

    # --- logging ---

    def _set_connected(self, *, is_connected: bool) -> None:
        if is_connected != self.is_connected:
            self._changed_at = time.monotonic()
        if is_connected and not self.is_connected:
            log.info(self._connected_event, target=self._peer.target)
            self._last_logged = ""
        self.is_connected = is_connected
        self._metrics.connected(self._stream.name, is_connected=is_connected)

    def _log_disconnect(self, why: str) -> None:
        """Log a disconnect, unless the reason is the same as last time."""
        if why != self._last_logged:
            self._last_logged = why
            log.warning(self._lost_event, target=self._peer.target, why=explain_connection_error(why, has_tls=self._peer.tls is not None))
