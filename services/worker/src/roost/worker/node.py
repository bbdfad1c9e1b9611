"""Embed a worker in a Python program, with a synchronous API.

```python
with WorkerNode("worker-1", "127.0.0.1", 8001, "127.0.0.1", 9000) as node:
    node.load_model("gemma-3-270m")
    print(node.request_schedule("request-1", "gemma-3-270m").worker_id)
```
"""

import asyncio
import concurrent.futures
import enum
import logging
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from types import TracebackType
from typing import Self

import grpc
import structlog

from roost.cluster.decision import PlacementRequest
from roost.cluster.errors import RoostError, WorkerUnreachable
from roost.cluster.values import copy_as
from roost.infra.codec.decisions import request_to_wire
from roost.infra.errors import from_rpc_error
from roost.infra.process.startup import CannotStart
from roost.infra.rpc.channels import open_channel
from roost.infra.settings import parse_settings
from roost.v1 import scheduler_pb2, scheduler_pb2_grpc
from roost.worker.app import RunningWorker, worker
from roost.worker.execution.runtime import LoadResult
from roost.worker.settings import WorkerSettings

START_TIMEOUT_S = 30.0  # startup opens 2 ports and probes the GPU, which can take seconds on a busy machine
STOP_MARGIN_S = 15.0  # added to the drain timeout, for the final report and for closing models
LOAD_MARGIN_S = 5.0  # added to the load timeout, so that the load's own error arrives first
SCHEDULE_TIMEOUT_S = 5.0  # a decision takes microseconds; the rest allows for a restarting coordinator


class Action(enum.StrEnum):
    """How the selected worker will serve a request.

    - SERVE: use the model that is already loaded.
    - COLD_START: load the model first.
    - MIGRATE: move other requests away to free memory, then load the model.

    Each member equals its name as a string.
    """

    SERVE = "SERVE"
    COLD_START = "COLD_START"
    MIGRATE = "MIGRATE"


@dataclass(frozen=True, slots=True)
class ScheduleResult:
    """The scheduler's decision for one request, with the fields of ScheduleResponse. Times are in seconds."""

    request_id: str
    worker_id: str
    action: Action
    estimated_wait_time: float
    reason: str
    worker_address: str
    view_age_s: float
    decision_id: str
    policy: str


class NodeCannotStart(RoostError, CannotStart):
    """A setting, file or port prevents the worker from starting. The one-line message names the cause and the fix."""

    reason = "CANNOT_START"


class WorkerNode:
    """A worker that runs its event loop in a background thread. Methods block and may be called from any other thread.

    A stopped node can be started again. Concurrent calls to `start` and `stop` are serialised.
    """

    def __init__(
        self,
        node_id: str,
        host: str = "127.0.0.1",
        port: int = 0,
        coordinator_host: str = "127.0.0.1",
        coordinator_port: int = 9000,
        **settings: object,
    ) -> None:
        """Configure the node. `settings` are WorkerSettings fields, such as memory="2GiB" or slots=8. Raises NodeCannotStart if invalid."""
        given = {"node_id": node_id, "host": host, "port": port, "coordinator_host": coordinator_host, "coordinator_port": coordinator_port}
        try:
            self.settings = parse_settings(WorkerSettings, {"metrics_port": 0, **given, **settings})
        except CannotStart as error:
            raise NodeCannotStart(str(error)) from error
        self.node_id = self.settings.name
        self._worker_thread: _WorkerThread | None = None
        self._lifecycle_lock = threading.RLock()  # reentrant: a signal handler may call stop() during start()

    @property
    def port(self) -> int:
        """The bound gRPC port. Raises WorkerUnreachable if the worker is not started."""
        return self._require_started().running.port

    @property
    def address(self) -> str:
        """The HOST:PORT that clients connect to. Raises WorkerUnreachable if the worker is not started."""
        return self._require_started().running.address

    def start(self) -> Self:
        """Start the worker and wait until it listens. The coordinator need not be up. Idempotent. Raises NodeCannotStart."""
        with self._lifecycle_lock:
            if self._worker_thread is None:
                _quiet_unless_configured()
                self._worker_thread = _WorkerThread.begin(self.settings)
        return self

    def stop(self) -> None:
        """Drain accepted requests, send a final report and free all resources. Idempotent."""
        with self._lifecycle_lock:
            worker_thread, self._worker_thread = self._worker_thread, None
            if worker_thread is not None:
                worker_thread.end(self.settings.finish_timeout_s + STOP_MARGIN_S)

    def load_model(self, name: str, *, pin: bool = False) -> LoadResult:
        """Load a model and wait until it is ready. Raises UnknownModel, ModelTooLarge, NoCapacity, ModelLoadFailed."""
        worker_thread = self._require_started()
        runtime = worker_thread.running.runtime
        fetches, timeout_s = runtime.core.tiers.fetches, self.settings.load_timeout_s + LOAD_MARGIN_S
        return worker_thread.call(
            runtime.load(name, is_pinned=pin),
            timeout_s,
            lambda: runtime.core.catalogue.resolve_alias(name) in fetches or runtime.host.is_changing,
        )

    def unload_model(self, name: str) -> bool:
        """Unload a model and wait until its memory is free. Return False if it was not resident. Raises UnknownModel, ModelInUse."""
        worker_thread = self._require_started()
        runtime = worker_thread.running.runtime
        return worker_thread.call(runtime.unload(name), self.settings.load_timeout_s + LOAD_MARGIN_S, lambda: runtime.host.is_changing)

    def request_schedule(
        self, request_id: str, model_required: str, priority: int = 0, *, timeout_s: float = SCHEDULE_TIMEOUT_S
    ) -> ScheduleResult:
        """Get a worker for a request from the coordinator. Raises InvalidField, UnknownModel, NoWorkers, RemoteError, WorkerUnreachable."""
        request = PlacementRequest(request_id=request_id, model=model_required, priority=priority)
        return self._require_started().call(self._schedule(request, timeout_s), timeout_s + LOAD_MARGIN_S)

    async def _schedule(self, request: PlacementRequest, timeout_s: float) -> ScheduleResult:
        async with open_channel(self.settings.coordinator, tls=self.settings.coordinator_tls) as channel:
            try:
                response = await scheduler_pb2_grpc.SchedulerStub(channel).Schedule(request_to_wire(request), timeout=timeout_s)
            except grpc.aio.AioRpcError as error:
                raise from_rpc_error(error) from None
        return copy_as(ScheduleResult, response, action=Action[scheduler_pb2.Action.Name(response.action).removeprefix("ACTION_")])

    def _require_started(self) -> _WorkerThread:
        if self._worker_thread is None:
            raise WorkerUnreachable(self.node_id, "it is not started; call start() first")
        return self._worker_thread

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None) -> None:
        self.stop()

    def __repr__(self) -> str:
        return f"<WorkerNode {self.node_id} {'stopped' if self._worker_thread is None else self._worker_thread.running.address}>"


class _WorkerThread:
    """The background thread and event loop of one started worker."""

    def __init__(self, settings: WorkerSettings) -> None:
        self._settings = settings
        self._started: concurrent.futures.Future[RunningWorker] = concurrent.futures.Future()
        self._loop = asyncio.new_event_loop()
        self._stop = asyncio.Event()
        # A daemon thread, so that a program that forgets to stop its worker can still exit.
        self._thread = threading.Thread(target=self._run, name=f"worker {settings.name}", daemon=True)

    @classmethod
    def begin(cls, settings: WorkerSettings) -> _WorkerThread:
        """Start the thread and wait until the worker listens. Re-raises startup errors."""
        worker_thread = cls(settings)
        worker_thread._thread.start()
        try:
            worker_thread._started.result(START_TIMEOUT_S)
        except CannotStart as error:
            raise NodeCannotStart(str(error)) from error
        except TimeoutError:
            worker_thread.end(0.0)
            raise NodeCannotStart(f"the worker did not listen within {START_TIMEOUT_S:g} s") from None
        return worker_thread

    @property
    def running(self) -> RunningWorker:
        return self._started.result(0)

    def call[T](self, work: Coroutine[None, None, T], timeout_s: float, is_paused: Callable[[], bool] = lambda: False) -> T:
        """Run the coroutine `work` on the worker's event loop, and block until it returns its result.

        Raises WorkerUnreachable after `timeout_s` or if the worker has exited. The callback `is_paused` is polled during the wait, and
        resets the timeout whenever it returns True.
        """
        name = self._settings.name
        if not self._thread.is_alive():
            work.close()
            raise WorkerUnreachable(name, "it has exited; see its log")
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        try:
            deadline = time.monotonic() + timeout_s
            while not concurrent.futures.wait([future], min(1.0, timeout_s)).done and time.monotonic() < deadline and not future.done():
                if is_paused():
                    deadline = time.monotonic() + timeout_s
            return future.result(0)
        except TimeoutError:
            future.cancel()
            raise WorkerUnreachable(name, f"no response within {timeout_s:g} s") from None
        except concurrent.futures.CancelledError:
            raise WorkerUnreachable(name, "it was stopped during the call") from None

    def end(self, timeout_s: float) -> None:
        """Signal the worker to stop, and wait up to `timeout_s` for its thread."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join(timeout_s)

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            try:
                runner.run(self._main())
            except BaseException as error:
                if self._started.done():
                    raise  # threading.excepthook reports it
                self._started.set_exception(error)

    async def _main(self) -> None:
        async with worker(self._settings) as running:
            self._started.set_result(running)
            await self._stop.wait()


def _quiet_unless_configured() -> None:
    """Log only warnings, to stderr, unless structlog is configured. Its default would write every event to the host program's stdout."""
    if not structlog.is_configured():
        structlog.configure(
            wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING), logger_factory=structlog.PrintLoggerFactory(sys.stderr)
        )
