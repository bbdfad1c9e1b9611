"""gRPC handlers of `roost.api.v1.Inference`. Each builds a request of OpenAI's API, and reads its response."""

import base64
from collections.abc import AsyncGenerator
from contextlib import AbstractContextManager, aclosing
from typing import Final

from msgspec import Raw

from roost.api.v1 import inference_pb2 as wire
from roost.api.v1 import inference_pb2_grpc
from roost.client import ModelSnapshot
from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import LLAMA_SERVER
from roost.cluster.models.listing import listed, shown_names
from roost.gateway.errors import translate_errors
from roost.gateway.http.call import FullResponse
from roost.gateway.http.errors import ApiError
from roost.gateway.servicers.api_calls import ApiCalls, Context, OpenCall
from roost.gateway.translation.grpc_request import (
    Request,
    body_of,
    chat_fields,
    clear_output_settings,
    completion_fields,
    embedding_fields,
    rerank_fields,
)
from roost.infra.process.slices import collect_in_slices
from roost.relay import llama_fields
from roost.relay.json_fields import Fields, join_object, raw, split_object, value_of
from roost.relay.routes import APPLY_TEMPLATE, CHAT, COMPLETIONS, COUNTED_REQUEST, EMBEDDINGS, RERANK, TOKENIZE, Route

SERVICE: Final = "roost.api.v1.Inference"
PAGE: Final = 1_000


class ApiServicer(inference_pb2_grpc.InferenceServicer):
    """Serves applications."""

    def __init__(self, calls: ApiCalls) -> None:
        self._calls = calls
        self._backend = calls.backend

    async def Chat(self, request: wire.ChatRequest, context: Context) -> wire.ChatResponse:
        with self._open("Chat", request, context) as call:
            whole = await self._calls.send(call, CHAT, body_of(request, chat_fields(request)))
            return call.writer.chat(whole)

    async def Complete(self, request: wire.CompleteRequest, context: Context) -> wire.CompleteResponse:
        with self._open("Complete", request, context) as call:
            whole = await self._calls.send(call, COMPLETIONS, body_of(request, completion_fields(request)))
            return call.writer.completion(whole)

    async def StreamChat(self, request: wire.ChatRequest, context: Context) -> AsyncGenerator[wire.StreamEvent]:
        with self._open("StreamChat", request, context) as call:
            body = body_of(request, chat_fields(request), is_stream=True)
            async with aclosing(self._calls.stream(call, CHAT, body)) as events:
                async for event in events:
                    yield event

    async def StreamComplete(self, request: wire.CompleteRequest, context: Context) -> AsyncGenerator[wire.StreamEvent]:
        with self._open("StreamComplete", request, context) as call:
            body = body_of(request, completion_fields(request), is_stream=True)
            async with aclosing(self._calls.stream(call, COMPLETIONS, body)) as events:
                async for event in events:
                    yield event

    async def Embed(self, request: wire.EmbedRequest, context: Context) -> wire.EmbedResponse:
        with self._open("Embed", request, context) as call:
            whole = await self._embed(call, request)
            embeddings = await collect_in_slices(call.writer.embeddings(whole, len(request.inputs), request.dimensions))
            return wire.EmbedResponse(embeddings=embeddings, usage=call.writer.usage(), scheduled=call.writer.scheduled)

    async def Rerank(self, request: wire.RerankRequest, context: Context) -> wire.RerankResponse:
        with self._open("Rerank", request, context) as call:
            whole = await self._calls.send(call, RERANK, body_of(request, rerank_fields(request)))
            return call.writer.ranking(whole, request.top_n or len(request.documents))

    async def CountTokens(self, request: wire.CountTokensRequest, context: Context) -> wire.CountTokensResponse:
        if request.WhichOneof("request") is None:
            raise InvalidField("request", "is empty; set chat or complete")
        counted = request.chat if request.HasField("chat") else request.complete
        with self._open("CountTokens", counted, context) as call:
            return wire.CountTokensResponse(tokens=await self._count(call, counted))

    async def ListModels(self, request: wire.ListModelsRequest, context: Context) -> wire.ListModelsResponse:
        if request.page_size < 0:
            raise InvalidField("page_size", f"must be 0 or more (got {request.page_size})")
        try:
            after = base64.b64decode(request.page_token, b"-_", validate=True).decode()
        except ValueError:
            raise InvalidField("page_token", "must be the next_page_token of an earlier response") from None
        with translate_errors():
            models = [each for each in listed(await self._backend.visible_models()) if each.model.name > after]
        page = models[: min(request.page_size or PAGE, PAGE)]
        token = base64.urlsafe_b64encode(page[-1].model.name.encode()).decode() if len(models) > len(page) else ""
        return wire.ListModelsResponse(models=map(_model, page), next_page_token=token)

    def _open(self, method: str, request: Request, context: Context) -> AbstractContextManager[OpenCall]:
        return self._calls.open(f"/{SERVICE}/{method}", request, context)

    async def _embed(self, call: OpenCall, request: wire.EmbedRequest) -> FullResponse:
        """Ask for base64, which is much cheaper to read, and for numbers if the server rejects that."""
        fields = embedding_fields(request)
        try:
            return await self._calls.send(call, EMBEDDINGS, body_of(request, {**fields, "encoding_format": "base64"}))
        except ApiError as error:
            if "encoding_format" not in error.message and "base64" not in error.message:
                raise
        return await self._calls.send(call, EMBEDDINGS, body_of(request, fields))

    async def _count(self, call: OpenCall, request: wire.ChatRequest | wire.CompleteRequest) -> int:
        """Count with the server's tokenizer if it can take the request. Else generate 1 token, and read its usage."""
        limit_field = clear_output_settings(request)
        if isinstance(request, wire.ChatRequest):
            route, fields = CHAT, chat_fields(request)
            has_images = any(part.HasField("image") for message in request.messages for part in message.parts)
        else:
            route, fields = COMPLETIONS, completion_fields(request)
            has_images = False
        is_llama_cpp = await self._backend.models.engine_of(request.model) == LLAMA_SERVER
        if not (has_images or is_llama_cpp):
            counts = await self._try_tokenizer(call, request.model, body_of(request, fields))
            if tokens := value_of(counts, "count", int):
                return tokens
            is_llama_cpp = value_of(counts, "tokens", list[int]) == []  # it takes only a text, in another field
        if is_llama_cpp and not has_images:
            return await self._count_on_llama_cpp(call, route, body_of(request, {**fields, **llama_fields.chat_fields(fields.get)}))
        await self._calls.send(call, route, body_of(request, {**fields, limit_field: 1}))
        usage = call.writer.usage()
        if usage.is_estimate or not usage.prompt_tokens:
            raise InvalidField("model", f"the server of {request.model} does not count tokens")
        return usage.prompt_tokens

    async def _try_tokenizer(self, call: OpenCall, model: str, body: bytes) -> Fields:
        """Return what the server's tokenizer says to a chat or completion, or {} if it rejects that."""
        call.http.has_fallback = True
        try:
            whole = await self._calls.send(call, TOKENIZE, join_object({"model": raw(model), COUNTED_REQUEST: Raw(body)}))
            return split_object(whole.body)
        except ApiError, InvalidField:
            return {}
        finally:
            call.http.has_fallback = False

    async def _count_on_llama_cpp(self, call: OpenCall, route: Route, body: bytes) -> int:
        if route is CHAT:
            body = (await self._calls.send(call, APPLY_TEMPLATE, body)).body
        model = call.writer.scheduled.model  # of a group, the one whose template that was
        text = {"model": raw(model), "content": split_object(body)["prompt"], "add_special": raw(True), "parse_special": raw(True)}
        whole = await self._calls.send(call, TOKENIZE, join_object(text))
        return len(value_of(split_object(whole.body), "tokens", list[int]) or ())


def _model(snapshot: ModelSnapshot) -> wire.Model:
    model = snapshot.model
    return wire.Model(
        name=model.name,
        aliases=shown_names(model)[1:],
        context_tokens=model.context_tokens,
        ready_replicas=snapshot.replicas,
        base=model.base,
        members=() if model.group is None else model.group.models,
    )
