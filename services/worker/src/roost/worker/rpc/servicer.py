"""gRPC handlers of roost.v1.Worker."""

import asyncio
import gzip
from collections.abc import AsyncIterable, Callable, Iterable
from contextlib import AbstractContextManager, aclosing, nullcontext
from typing import Final

import grpc
from prometheus_client import CollectorRegistry, generate_latest

from roost.cluster.errors import InvalidField
from roost.cluster.names import check_model_name
from roost.infra.auth.callers import caller_name
from roost.infra.codec.catalogue import catalogue_model_to_wire
from roost.infra.codec.workers import CACHE_RESULTS, model_to_wire, state_to_wire
from roost.infra.process.request_memory import RequestMemory
from roost.infra.telemetry.tracing import Spans
from roost.scheduler_driver.admin.codec import grace_from_wire
from roost.v1 import worker_pb2, worker_pb2_grpc
from roost.worker.control.log_reader import LogReader
from roost.worker.control.schedulers.reporter import Reporter
from roost.worker.conversations.transfer import ConversationTransfer
from roost.worker.execution.kv_transfer import KvTransfer
from roost.worker.execution.runtime import Runtime
from roost.worker.hosting.model_history import commanded_by
from roost.worker.model_files.peers.file_server import FileServer
from roost.worker.requests.generation import GenerationRequest
from roost.worker.rpc.codec import TenantResolver, forward_request_from_wire, generation_id_from_wire, scoped_caller
from roost.worker.rpc.delivery import Deliveries, Write
from roost.worker.rpc.spans import generation_spans

BODY_COPIES: Final = 2  # as received, and as sent to the server; receiving it takes as many again


class WorkerServicer(worker_pb2_grpc.WorkerServicer):
    """Decodes each RPC, calls the runtime and encodes the result. Also enforces the request memory limit."""

    def __init__(  # noqa: PLR0913 - one component for each group of RPCs
        self,
        runtime: Runtime,
        reporter: Reporter,
        deliveries: Deliveries,
        kv_transfer: KvTransfer,
        *,
        claims: Callable[[], Iterable[worker_pb2.ServerClaim]],
        files: FileServer,
        conversations: ConversationTransfer,
        request_memory_bytes: int,
        spans: Spans,
        tenants: TenantResolver,
        registry: CollectorRegistry,
    ) -> None:
        self._registry = registry
        self._runtime = runtime
        self._reporter = reporter
        self._deliveries = deliveries
        self._kv_transfer = kv_transfer
        self._claims = claims
        self._files = files
        self._conversations = conversations
        self._logs = LogReader(runtime.host.logs, runtime.core.catalogue)
        self._spans = spans
        self._tenants = tenants
        self._request_memory = RequestMemory(request_memory_bytes)

    async def Forward(  # type: ignore[override]  # uses context.write, which the stubs do not model
        self,
        request: worker_pb2.ForwardRequest,
        context: grpc.aio.ServicerContext[worker_pb2.ForwardRequest, worker_pb2.ForwardResponse],
    ) -> None:
        envelope = request.envelope
        with self._runtime.count_rejections(envelope.model, envelope.decision_id):
            share = self._tenants.resolve(envelope)
            generation = forward_request_from_wire(request, share, self._tenants.owner(envelope), has_had_keys=self._tenants.has_had_keys())
            size_bytes = BODY_COPIES * len(generation.http.body)
            held = self._request_memory.holding(size_bytes, size_bytes)
        parent = envelope.traceparent
        del request, envelope  # free the duplicate of the body
        with held, self._traced(generation, parent, context.write) as write:
            await self._deliveries.deliver(generation, write)

    def _traced(self, generation: GenerationRequest, parent: str, write: Write) -> AbstractContextManager[Write]:
        return generation_spans(self._spans, generation, parent, write) if parent else nullcontext(write)

    async def LoadModel(
        self, request: worker_pb2.WorkerLoadModelRequest, context: grpc.ServicerContext
    ) -> worker_pb2.WorkerLoadModelResponse:
        name = check_model_name(request.model)
        try:
            result = await self._runtime.load(name, is_pinned=request.pin, cause=commanded_by(caller_name()))
        except asyncio.CancelledError:  # the caller disconnected
            self._runtime.cancel_load(name)
            raise
        return worker_pb2.WorkerLoadModelResponse(cache_result=CACHE_RESULTS[result.cache_result], elapsed_s=result.elapsed_s)

    async def UnloadModel(
        self, request: worker_pb2.WorkerUnloadModelRequest, context: grpc.ServicerContext
    ) -> worker_pb2.WorkerUnloadModelResponse:
        was_resident = await self._runtime.unload(
            check_model_name(request.model), when_free=request.when_free, cause=commanded_by(caller_name())
        )
        return worker_pb2.WorkerUnloadModelResponse(was_resident=was_resident)

    async def ExpireModel(self, request: worker_pb2.ExpireModelRequest, context: grpc.ServicerContext) -> worker_pb2.ExpireModelResponse:
        self._runtime.expire(check_model_name(request.model), scoped_caller(request.caller))
        return worker_pb2.ExpireModelResponse()

    async def KeepModel(self, request: worker_pb2.KeepModelRequest, context: grpc.ServicerContext) -> worker_pb2.KeepModelResponse:
        if not request.keep_s >= 0:  # also NaN
            raise InvalidField("keep_s", f"must be 0 or more (got {request.keep_s})")
        self._runtime.expire(check_model_name(request.model), scoped_caller(request.caller), request.keep_s)
        return worker_pb2.KeepModelResponse()

    async def ListModels(self, request: worker_pb2.ListModelsRequest, context: grpc.ServicerContext) -> worker_pb2.ListModelsResponse:
        resident = self._reporter.state().models
        return worker_pb2.ListModelsResponse(
            catalogue=map(catalogue_model_to_wire, self._runtime.core.catalogue_models()),
            resident=[model_to_wire(resident[name]) for name in sorted(resident)],
        )

    async def GetState(self, request: worker_pb2.GetStateRequest, context: grpc.ServicerContext) -> worker_pb2.GetStateResponse:
        return worker_pb2.GetStateResponse(
            report=state_to_wire(self._reporter.state()), fingerprints=self._runtime.host.fingerprints(), server_claims=self._claims()
        )

    async def GetMetrics(self, request: worker_pb2.GetMetricsRequest, context: grpc.ServicerContext) -> worker_pb2.GetMetricsResponse:
        text = await asyncio.to_thread(generate_latest, self._registry)
        return worker_pb2.GetMetricsResponse(gzipped_text=await asyncio.to_thread(gzip.compress, text, 1))

    async def Drain(self, request: worker_pb2.DrainRequest, context: grpc.ServicerContext) -> worker_pb2.DrainResponse:
        return worker_pb2.DrainResponse(unfinished=self._runtime.drain(resume=request.resume, grace_s=grace_from_wire(request)))

    async def ExportState(  # type: ignore[override]  # uses context.write, which the stubs do not model
        self,
        request: worker_pb2.ExportStateRequest,
        context: grpc.aio.ServicerContext[worker_pb2.ExportStateRequest, worker_pb2.ExportStateResponse],
    ) -> None:
        await self._kv_transfer.send(generation_id_from_wire(request.generation_id), context.write)

    async def ExportConversation(  # type: ignore[override]  # as ExportState
        self,
        request: worker_pb2.ExportConversationRequest,
        context: grpc.aio.ServicerContext[worker_pb2.ExportConversationRequest, worker_pb2.ExportConversationResponse],
    ) -> None:
        await self._conversations.send(request, lambda part: context.write(worker_pb2.ExportConversationResponse(part=part)))

    async def ImportConversation(
        self, request_iterator: AsyncIterable[worker_pb2.ImportConversationRequest], context: grpc.ServicerContext
    ) -> worker_pb2.ImportConversationResponse:
        async with aclosing(request.part async for request in request_iterator) as parts:
            try:
                await self._conversations.receive(parts)
            except TimeoutError:
                raise InvalidField("part", "did not arrive in time") from None
        return worker_pb2.ImportConversationResponse()

    async def FindFile(self, request: worker_pb2.FindFileRequest, context: grpc.ServicerContext) -> worker_pb2.FindFileResponse:
        return self._files.find(request.key)

    async def CopyFile(  # type: ignore[override]  # as ExportState
        self,
        request: worker_pb2.CopyFileRequest,
        context: grpc.aio.ServicerContext[worker_pb2.CopyFileRequest, worker_pb2.CopyFileResponse],
    ) -> None:
        await self._files.send(request, context.write)

    async def GetLogs(  # type: ignore[override]  # as ExportState
        self,
        request: worker_pb2.GetLogsRequest,
        context: grpc.aio.ServicerContext[worker_pb2.GetLogsRequest, worker_pb2.GetLogsResponse],
    ) -> None:
        await self._logs.send(request, context.write)
