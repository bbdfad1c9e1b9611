"""gRPC handlers of `roost.v1.Inference`, which schedule and run a generation in a single call."""

import json
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from grpc import aio

from roost.client import Completed, Event, RoostClient, Token
from roost.cluster.catalogue import MAX_MODELS
from roost.cluster.errors import InvalidField
from roost.cluster.models.listing import runnable
from roost.gateway.builtin.response import decode_embedding
from roost.gateway.codec import InferenceRequestMessage, event_to_wire, gateway_request_from_wire
from roost.gateway.errors import REQUEST_MEMORY_FACTOR, translate_errors, with_translated_errors
from roost.gateway.requests.generations import Generations
from roost.service.codec.catalogue import catalogue_model_to_wire
from roost.service.telemetry.tracing import enter_trace
from roost.v1 import inference_pb2, inference_pb2_grpc

PAGE: Final = 1_000

Context = aio.ServicerContext[object, object]


class InferenceServicer(inference_pb2_grpc.InferenceServicer):
    """Serves Generate, Chat, Embed and ListModels."""

    def __init__(self, client: RoostClient, generations: Generations) -> None:
        self._client = client
        self._generations = generations

    async def Generate(
        self, request: inference_pb2.InferenceGenerateRequest, context: Context
    ) -> AsyncGenerator[inference_pb2.InferenceGenerateResponse]:
        async with aclosing(self._events(request, context)) as events:
            async for event in events:
                yield inference_pb2.InferenceGenerateResponse(event=event)

    async def Chat(self, request: inference_pb2.ChatRequest, context: Context) -> AsyncGenerator[inference_pb2.ChatResponse]:
        async with aclosing(self._events(request, context)) as events:
            async for event in events:
                yield inference_pb2.ChatResponse(event=event)

    async def Embed(self, request: inference_pb2.EmbedRequest, context: Context) -> inference_pb2.EmbedResponse:
        response = inference_pb2.EmbedResponse()
        async with aclosing(self._run(request, context)) as events:
            async for event in events:
                if isinstance(event, Token):
                    response.embeddings.add(values=decode_embedding(json.loads(event.delta)["embedding"]))
                elif isinstance(event, Completed):
                    response.prompt_tokens = event.usage.prompt_tokens
        return response

    async def _run(self, request: InferenceRequestMessage, context: Context) -> AsyncGenerator[Event]:
        enter_trace(context.invocation_metadata() or ())
        with self._generations.admission.request_memory.holding(REQUEST_MEMORY_FACTOR * request.ByteSize()):
            call = gateway_request_from_wire(request).within(context.time_remaining())
            async with aclosing(with_translated_errors(self._generations.generate(call))) as events:
                async for event in events:
                    yield event

    async def _events(self, request: InferenceRequestMessage, context: Context) -> AsyncGenerator[inference_pb2.TextEvent]:
        async with aclosing(self._run(request, context)) as events:
            async for event in events:
                if (wire := event_to_wire(event)) is not None:
                    yield wire

    async def ListModels(
        self, request: inference_pb2.InferenceListModelsRequest, context: Context
    ) -> inference_pb2.InferenceListModelsResponse:
        if request.limit > MAX_MODELS:
            raise InvalidField("limit", f"must be 1-{MAX_MODELS}, or 0 for {PAGE} (got {request.limit})")
        with translate_errors():
            models = [model for model in runnable(await self._generations.model_limits.models()) if model.model.name > request.after]
        page = models[: request.limit or PAGE]
        return inference_pb2.InferenceListModelsResponse(
            models=[inference_pb2.ServedModel(model=catalogue_model_to_wire(model.model), ready_on=len(model.ready_on)) for model in page],
            has_more=len(models) > len(page),
        )
