"""Test helpers: a running coordinator, and a fake worker that uses `Connect` as a real one does.

Waits use the coordinator's own streams instead of sleeping, and every wait has a deadline.
"""

import contextlib
import itertools
from collections.abc import AsyncIterator, Callable, Iterable

import grpc
from google.protobuf import json_format
from google.rpc import error_details_pb2
from grpc import aio
from grpc_status import rpc_status
from hang_timeout import HANG_TIMEOUT_S

from roost.coordinator.app import RunningCoordinator, coordinator
from roost.coordinator.settings import CoordinatorSettings
from roost.v1 import coordinator_pb2, coordinator_pb2_grpc, messages_pb2, scheduler_pb2, scheduler_pb2_grpc

State = scheduler_pb2.GetClusterStateResponse
ConnectCall = aio.StreamStreamCall[coordinator_pb2.ConnectRequest, coordinator_pb2.ConnectResponse]


def catalogue(*names: str, **sizes: int) -> messages_pb2.Catalogue:
    """Build simulated models: `names` of 100 bytes each, and `sizes` as given."""
    by_name = {**dict.fromkeys(names, 100), **sizes}
    return messages_pb2.Catalogue(
        models=[messages_pb2.CatalogueModel(name=name, engine="simulated", size_bytes=size) for name, size in sorted(by_name.items())]
    )


def report(
    node_id: str,
    *,
    ready: Iterable[str] = (),
    in_flight: int = 0,
    loading: Iterable[str] = (),
    pinned: Iterable[str] = (),
    **fields: object,
) -> messages_pb2.WorkerLoadReport:
    """Build a full report of a worker with 1,000 bytes of memory and `in_flight` requests per ready model. `fields` are proto fields."""
    models = [
        messages_pb2.ModelStatus(name=name, phase=messages_pb2.MODEL_PHASE_READY, size_bytes=100, in_flight=in_flight) for name in ready
    ]
    models += [messages_pb2.ModelStatus(name=name, phase=messages_pb2.MODEL_PHASE_READY, size_bytes=100, pinned=True) for name in pinned]
    models += [messages_pb2.ModelStatus(name=name, phase=messages_pb2.MODEL_PHASE_LOADING, size_bytes=100) for name in loading]
    defaults: dict[str, object] = {"address": f"127.0.0.1:{8000 + len(node_id)}", "slots": 4, "memory_capacity_bytes": 1000}
    return messages_pb2.WorkerLoadReport(node_id=node_id, loaded_models=list(ready), models=models, **{**defaults, **fields})  # type: ignore[arg-type]


class FakeWorker:
    """One epoch of a connected worker, which reports what the test specifies."""

    def __init__(self, call: ConnectCall, node_id: str, epoch: int) -> None:
        self.call = call
        self.node_id = node_id
        self.epoch = epoch
        self.welcome = coordinator_pb2.Welcome()
        self._sequence = itertools.count(1)

    async def report(self, sidecar: str = "", /, **fields: object) -> None:
        numbered = {"epoch": self.epoch, "sequence": next(self._sequence), **fields}
        await self.call.write(coordinator_pb2.ConnectRequest(report=report(self.node_id, **numbered), sidecar_address=sidecar))  # type: ignore[arg-type]

    async def read(self) -> coordinator_pb2.ConnectResponse:
        answer = await self.call.read()
        assert isinstance(answer, coordinator_pb2.ConnectResponse), f"the stream ended: {await ended_with(self.call)}"
        return answer

    async def command(self) -> coordinator_pb2.Command:
        """Receive the next command."""
        return (await self.read()).command

    async def answer(self, command: coordinator_pb2.Command, **fields: object) -> None:
        result = coordinator_pb2.CommandResult(command_id=command.command_id, **fields)  # type: ignore[arg-type]
        await self.call.write(coordinator_pb2.ConnectRequest(result=result))

    async def complete_command(self) -> coordinator_pb2.Command:
        """Execute the next command, and report the model that it loaded."""
        command = await self.command()
        if command.HasField("load_model"):
            await self.report(ready=[command.load_model.model])
        await self.answer(command, elapsed_s=0.25)
        return command

    def break_stream(self) -> None:
        """The stream breaks, as when the process is killed."""
        self.call.cancel()


class Cluster:
    """A coordinator on port 0 and stubs to it."""

    def __init__(self, running: RunningCoordinator, channel: aio.Channel, stack: contextlib.AsyncExitStack) -> None:
        self.running = running
        self._stack = stack
        self.channel = channel
        self.scheduler = scheduler_pb2_grpc.SchedulerStub(channel)
        self.coordinator = coordinator_pb2_grpc.CoordinatorStub(channel)

    async def stop(self) -> None:
        """Stops the coordinator, as SIGTERM does, while its peers are still there."""
        await self._stack.aclose()

    @contextlib.asynccontextmanager
    async def worker(
        self, node_id: str, *, epoch: int = 1, models: Iterable[str] = ("sim-a", "sim-b"), **fields: object
    ) -> AsyncIterator[FakeWorker]:
        """Connect a worker with the catalogue `models`, and wait for its first report."""
        worker = FakeWorker(self.coordinator.Connect(timeout=60), node_id, epoch)
        await worker.report(catalogue=catalogue(*models), **fields)
        worker.welcome = (await worker.read()).welcome
        try:
            yield worker
        finally:
            worker.break_stream()

    async def schedule(self, model: str = "sim-a", **fields: object) -> scheduler_pb2.ScheduleResponse:
        request = scheduler_pb2.ScheduleRequest(model_required=model, **fields)  # type: ignore[arg-type]
        return await self.scheduler.Schedule(request, timeout=HANG_TIMEOUT_S)

    async def state(self) -> State:
        return await self.scheduler.GetClusterState(scheduler_pb2.GetClusterStateRequest(), timeout=HANG_TIMEOUT_S)

    async def await_state(self, holds: Callable[[State], bool]) -> State:
        """Wait for the first state that satisfies `holds`."""
        last = State()
        call = self.scheduler.WatchClusterState(scheduler_pb2.WatchClusterStateRequest(interval_s=0.05), timeout=HANG_TIMEOUT_S)
        try:
            async for answer in call:
                last = answer.state
                if holds(last):
                    return last
        except aio.AioRpcError as error:
            raise AssertionError(f"the state did not come to hold ({error.code()}); last was:\n{last}") from error
        finally:
            call.cancel()
        raise AssertionError(f"the watch ended; last was:\n{last}")

    async def await_liveness(self, node_id: str, wanted: str) -> State:
        return await self.await_state(lambda state: liveness(state, node_id) == wanted)


@contextlib.asynccontextmanager
async def running_cluster(**settings: object) -> AsyncIterator[Cluster]:
    """Run a coordinator in this process on its own ports. By default, silent workers stay live."""
    chosen = CoordinatorSettings(**{"host": "127.0.0.1", "port": 0, "metrics_port": 0, "dead_after_s": 600.0, **settings})  # type: ignore[arg-type]
    async with contextlib.AsyncExitStack() as stack:
        running = await stack.enter_async_context(coordinator(chosen))
        async with aio.insecure_channel(f"127.0.0.1:{running.port}") as channel:
            yield Cluster(running, channel, stack)


def liveness(state: State, node_id: str) -> str:
    """`LIVE`, `SUSPECT`, `DEAD`, or `absent`."""
    for worker in state.workers:
        if worker.report.node_id == node_id:
            return scheduler_pb2.Liveness.Name(worker.liveness).removeprefix("LIVENESS_")
    return "absent"


class Rejection:
    """A rejection as a client sees it: status code, ErrorInfo, and the other details by type."""

    def __init__(self, error: aio.AioRpcError) -> None:
        self.code = error.code()
        self.message = error.details() or ""
        self.reason = ""
        self.field = ""
        self.retry_after_s = 0.0
        status = rpc_status.from_call(error)  # type: ignore[arg-type]  # an AioRpcError has what it reads
        for detail in status.details if status is not None else ():
            self._read(detail)

    def _read(self, detail: object) -> None:
        info, bad, retry = error_details_pb2.ErrorInfo(), error_details_pb2.BadRequest(), error_details_pb2.RetryInfo()
        if detail.Unpack(info):  # type: ignore[attr-defined]  # google.protobuf.Any
            self.reason = info.reason
        elif detail.Unpack(bad):  # type: ignore[attr-defined]
            self.field = bad.field_violations[0].field
        elif detail.Unpack(retry):  # type: ignore[attr-defined]
            self.retry_after_s = float(json_format.MessageToDict(retry)["retryDelay"].removesuffix("s"))

    def __repr__(self) -> str:
        return f"<Refused {self.code.name} {self.reason} {self.field!r} {self.message!r}>"


@contextlib.asynccontextmanager
async def refusal() -> AsyncIterator[list[Rejection]]:
    """Assert that the block is rejected, and put the rejection in the yielded list."""
    caught: list[Rejection] = []
    try:
        yield caught
    except aio.AioRpcError as error:
        caught.append(Rejection(error))
    assert caught, "nothing was refused"


async def ended_with(call: ConnectCall) -> tuple[grpc.StatusCode, str]:
    """How the stream ended."""
    return await call.code(), await call.details() or ""
