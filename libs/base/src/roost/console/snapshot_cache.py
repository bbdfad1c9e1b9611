"""Share one cluster snapshot among all console viewers, bridging the event loops of the metrics port and of the service.

The service only collects references. The refresh interval adapts so that rendering takes about 1% of the process's time, whatever the
cluster's size and the number of viewers. Without viewers, no work is done.
"""

import asyncio
import time
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterator, Mapping
from concurrent.futures import Future
from dataclasses import replace
from json import dumps
from typing import Final, NamedTuple

from google.protobuf.json_format import MessageToDict

from roost.cluster.errors import NoCapacity, RoostError, ServerStopping
from roost.cluster.gpu_status import GPU_LOST
from roost.cluster.reach import REMEDY
from roost.cluster.worker_state import Liveness
from roost.console.snapshots import ConsoleSnapshot, ConsoleSource, ConsoleWorker
from roost.console.view_model import Json, Scope, Visible, build_frame
from roost.infra.process.gil import PAUSE_S
from roost.v1 import scheduler_pb2

REFRESH_S: Final = 1.0
IDLE_FACTOR: Final = 100  # the refresh interval is at least this many times the rendering time
MAX_EVENTS: Final = 50
SOURCE_TIMEOUT_S: Final = 5.0
MAX_VIEWERS: Final = 32  # each may have its own scope


class ConsoleEvent(NamedTuple):
    """An entry in the web console's event list. `at` is Unix time in seconds. `is_bad` marks an event that may need attention.

    `model` is the one that the text names, if any.
    """

    at: float
    text: str
    is_bad: bool = False
    model: str = ""


def diff_snapshots(before: ConsoleSnapshot, after: ConsoleSnapshot) -> Iterator[ConsoleEvent]:
    """Yield what changed between two cluster snapshots, such as a worker joining, for the web console's event list, in worker order."""
    earlier = {worker.state.node_id: worker for worker in before.workers}
    for worker in after.workers:
        name = worker.state.node_id
        previous = earlier.pop(name, None)
        if previous is None:
            yield ConsoleEvent(after.at, f"{name} joined")
            continue
        yield from (ConsoleEvent(after.at, *change) for change in _worker_changes(previous, worker))
        if previous.state.models is not worker.state.models and worker.liveness is not Liveness.DEAD:
            yield from (ConsoleEvent(after.at, text, model=model) for model, text in _model_changes(previous, worker))
    for name in earlier:
        yield ConsoleEvent(after.at, f"{name} was removed")


_LIVENESS_MESSAGES: Mapping[Liveness, tuple[str, bool]] = {
    Liveness.LIVE: ("is back", False),
    Liveness.SUSPECT: ("is suspect: it gets no new requests until it reports again", True),
    Liveness.DEAD: ("is dead", True),
}


def _worker_changes(previous: ConsoleWorker, worker: ConsoleWorker) -> Iterator[tuple[str, bool]]:
    name = worker.state.node_id
    if previous.liveness is not worker.liveness:
        text, is_bad = _LIVENESS_MESSAGES[worker.liveness]
        problem = worker.state.reach_problem if worker.liveness is Liveness.SUSPECT else ""
        yield f"No gateway can call {name}: {problem}. To fix that, {REMEDY}" if problem else f"{name} {text}", is_bad
    is_gpu_lost = worker.state.gpu_state == GPU_LOST
    if is_gpu_lost != (previous.state.gpu_state == GPU_LOST):
        yield f"{name} has lost a GPU: {worker.state.gpu_problem}" if is_gpu_lost else f"{name} no longer reports a lost GPU", is_gpu_lost
    if previous.state.epoch != worker.state.epoch:
        yield f"{name} restarted", False
    elif previous.state.is_draining != worker.state.is_draining:
        yield f"{name} {'is draining: its requests migrate' if worker.state.is_draining else 'accepts requests again'}", False


def _model_changes(previous: ConsoleWorker, worker: ConsoleWorker) -> Iterator[tuple[str, str]]:
    name, earlier, now = worker.state.node_id, previous.state.models, worker.state.models
    for model, status in now.items():
        before = earlier.get(model)
        if status.is_ready and (before is None or not before.is_ready):
            yield model, f"{model} is ready on {name}"
        elif before is None:
            yield model, f"{name} is loading {model}"
    for model in earlier:
        if model not in now:
            yield model, f"{model} was unloaded from {name}"


class SnapshotCache:
    """Caches cluster snapshots and their JSON for the web console. Create it in the event loop of `source`; call it from another."""

    def __init__(self, source: ConsoleSource, constants: Mapping[str, Json]) -> None:
        """Serve the cluster state from `source`. `constants` are JSON fields to add to every update that a browser receives."""
        self._constants = constants
        self._source = source
        self._loop = asyncio.get_running_loop()
        self._lock = asyncio.Lock()
        self._watchers = 0
        self._is_closed = False
        self._snapshot: ConsoleSnapshot | None = None
        self._diff_base: ConsoleSnapshot | None = None  # the snapshot that the next one is diffed against
        self._refreshed_at = -REFRESH_S
        self._interval_s = REFRESH_S
        self._worked_s = 0.0
        self._frames: dict[tuple[Scope, bool, Visible], bytes] = {}
        self._events: deque[ConsoleEvent] = deque(maxlen=MAX_EVENTS)

    async def watch(self, scope: Scope, *, with_requests: bool, models: Callable[[], Awaitable[Visible]]) -> AsyncGenerator[bytes]:
        """Yield the web console's data as JSON, or an error, at each refresh until the process stops. Close the generator to disconnect.

        `with_requests` includes the recent requests, and `models` returns the models to show. Raises NoCapacity for too many viewers.
        """
        if self._watchers >= MAX_VIEWERS:
            raise NoCapacity(f"{MAX_VIEWERS} consoles are open already", REFRESH_S)
        self._watchers += 1
        try:
            while not self._is_closed:
                try:
                    yield await self.frame(scope, with_requests=with_requests, models=await models())
                except RoostError as error:
                    yield dumps({"problem": str(error)}).encode()
                await asyncio.sleep(max(PAUSE_S, self._refreshed_at + self._interval_s - time.monotonic()))
        finally:
            self._watchers -= 1
            if not self._watchers:
                self._diff_base = None  # do not report changes made while there was no viewer

    async def frame(self, scope: Scope, *, with_requests: bool, models: Visible = None) -> bytes:
        """Return the JSON that the web console displays now for the workers in `scope`. Raises RoostError."""
        async with self._lock:
            if time.monotonic() >= self._refreshed_at + self._interval_s:
                await self._refresh()
            if self._snapshot is None:
                raise NoCapacity("the cluster state is unavailable", REFRESH_S)
            snapshot, key = self._snapshot, (scope, with_requests, models)
            if key not in self._frames:
                if len(self._frames) >= MAX_VIEWERS:
                    raise NoCapacity(f"{MAX_VIEWERS} different worker ranges are already being watched", REFRESH_S)
                self._frames[key] = self._timed(lambda: self._render(snapshot, scope, models, with_requests=with_requests))
            return self._frames[key]

    async def explain(self, request_id: str) -> bytes:
        """Return the scheduler's logged routing decisions for one request as JSON. Raises RoostError."""
        records = (await run_in_loop(self._loop, self._source.explain(request_id)))()
        return dumps({"request_id": request_id, "decisions": [_record(record) for record in records]}).encode()

    def close(self) -> None:
        """End all viewers' streams."""
        self._is_closed = True

    async def _refresh(self) -> None:
        """Take a new cluster snapshot for the console. If that raises RoostError, there is no snapshot until the next refresh."""
        self._snapshot = None
        self._frames.clear()
        self._interval_s, self._worked_s = max(REFRESH_S, IDLE_FACTOR * self._worked_s), 0.0
        self._refreshed_at = time.monotonic()
        try:
            captured = await run_in_loop(self._loop, self._source.capture())
        except asyncio.CancelledError:  # this viewer has left, so the next one must refresh
            self._refreshed_at = -self._interval_s
            raise
        snapshot = self._snapshot = self._timed(captured)
        before, self._diff_base = self._diff_base, snapshot
        if before is not None:
            self._events.extend(self._timed(lambda: tuple(diff_snapshots(before, snapshot))))

    def _render(self, snapshot: ConsoleSnapshot, scope: Scope, models: Visible, *, with_requests: bool) -> bytes:
        if snapshot.traffic is not None and not with_requests:  # on a quiet gateway, these would describe another tenant's prompt
            snapshot = replace(snapshot, traffic=snapshot.traffic._replace(prompt_tokens=0, cached_tokens=0))
        view = build_frame(snapshot, scope, lambda: time.sleep(PAUSE_S), models)
        view.update(self._constants)
        view["happened"] = [
            (at, text, is_bad) for at, text, is_bad, model in self._events if models is None or not model or model in models
        ]
        view["told"] = tuple(snapshot.recent_requests) if with_requests else 0
        return dumps(view, separators=(",", ":")).encode()

    def _timed[T](self, work: Callable[[], T]) -> T:
        began = time.thread_time()
        try:
            return work()
        finally:
            self._worked_s += time.thread_time() - began


def start_in_loop[T](loop: asyncio.AbstractEventLoop, coroutine: Coroutine[object, object, T]) -> Future[T]:
    """Start a coroutine in the event loop from another thread. Raises ServerStopping if the loop is closed."""
    try:
        return asyncio.run_coroutine_threadsafe(coroutine, loop)
    except RuntimeError as error:
        coroutine.close()
        raise ServerStopping("this process") from error


async def result_of[T](future: Future[T]) -> T:
    """Wait for a coroutine that `start_in_loop` has started. Raises ServerStopping if its own event loop has cancelled it."""
    try:
        return await asyncio.wrap_future(future)
    except asyncio.CancelledError:
        if (task := asyncio.current_task()) is not None and task.cancelling():
            raise
        raise ServerStopping("this process") from None


async def run_in_loop[T](loop: asyncio.AbstractEventLoop, coroutine: Coroutine[object, object, T]) -> T:
    """Run a coroutine in the service's event loop, and return its result. Raises RoostError, also on a timeout."""
    try:
        async with asyncio.timeout(SOURCE_TIMEOUT_S):
            return await result_of(start_in_loop(loop, coroutine))
    except (TimeoutError, ServerStopping) as error:
        raise NoCapacity(f"the scheduler did not respond within {SOURCE_TIMEOUT_S:g} s", REFRESH_S) from error


def _record(record: scheduler_pb2.DecisionRecord) -> Json:
    """Convert a logged routing decision to JSON, without the hashes of the prompt and its session."""
    fields = MessageToDict(record, preserving_proto_field_name=True, always_print_fields_with_no_presence=True)
    for name in ("prefix_blocks", "prefix_bytes", "session", "last_worker"):
        fields["request"].pop(name, None)
    return fields
