"""Track the sidecar's own worker, and pass its reports and liveness to the sidecar's scheduler and, by gossip, to the other members.

Only the most recently opened stream is current. The worker is suspect while it has no stream or sends no reports. Every change that the
scheduler sees is also gossiped. The worker and the sidecar can restart independently.
"""

from collections.abc import Callable, Iterator

from roost.cluster.errors import InvalidField, WorkerSuperseded, WorkerUnreachable
from roost.cluster.tracking.silence import STALL_S, SUSPECT_AFTER_S
from roost.cluster.worker_state import Liveness, WorkerState
from roost.gossip.core.publishing import Publisher
from roost.gossip.core.records import SidecarRecord, load_of
from roost.gossip.gossip_events import GossipEvents
from roost.gossip.protocol.state.hot_state import Load
from roost.infra.telemetry.logs import Logger
from roost.scheduler.inputs import LivenessUpdate, Reported
from roost.scheduler_driver.admin.commands import Action, CommandResult
from roost.scheduler_driver.admin.streams import WorkerStream


class LocalWorker:
    """Tracks this gossip sidecar's own worker, and declares it dead if unresponsive for `dead_after_s`. Use from one event loop."""

    def __init__(  # noqa: PLR0913
        self,
        node_id: str,
        events: GossipEvents,
        publisher: Publisher,
        publish_load: Callable[[Load], None],
        *,
        dead_after_s: float,
        ids: Iterator[str],
        log: Logger,
    ) -> None:
        self.node_id = node_id
        self._ids = ids
        self.dead_after_s = dead_after_s
        self._events = events
        self._publisher = publisher
        self._publish_load = publish_load
        self._log = log
        self._stream: WorkerStream | None = None
        self._opened = 0
        self._last: WorkerState | None = None
        self._last_report_at = self._advanced_at = events.shell.now
        self._suspect_since: float | None = None
        self._liveness = Liveness.DEAD

    @property
    def sidecar(self) -> SidecarRecord:
        """This sidecar's gRPC addresses. The worker reports them to the coordinator, so that clients can use the sidecar as a fallback."""
        return self._publisher.sidecar

    @property
    def is_connected(self) -> bool:
        """Whether the worker is connected and reporting."""
        return self._liveness is Liveness.LIVE

    def open(self, first: WorkerState) -> WorkerStream:
        """Register a new stream from the local worker, given its first state report. The stream replaces any older one.

        Raises InvalidField if the report is from another worker, or WorkerSuperseded if a newer worker process has connected.
        """
        if first.node_id != self.node_id:
            raise InvalidField("node_id", f"must be {self.node_id}, the --node-id of this sidecar (got {first.node_id})")
        stream = WorkerStream(self.node_id, first.epoch, self._opened + 1, self._ids)
        self.report(first, stream)
        self._opened += 1
        if self._stream is not None:
            self._stream.end(WorkerSuperseded(self.node_id, self._stream.epoch, first.epoch))
        self._stream = stream
        self._log.info("worker_connected", worker_id=self.node_id, epoch=first.epoch, address=first.address)
        return stream

    def close(self, stream: WorkerStream) -> None:
        """Close a gRPC stream from the local worker. If no newer stream has replaced it, mark the worker as suspected of having failed."""
        stream.end(WorkerUnreachable(self.node_id, "its stream was closed"))
        if self._stream is not stream:
            return
        self._stream = None
        if self._liveness is Liveness.LIVE:
            self._mark_suspect("worker_away")

    @property
    def has_stream(self) -> bool:
        """Whether the worker has an open stream to receive commands on."""
        return self._stream is not None

    async def command(self, action: Action, timeout_s: float) -> CommandResult:
        """Send the local worker a command and return its result. Raises NoCapacity if too many are in flight, or WorkerUnreachable."""
        if self._stream is None:
            raise WorkerUnreachable(self.node_id, "it is not connected to its sidecar, so it cannot receive commands")
        return await self._stream.command(action, timeout_s)

    def advance(self, expected_interval_s: float) -> None:
        """Mark a worker that sends no reports as suspect, then dead. Call this every `expected_interval_s` seconds.

        A late call means that the sidecar itself stalled and may have missed reports, so the wait for a report starts over.
        """
        now = self._events.shell.now
        if now - self._advanced_at > expected_interval_s + STALL_S:
            self._last_report_at = now
        self._advanced_at = now
        if self._liveness is Liveness.LIVE and now - self._last_report_at > SUSPECT_AFTER_S:
            self._mark_suspect("worker_silent")
        elif self._suspect_since is not None and now - self._suspect_since > self.dead_after_s:
            self._suspect_since = None
            self._log.warning("worker_gone", worker_id=self.node_id)
            self._set_liveness(Liveness.DEAD)

    def _mark_suspect(self, event: str) -> None:
        self._suspect_since = self._events.shell.now
        self._log.warning(event, worker_id=self.node_id)
        self._set_liveness(Liveness.SUSPECT)

    def report(self, state: WorkerState, stream: WorkerStream) -> None:
        """Apply the worker's state report. Raises WorkerSuperseded if a newer run of the worker has connected in the meantime."""
        if not self._events.handle_local_event(Reported(state, is_streamed=True, stream=stream.number)):
            later = self._events.shell.decider.newer_epoch(state)
            if later:
                raise WorkerSuperseded(self.node_id, state.epoch, later)
            return
        if self._liveness is not Liveness.LIVE and self._stream is stream:
            self._log.info("worker_heard_again", worker_id=self.node_id)
        self._last, self._last_report_at, self._suspect_since, self._liveness = state, self._events.shell.now, None, Liveness.LIVE
        now = self._events.shell.now
        self._publisher.publish_conversations(state.conversations, len(self._events.shell.decider.view.entries), now)
        self._publish(state, Liveness.LIVE, now)
        self._publisher.publish_demand(self._events.shell.placer.demand, now)

    def _set_liveness(self, liveness: Liveness) -> None:
        self._liveness = liveness
        self._events.handle_local_event(LivenessUpdate(self.node_id, liveness))
        if self._last is not None:
            self._publish(self._last, liveness, self._events.shell.now)

    def _publish(self, state: WorkerState, liveness: Liveness, now: float) -> None:
        self._publisher.publish_worker(state, liveness, now)
        self._publish_load(load_of(state, liveness))
