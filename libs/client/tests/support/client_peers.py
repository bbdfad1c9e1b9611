"""Stand-ins for a coordinator and workers: real grpc.aio servers on port 0 whose behaviour the test scripts."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Never, Protocol

import grpc

from roost.cluster.errors import NoWorkers, RoostError, UnknownModel
from roost.cluster.model_spec import ModelSpec
from roost.infra.errors import status_of, to_refusal, to_rpc_status, to_trailers
from roost.infra.rpc.server_tls import server_credentials
from roost.infra.tls import TlsFiles
from roost.v1 import coordinator_pb2, messages_pb2, scheduler_pb2, worker_pb2
from roost.v1.coordinator_pb2_grpc import CoordinatorServicer, add_CoordinatorServicer_to_server
from roost.v1.scheduler_pb2_grpc import SchedulerServicer, add_SchedulerServicer_to_server
from roost.v1.worker_pb2_grpc import WorkerServicer, add_WorkerServicer_to_server
from roost.worker.engines.in_process.request import EngineCall, read_call
from roost.worker.engines.in_process.response import ChoiceWriter
from roost.worker.engines.interface import Finished, FinishReason, GeneratedToken
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.rpc.codec import FINISH_REASONS, forward_request_from_wire, generation_event_to_wire

Context = grpc.aio.ServicerContext[object, object]
Operation = (
    coordinator_pb2.LoadModelRequest
    | coordinator_pb2.UnloadModelRequest
    | coordinator_pb2.UnpinModelRequest
    | coordinator_pb2.DrainWorkerRequest
    | coordinator_pb2.PlanRequest
)


@dataclass(frozen=True)
class Outcome:
    """The exit code and output of one CLI run."""

    code: int
    out: str
    err: str


async def reject(context: Context, error: RoostError) -> Never:
    status = to_rpc_status(error)
    await context.abort(status_of(error), status.message, to_trailers(status))


async def drop_connection(context: Context) -> Never:
    """Abort the call like a broken connection: with a status that has no Roost error details."""
    await context.abort(grpc.StatusCode.UNAVAILABLE, "Socket closed")


class UnimplementedRpcs:
    """Rejects the calls that a stand-in does not implement, so that an unexpected call fails visibly."""

    async def unimplemented_unary(self, request: object, context: Context) -> Never:
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, "the stand-in does not implement this RPC")

    async def unimplemented_stream(self, request_iterator: object, context: Context) -> AsyncIterator[Never]:
        yield await context.abort(grpc.StatusCode.UNIMPLEMENTED, "the stand-in does not implement this RPC")


_SPEC = ModelSpec("stand-in", "simulated", "published", 10**9, context_tokens=1_000_000, max_tokens=100_000)
_REASONS = {wire: reason for reason, wire in FINISH_REASONS.items()}


def token(text: str = "", **delta: object) -> GeneratedToken:
    """Return a token for a script's `events`. `delta` has its reasoning, tool calls or logprobs."""
    return GeneratedToken(-1, text, json.dumps(delta) if delta else "")


@dataclass
class WorkerScript:
    """What a worker does with one request."""

    tokens: Sequence[str] = ("Hello", ",", " world")
    rejection: RoostError | None = None
    breaks_at_once: bool = False
    never_responds: bool = False
    breaks_after: int | None = None
    hangs_after: int | None = None
    ends_without_completion: bool = False
    cannot_resume: bool = False
    events: tuple[worker_pb2.ForwardResponse | GeneratedToken, ...] = ()  # sent before `tokens`; a completion ends the response
    fingerprint: str = ""


@dataclass
class StandInWorker(UnimplementedRpcs, WorkerServicer):
    name: str
    scripts: list[WorkerScript] = field(default_factory=lambda: [WorkerScript()])
    requests: list[worker_pb2.RequestEnvelope] = field(default_factory=list)
    calls: list[EngineCall] = field(default_factory=list)
    called: asyncio.Event = field(default_factory=asyncio.Event)
    cancelled: asyncio.Event = field(default_factory=asyncio.Event)
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    address: str = ""
    fingerprints: Mapping[str, str] = field(default_factory=dict)

    async def Forward(self, call: worker_pb2.ForwardRequest, context: Context) -> AsyncIterator[worker_pb2.ForwardResponse]:
        """Follow the script, with the worker's own translation for an engine without an HTTP server."""
        request = call.envelope
        try:
            body = UpstreamBody(forward_request_from_wire(call).http, request.model, _SPEC)
            self.calls.append(read_call(body))
        except RoostError as error:
            await reject(context, error)
        includes_usage = self.calls[-1].includes_usage
        script = self.scripts[min(len(self.requests), len(self.scripts) - 1)]
        self.requests.append(request)
        context.add_done_callback(lambda _: self.ended.set())
        self.called.set()
        if script.breaks_at_once:
            await drop_connection(context)
        if script.never_responds:
            await self._hang()
        if script.rejection is not None:
            await reject(context, script.rejection)
        if script.hangs_after is not None:  # a cancel may arrive while the last token is written, before the hang begins
            context.add_done_callback(lambda _: self.cancelled.set())
        resumed_from = request.generated.tokens if call.continuable and not script.cannot_resume else 0
        yield worker_pb2.ForwardResponse(
            accepted=worker_pb2.GenerationAccepted(
                request_id=request.request_id,
                worker_id=self.name,
                cache_result=messages_pb2.CACHE_RESULT_HIT,
                queue_position=2,
                fingerprint=script.fingerprint,
            )
        )
        if request.generated.tokens:
            started = worker_pb2.GenerationStarted(fingerprint=script.fingerprint, exactness=worker_pb2.EXACTNESS_EXACT)
            yield worker_pb2.ForwardResponse(started=started)
        writer = ChoiceWriter(body, request.request_id, resumed_from, includes_usage=includes_usage)
        last = () if script.ends_without_completion else (worker_pb2.ForwardResponse(completion=completion(len(script.tokens), request)),)
        index = resumed_from
        for step in (*script.events, *(GeneratedToken(-1, text) for text in script.tokens[resumed_from:]), *last):
            if isinstance(step, GeneratedToken):
                if index == script.breaks_after:
                    await drop_connection(context)
                if index == script.hangs_after:
                    await self._hang()
                index += 1
                if (chunk := writer.add(step)) is not None:
                    yield generation_event_to_wire(chunk)
            elif step.HasField("completion"):
                usage, reason = step.completion.usage, _REASONS.get(step.completion.finish_reason, FinishReason.STOP)
                for chunk in writer.end(Finished(reason, usage.prompt_tokens, usage.completion_tokens)):
                    yield generation_event_to_wire(chunk)
                yield step
                return
            else:
                yield step

    async def _hang(self) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            self.cancelled.set()

    async def GetState(self, request: worker_pb2.GetStateRequest, context: Context) -> worker_pb2.GetStateResponse:
        return worker_pb2.GetStateResponse(fingerprints=self.fingerprints)

    LoadModel = UnloadModel = ExpireModel = ListModels = Drain = UnimplementedRpcs.unimplemented_unary

    async def GetLogs(self, request: worker_pb2.GetLogsRequest, context: Context) -> AsyncIterator[Never]:
        yield await self.unimplemented_unary(request, context)

    async def ExportState(self, request: worker_pb2.ExportStateRequest, context: Context) -> AsyncIterator[Never]:
        yield await self.unimplemented_unary(request, context)


def completion(tokens: int, request: worker_pb2.RequestEnvelope) -> worker_pb2.Completion:
    return worker_pb2.Completion(
        finish_reason=worker_pb2.FINISH_REASON_LENGTH,
        usage=worker_pb2.Usage(prompt_tokens=4, completion_tokens=tokens),
        timings=worker_pb2.Timings(queued_s=0.25, load_s=0.5, prefill_s=0.125, decode_s=1.0),
        cache_result=messages_pb2.CACHE_RESULT_HIT,
        resumes=request.generated.resumes + 1 if request.HasField("generated") else 0,
        exactness=worker_pb2.EXACTNESS_EXACT,
    )


@dataclass
class StandInScheduler(UnimplementedRpcs, SchedulerServicer, CoordinatorServicer):
    """Sends every request to the first worker that is not excluded."""

    workers: dict[str, str] = field(default_factory=dict)
    rejections: list[RoostError] = field(default_factory=list)
    requests: list[scheduler_pb2.ScheduleRequest] = field(default_factory=list)
    operations: list[Operation] = field(default_factory=list)
    hangs: bool = False
    watch_pause: asyncio.Event = field(default_factory=asyncio.Event)
    address: str = ""
    http_addresses: dict[str, str] = field(default_factory=dict)
    waits: int = 0
    keeps_queued: bool = False  # no final response follows the queue positions
    sidecars: tuple[str, ...] = ()
    chosen_model: str = ""  # of a group
    withdrawn: list[int] = field(default_factory=list)

    async def Schedule(self, request: scheduler_pb2.ScheduleRequest, context: Context) -> scheduler_pb2.ScheduleResponse:
        response = await self._decide(request)
        return await reject(context, response) if isinstance(response, RoostError) else response

    async def ScheduleStream(
        self, request_iterator: AsyncIterator[scheduler_pb2.ScheduleStreamRequest], context: Context
    ) -> AsyncIterator[scheduler_pb2.ScheduleStreamResponse]:
        if self.sidecars:
            yield scheduler_pb2.ScheduleStreamResponse(sidecars=scheduler_pb2.Sidecars(addresses=self.sidecars))
        async for message in request_iterator:
            if message.withdrawn:
                self.withdrawn.append(message.number)
                continue
            for _ in range(self.waits):
                yield scheduler_pb2.ScheduleStreamResponse(number=message.number, waiting=scheduler_pb2.Waiting(ahead=2, eta_s=1.5))
            if self.keeps_queued:
                continue
            response = await self._decide(message.request)
            wire = scheduler_pb2.ScheduleStreamResponse(request_id=message.request.request_id, number=message.number)
            if isinstance(response, RoostError):
                wire.refusal.CopyFrom(to_refusal(response))
            else:
                wire.response.CopyFrom(response)
            yield wire

    async def _decide(self, request: scheduler_pb2.ScheduleRequest) -> scheduler_pb2.ScheduleResponse | RoostError:
        self.requests.append(request)
        if self.hangs:
            await asyncio.Event().wait()
        if self.rejections:
            return self.rejections.pop(0)
        if request.model_required == "lama-7b":
            return UnknownModel("lama-7b", ["llama-7b"])
        for name, address in self.workers.items():
            if name not in request.excluded_workers:
                return scheduler_pb2.ScheduleResponse(
                    worker_id=name,
                    action=scheduler_pb2.ACTION_SERVE,
                    reason=f"{name} has {request.model_required} ready",
                    worker_address=address,
                    decision_id="" if request.dry_run else f"decision-{len(self.requests)}",
                    dry_run=request.dry_run,
                    plane=scheduler_pb2.PLANE_CENTRAL,
                    request_id=request.request_id,
                    policy="weighted-score",
                    model=self.chosen_model,
                )
        return NoWorkers("every worker is excluded", 0.05)

    async def ExplainDecision(
        self, request: scheduler_pb2.ExplainDecisionRequest, context: Context
    ) -> scheduler_pb2.ExplainDecisionResponse:
        matching = [each for each in self.requests if request.request_id in {"", each.request_id}]
        return scheduler_pb2.ExplainDecisionResponse(records=[scheduler_pb2.DecisionRecord(request=each) for each in matching])

    async def GetClusterState(
        self, request: scheduler_pb2.GetClusterStateRequest, context: Context
    ) -> scheduler_pb2.GetClusterStateResponse:
        if self.hangs:
            await asyncio.Event().wait()
        return self.state()

    async def WatchClusterState(
        self, request: scheduler_pb2.WatchClusterStateRequest, context: Context
    ) -> AsyncIterator[scheduler_pb2.WatchClusterStateResponse]:
        yield scheduler_pb2.WatchClusterStateResponse(state=self.state())
        yield scheduler_pb2.WatchClusterStateResponse(state=self.state())
        await self.watch_pause.wait()

    def state(self) -> scheduler_pb2.GetClusterStateResponse:
        return scheduler_pb2.GetClusterStateResponse(
            cache_hit_rate=0.75,
            total_requests=2**40,
            active_workers=1,
            average_gpu_utilization=0.5,
            workers=[
                scheduler_pb2.WorkerView(
                    report=messages_pb2.WorkerLoadReport(
                        node_id="worker-1", loaded_models=["llama-7b"], address="127.0.0.1:8001", slots=4, epoch=7, sequence=1
                    ),
                    liveness=scheduler_pb2.LIVENESS_SUSPECT,
                    age_s=1.5,
                ),
                *(
                    scheduler_pb2.WorkerView(
                        report=messages_pb2.WorkerLoadReport(node_id=name, http_address=address), liveness=scheduler_pb2.LIVENESS_LIVE
                    )
                    for name, address in self.http_addresses.items()
                ),
            ],
            models=[
                scheduler_pb2.ModelView(
                    model=messages_pb2.CatalogueModel(name="llama-7b", engine="simulated", size_bytes=13_480_000_000, simulated=True),
                    ready_on=["worker-1"],
                ),
                scheduler_pb2.ModelView(
                    model=messages_pb2.CatalogueModel(name="tiny", engine="llamacpp", size_bytes=500_000, aliases=["small"])
                ),
            ],
            policy="weighted-score",
            plane=scheduler_pb2.PLANE_CENTRAL,
        )

    async def LoadModel(self, request: coordinator_pb2.LoadModelRequest, context: Context) -> coordinator_pb2.LoadModelResponse:
        self.operations.append(request)
        return coordinator_pb2.LoadModelResponse(outcomes=[coordinator_pb2.WorkerOutcome(worker_id="worker-1", elapsed_s=1.5)])

    async def UnloadModel(self, request: coordinator_pb2.UnloadModelRequest, context: Context) -> coordinator_pb2.UnloadModelResponse:
        self.operations.append(request)
        return coordinator_pb2.UnloadModelResponse()

    async def UnpinModel(self, request: coordinator_pb2.UnpinModelRequest, context: Context) -> coordinator_pb2.UnpinModelResponse:
        self.operations.append(request)
        return coordinator_pb2.UnpinModelResponse(outcomes=[coordinator_pb2.WorkerOutcome(worker_id="worker-1", unchanged=True)])

    async def DrainWorker(self, request: coordinator_pb2.DrainWorkerRequest, context: Context) -> coordinator_pb2.DrainWorkerResponse:
        self.operations.append(request)
        return coordinator_pb2.DrainWorkerResponse(unfinished=3)

    async def Plan(self, request: coordinator_pb2.PlanRequest, context: Context) -> coordinator_pb2.PlanResponse:
        self.operations.append(request)
        outcome = coordinator_pb2.WorkerOutcome(worker_id="worker-1", elapsed_s=1.5) if request.carry_out else None
        step = coordinator_pb2.PlannedStep(
            plan="drain", worker_id="worker-1", model="llama-7b", action=coordinator_pb2.PLANNED_ACTION_MOVE, reason="why", outcome=outcome
        )
        return coordinator_pb2.PlanResponse(steps=[step])

    async def Forecast(self, request: coordinator_pb2.ForecastRequest, context: Context) -> coordinator_pb2.ForecastResponse:
        del request, context
        return coordinator_pb2.ForecastResponse(
            models=[
                coordinator_pb2.ModelForecast(model="llama-7b", rate=0.5, copies_wanted=2, copies_held=1),
                coordinator_pb2.ModelForecast(model="phi-2", idle_s=60.0, held_for_s=0.0, loads_in_s=240.0, prewarmed_used=3),
            ]
        )

    Connect = UnimplementedRpcs.unimplemented_stream
    ReportLoad = UnimplementedRpcs.unimplemented_unary


@dataclass
class StandInCluster:
    """A scheduler and the workers it knows, each on a port of its own."""

    stack: AsyncExitStack
    scheduler: StandInScheduler = field(default_factory=StandInScheduler)
    servers: dict[str, grpc.aio.Server] = field(default_factory=dict)
    tls: TlsFiles | None = None
    dial: Callable[[str], grpc.aio.Channel] | None = None  # the clients' channel factory; None: their default

    async def serve(self, name: str, add: Callable[[grpc.aio.Server], None], here: str = "127.0.0.1:0") -> str:
        server = grpc.aio.server(options=[("grpc.so_reuseport", 0)])
        add(server)
        port = server.add_insecure_port(here) if self.tls is None else server.add_secure_port(here, server_credentials(self.tls))
        await server.start()
        self.stack.push_async_callback(server.stop, None)
        self.servers[name] = server
        return f"127.0.0.1:{port}"

    async def add_worker(self, name: str, *scripts: WorkerScript) -> StandInWorker:
        worker = StandInWorker(name, list(scripts) or [WorkerScript()])
        worker.address = await self.serve(name, lambda server: add_WorkerServicer_to_server(worker, server))
        self.scheduler.workers[name] = worker.address
        return worker

    async def add_scheduler(self, name: str = "scheduler", here: str = "127.0.0.1:0") -> str:
        def add(server: grpc.aio.Server) -> None:
            add_SchedulerServicer_to_server(self.scheduler, server)
            add_CoordinatorServicer_to_server(self.scheduler, server)

        return await self.serve(name, add, here)


NO_ENV: Mapping[str, str] = MappingProxyType({})


class Roost(Protocol):
    """Runs the real CLI to completion in its own process."""

    async def __call__(self, *arguments: str, stdin: bytes = b"", env: Mapping[str, str] = NO_ENV) -> Outcome: ...
