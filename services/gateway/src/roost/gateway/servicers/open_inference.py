"""gRPC handlers of `inference.GRPCInferenceService`, for Triton and KServe clients."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator
from contextlib import aclosing
from dataclasses import replace
from typing import Final

from grpc import aio

from roost.api.v1 import inference_pb2 as api
from roost.client import ModelSnapshot, RoostClient
from roost.cluster.errors import InvalidField, RoostError, UnknownModel
from roost.cluster.names import nearest_names
from roost.gateway.errors import translate_errors
from roost.gateway.http.errors import ApiError, rpc_error_of
from roost.gateway.requests.generations import Generations
from roost.gateway.requests.request import is_call_joined
from roost.gateway.servicers.api_calls import ApiCalls, OpenCall
from roost.gateway.servicers.triton_tensors import (
    SAMPLING,
    TextOutput,
    TextRequest,
    as_completion,
    final_response,
    metadata,
    read_request,
    text_response,
)
from roost.gateway.translation.grpc_request import body_of, completion_fields
from roost.infra.auth.callers import authenticated_operator
from roost.relay.routes import COMPLETIONS
from roost.v1 import open_inference_pb2 as wire
from roost.v1.open_inference_pb2_grpc import GRPCInferenceServiceServicer

PROTOCOL: Final = "open-inference"
MAX_CONCURRENT_REQUESTS: Final = 256  # per stream; further requests wait in the connection
MAX_UNREAD: Final = 64  # responses buffered per stream

Context = aio.ServicerContext[object, object]


class OpenInferenceServicer(GRPCInferenceServiceServicer):
    """Serves the Open Inference Protocol for text models."""

    def __init__(self, client: RoostClient, generations: Generations, calls: ApiCalls) -> None:
        self._calls = calls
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
        return await self._whole_response(request, read_request(request), context)

    async def ModelStreamInfer(
        self, request_iterator: AsyncIterable[wire.ModelInferRequest], context: Context
    ) -> AsyncIterator[wire.ModelStreamInferResponse]:
        """Serve a stream's requests concurrently, tagging responses by id. A failed request gets an error and does not end the stream."""
        outbox: asyncio.Queue[wire.ModelStreamInferResponse | None] = asyncio.Queue(MAX_UNREAD)
        slots = asyncio.Semaphore(MAX_CONCURRENT_REQUESTS)

        async def serve(request: wire.ModelInferRequest) -> None:
            try:
                async with aclosing(self._stream_responses(request, context)) as responses:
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

    async def _stream_responses(self, request: wire.ModelInferRequest, context: Context) -> AsyncGenerator[wire.ModelInferResponse]:
        parsed = read_request(request)
        if parsed.is_streamed:
            async with aclosing(self._outputs(request, parsed, context)) as outputs:
                async for output in outputs:
                    if output.text or parsed.outputs:
                        yield text_response(request, parsed, output)
        else:
            yield await self._whole_response(request, parsed, context)
        if parsed.wants_final:
            yield final_response(request)

    async def _whole_response(self, request: wire.ModelInferRequest, parsed: TextRequest, context: Context) -> wire.ModelInferResponse:
        outside = is_call_joined.set(True)
        try:
            async with aclosing(self._outputs(request, parsed, context)) as outputs:
                pieces = [output async for output in outputs]
        finally:
            is_call_joined.reset(outside)
        text = parsed.output_prefix + "".join(piece.text for piece in pieces)
        return text_response(request, parsed, pieces[-1]._replace(text=text, tokens=sum(piece.tokens for piece in pieces)))

    async def _outputs(self, request: wire.ModelInferRequest, parsed: TextRequest, context: Context) -> AsyncGenerator[TextOutput]:
        """Yield the output's pieces, the last of which has the finish reason. The responses name a group's choice of model.

        If the model rejects settings that may be ignored, the request runs without them.
        """
        completion = as_completion(request, parsed)
        has_output = False
        with self._calls.open(PROTOCOL, completion, context, PROTOCOL) as call:
            call.http.has_generate_defaults = True
            try:
                async with aclosing(self._completed(request, completion, call)) as outputs:
                    async for output in outputs:
                        has_output = True
                        yield output
            except (ApiError, InvalidField) as error:
                cause = rpc_error_of(error, request.model_name) if isinstance(error, ApiError) else error
                if has_output or type(cause) is not InvalidField or not parsed.server_settings:
                    raise
                if not parsed.may_ignore_settings:
                    if cause.field in parsed.server_settings:
                        raise InvalidField(f"{SAMPLING}.{cause.field}", cause.problem) from None
                    raise
                plain = as_completion(request, replace(parsed, server_settings={}))
                async with aclosing(self._completed(request, plain, call)) as outputs:
                    async for output in outputs:
                        yield output

    async def _completed(
        self, request: wire.ModelInferRequest, completion: api.CompleteRequest, call: OpenCall
    ) -> AsyncGenerator[TextOutput]:
        body = body_of(completion, completion_fields(completion), is_stream=True)
        counted = 0
        async with aclosing(self._calls.stream(call, COMPLETIONS, body)) as events:
            async for event in events:
                if event.delta.content:
                    counted += 1
                    yield TextOutput(event.delta.content, 1)
                elif event.HasField("scheduled"):
                    request.model_name = event.scheduled.model
                elif event.HasField("finished"):
                    yield _last_output(event.finished.usage, counted, is_cut=event.finished.finish_reason == api.FINISH_REASON_LENGTH)


def _last_output(usage: api.Usage, counted_tokens: int, *, is_cut: bool) -> TextOutput:
    return TextOutput("", max(0, usage.completion_tokens - counted_tokens), "length" if is_cut else "stop", usage.prompt_tokens)
