"""Serve a worker's stream to the coordinator: receive state reports and command results, and send commands.

When a worker reconnects, the new stream replaces the old one once the scheduler accepts its first report. The end of a replaced stream does
not affect the worker's liveness.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from roost.cluster.worker_state import WorkerState
from roost.coordinator.worker_events import WorkerEvents
from roost.coordinator.worker_streams import WorkerStreams
from roost.infra.auth.revocations import CHECK_S, RevokedCertificates
from roost.infra.rpc.incoming import Incoming
from roost.infra.rpc.streams import StopSignal, Write
from roost.scheduler.inputs import Forgotten, StreamEnded, StreamLost
from roost.scheduler_driver.admin.commands import Command
from roost.scheduler_driver.admin.streams import WorkerMessage, first_report, serve_stream
from roost.v1.coordinator_pb2 import Welcome

MAX_CUTOFFS: Final = 10_000
BREAK_DETECTION_S: Final = 0.1  # a broken stream resembles a clean close until gRPC cancels the call a moment later


MessageToWorker = Welcome | Command


class Connections:
    """Serves each worker's bidirectional stream, which carries state reports to the coordinator and commands to the worker."""

    def __init__(
        self, events: WorkerEvents, streams: WorkerStreams, *, welcome: Welcome, stop: StopSignal, revoked: RevokedCertificates | None
    ) -> None:
        self._events = events
        self._streams = streams
        self._welcome = welcome
        self._stop = stop
        self._revoked = revoked
        self._cutoffs: dict[str, int] = {}  # of the workers' certificates when they connected; the oldest first

    async def forget_removed(self) -> None:
        """Keep forgetting the disconnected workers whose certificates get revoked, so that they are not reported as dead."""
        while self._revoked is not None:
            await asyncio.sleep(CHECK_S)
            for name, cutoff in list(self._cutoffs.items()):
                if name not in self._streams and self._cutoff_of(name) != cutoff:
                    del self._cutoffs[name]
                    self._events.shell.handle_event(Forgotten(name))

    async def serve(
        self, messages: Incoming[WorkerMessage], write: Write[MessageToWorker], on_open: Callable[[], None] = lambda: None
    ) -> None:
        """Serve one stream until the worker closes it. `on_open` is called once it has replaced the worker's last stream.

        Raises, possibly in an ExceptionGroup: InvalidField (bad message), NoCapacity (too many workers), WorkerSuperseded (a newer stream
        exists), WorkerUnreachable (no reports) or ServerStopping.
        """
        with self._events.metrics.counting_superseded():
            first = await first_report(messages)
            if first is not None:
                await self._serve(first, messages, write, on_open)

    async def _serve(
        self, first: WorkerState, messages: Incoming[WorkerMessage], write: Write[MessageToWorker], on_open: Callable[[], None]
    ) -> None:
        number = self._streams.next_number()
        self._events.report(first, is_streamed=True, stream=number)
        stream = self._streams.open(first.node_id, first.epoch, number)
        on_open()
        is_clean_close = False
        self._cutoffs.pop(first.node_id, None)
        self._cutoffs[first.node_id] = self._cutoff_of(first.node_id)
        if len(self._cutoffs) > MAX_CUTOFFS:
            del self._cutoffs[next(iter(self._cutoffs))]

        def report(state: WorkerState) -> None:
            self._events.report(state, is_streamed=True, stream=number)

        try:
            await serve_stream(stream, messages, write, welcome=self._welcome, report=report, stop=self._stop)
            await asyncio.sleep(BREAK_DETECTION_S)
            is_clean_close = True
        finally:
            if self._streams.close(stream) and not self._stop.is_set:
                ended = StreamEnded if is_clean_close else StreamLost
                self._events.shell.handle_event(ended(stream.worker_id, stream.epoch, stream.number))

    def _cutoff_of(self, worker_id: str) -> int:
        return 0 if self._revoked is None else self._revoked.cutoff(f"worker/{worker_id}")
