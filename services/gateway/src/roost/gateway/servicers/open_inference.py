"""gRPC handlers of `inference.GRPCInferenceService`, for Triton and KServe clients."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator
from contextlib import aclosing
from typing import Final

from grpc import aio

from roost.client import ModelSnapshot, RoostClient, Scheduled, Token
from roost.cluster.errors import RoostError, UnknownModel
from roost.cluster.names import nearest_names
from roost.gateway.errors import REQUEST_MEMORY_FACTOR, translate_errors, with_translated_errors
from roost.gateway.requests.generations import Generations
from roost.gateway.requests.request import GatewayRequest
from roost.gateway.servicers.triton_tensors import TextRequest, final_response, metadata, read_request, text_response
from roost.service.auth.delegation import authenticated_operator
from roost.service.telemetry.tracing import enter_trace
from roost.v1 import open_inference_pb2 as wire
from roost.v1.open_inference_pb2_grpc import GRPCInferenceServiceServicer

PROTOCOL: Final = "open-inference"
MAX_CONCURRENT_REQUESTS: Final = 256  # per stream; further requests wait in the connection
MAX_UNREAD: Final = 64  # responses buffered per stream

Context = aio.ServicerContext[object, object]


class OpenInferenceServicer(GRPCInferenceServiceServicer):
    """Serves the Open Inference Protocol for text models."""

    def __init__(self, client: RoostClient, generations: Generations) -> None:
        self._client = client
        self._generations = generations

    # --- health, metadata and model repository ----------------------------------------------------

    async def ServerLive(self, request: wire.ServerLiveRequest, context: Context) -> wire.ServerLiveResponse:
        return wire.ServerLiveResponse(live=True)

    async def ServerReady(self, request: wire.ServerReadyRequest, context: Context) -> wire.ServerReadyResponse:
        with translate_errors():
            return wire.ServerReadyResponse(ready=(await self._client.state()).active_workers > 0)

    async def ServerMetadata(self, request: wire.ServerMetadataRequest, context: Context) -> wire.ServerMetadataResponse:
        return wire.ServerMetadataResponse(name="roost", version="1", extensions=["model_repository", "model_configuration"])

    async def ModelReady(self, request: wire.ModelReadyRequest, context: Context) -> wire.ModelReadyResponse:
        return wire.ModelReadyResponse(ready=request.name in await self._models())

    async def ModelMetadata(self, request: wire.ModelMetadataRequest, context: Context) -> wire.ModelMetadataResponse:
        return metadata(await self._require_model(request.name))

    async def ModelConfig(self, request: wire.ModelConfigRequest, context: Context) -> wire.ModelConfigResponse:
        policy = wire.ModelTransactionPolicy(decoupled=True)
        name = await self._require_model(request.name)
        return wire.ModelConfigResponse(config=wire.ModelConfig(name=name, backend="roost", model_transaction_policy=policy))

    async def RepositoryIndex(self, request: wire.RepositoryIndexRequest, context: Context) -> wire.RepositoryIndexResponse:
        index = wire.RepositoryIndexResponse.ModelIndex
        models = [(name, model) for name, model in (await self._models()).items() if model.ready_on or not request.ready]
        return wire.RepositoryIndexResponse(
            models=[index(name=name, version="1", state="READY" if model.ready_on else "UNAVAILABLE") for name, model in models]
        )

    async def RepositoryModelLoad(self, request: wire.RepositoryModelLoadRequest, context: Context) -> wire.RepositoryModelLoadResponse:
        with translate_errors():
            await self._client.load_model(request.model_name, on_behalf_of=authenticated_operator())
        return wire.RepositoryModelLoadResponse()

    async def RepositoryModelUnload(
        self, request: wire.RepositoryModelUnloadRequest, context: Context
    ) -> wire.RepositoryModelUnloadResponse:
        with translate_errors():
            await self._client.unload_model(request.model_name, on_behalf_of=authenticated_operator())
        return wire.RepositoryModelUnloadResponse()

    async def _models(self) -> dict[str, ModelSnapshot]:
        with translate_errors():
            return {name: model for model in await self._generations.model_limits.models() for name in model.names}

    async def _require_model(self, name: str) -> str:
        models = await self._models()
        if name not in models:
            raise UnknownModel(name, nearest_names(name, models))
        return name

    # --- inference --------------------------------------------------------------------------------

    async def ModelInfer(self, request: wire.ModelInferRequest, context: Context) -> wire.ModelInferResponse:
        enter_trace(context.invocation_metadata() or ())
        parsed = read_request(request)
        async with aclosing(self._texts(request, parsed, context.time_remaining())) as texts:
            return text_response(request, parsed.output_prefix + "".join([text async for text in texts]), is_raw=parsed.is_raw)

    async def ModelStreamInfer(
        self, request_iterator: AsyncIterable[wire.ModelInferRequest], context: Context
    ) -> AsyncIterator[wire.ModelStreamInferResponse]:
        """Serve a stream's requests concurrently, tagging responses by id. A failed request gets an error and does not end the stream."""
        enter_trace(context.invocation_metadata() or ())
        outbox: asyncio.Queue[wire.ModelStreamInferResponse | None] = asyncio.Queue(MAX_UNREAD)
        slots = asyncio.Semaphore(MAX_CONCURRENT_REQUESTS)

        async def serve(request: wire.ModelInferRequest) -> None:
            try:
                async with aclosing(self._stream_responses(request)) as responses:
                    async for response in responses:
                        await outbox.put(wire.ModelStreamInferResponse(infer_response=response))
            except RoostError as error:
                failed = wire.ModelInferResponse(model_name=request.model_name, id=request.id)
                await outbox.put(wire.ModelStreamInferResponse(error_message=str(error), infer_response=failed))
            finally:
                slots.release()

        async def serve_all() -> None:
            async with asyncio.TaskGroup() as tasks:
                async for request in request_iterator:
                    await slots.acquire()
                    tasks.create_task(serve(request))
            await outbox.put(None)

        async with asyncio.TaskGroup() as group:
            serving = group.create_task(serve_all())
            try:
                while (response := await outbox.get()) is not None:
                    yield response
            finally:
                serving.cancel()

    async def _stream_responses(self, request: wire.ModelInferRequest) -> AsyncGenerator[wire.ModelInferResponse, None]:
        parsed = read_request(request)
        async with aclosing(self._texts(request, parsed)) as texts:
            if parsed.is_streamed:
                async for text in texts:
                    yield text_response(request, text, is_raw=parsed.is_raw)
            else:
                yield text_response(request, parsed.output_prefix + "".join([text async for text in texts]), is_raw=parsed.is_raw)
        if parsed.wants_final:
            yield final_response(request)

    async def _texts(
        self, request: wire.ModelInferRequest, parsed: TextRequest, time_left_s: float | None = None
    ) -> AsyncGenerator[str, None]:
        call = GatewayRequest(PROTOCOL, request.model_name, parsed.prompt, request.id[:128] or uuid.uuid4().hex, parsed.options)
        with self._generations.admission.request_memory.holding(REQUEST_MEMORY_FACTOR * request.ByteSize()):
            async with aclosing(with_translated_errors(self._generations.generate(call.within(time_left_s)))) as events:
                async for event in events:
                    if isinstance(event, Token) and event.text:
                        yield event.text
                    elif isinstance(event, Scheduled) and event.decision.model:  # the responses then name the group's choice
                        request.model_name = event.decision.model
