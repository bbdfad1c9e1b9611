"""Serve Ollama's API (/api/*) by translating every request into an OpenAI chat, completion or embedding request."""

from __future__ import annotations

import hashlib
import json
import time
from contextlib import AbstractAsyncContextManager, aclosing, nullcontext
from functools import partial
from typing import Final

import msgspec

from roost.client import ModelSnapshot
from roost.cluster.errors import InvalidField, NotAllowed, UnknownModel
from roost.cluster.models.listing import listed
from roost.cluster.models.sources import hub_file, hub_source
from roost.cluster.names import check_model_name, nearest_names
from roost.gateway.backend import Backend
from roost.gateway.forwarding.truncation import embed_truncated
from roost.gateway.http.call import JSON, FullResponse, Handler, HttpCall, RawHeaders, Reply, StreamStart, list_response
from roost.gateway.http.errors import ApiError
from roost.gateway.translation import ollama_models
from roost.gateway.translation.from_chat import error_of, read_full_response, routing_headers
from roost.gateway.translation.ollama_pulls import ModelPuller
from roost.gateway.translation.ollama_request import (
    OllamaBody,
    OllamaChatBody,
    OllamaEmbedBody,
    OllamaGenerateBody,
    generation_body,
    only_loads,
)
from roost.gateway.translation.ollama_response import OllamaWriter, embed_response, single_embedding_response
from roost.gateway.translation.to_chat import decode_body
from roost.relay.routes import CHAT, EMBEDDINGS

API_VERSION: Final = "0.12.11"  # clients enable features by Ollama's version, so this is not Roost's
_NDJSON: Final = (b"content-type", b"application/x-ndjson")
_LATEST: Final = ":latest"


def ollama_handlers(backend: Backend, puller: ModelPuller | None = None) -> dict[tuple[str, str], Handler]:
    """Return the handlers of Ollama's API, keyed by HTTP method and path."""
    routes = _OllamaRoutes(backend, puller)
    return {
        ("POST", "/api/chat"): partial(routes.generate, is_chat=True),
        ("POST", "/api/generate"): partial(routes.generate, is_chat=False),
        ("POST", "/api/embed"): partial(routes.embed, is_batch=True),
        ("POST", "/api/embeddings"): partial(routes.embed, is_batch=False),
        ("POST", "/api/show"): routes.show,
        ("POST", "/api/pull"): routes.pull,
        ("GET", "/api/tags"): routes.tags,
        ("GET", "/api/ps"): routes.running,
        ("GET", "/api/version"): routes.version,
    }


class _PullBody(OllamaBody):
    stream: bool | None = None


class _OllamaRoutes:
    def __init__(self, backend: Backend, puller: ModelPuller | None) -> None:
        self._backend = backend
        self._puller = puller

    async def generate(self, call: HttpCall, *, is_chat: bool) -> Reply:
        request, others = decode_body(call.body, OllamaChatBody) if is_chat else decode_body(call.body, OllamaGenerateBody)
        writer = OllamaWriter(request.model or request.name, call.request_id, time.time(), is_chat=is_chat)
        model, engine = await self._resolve(request)
        writer.sent_as = model
        if only_loads(request):
            await (self._backend.expirer.expire(model) if request.asks_to_unload else self._load(call, model))
            yield FullResponse(200, [JSON], [writer.unloaded(time.time()) if request.asks_to_unload else writer.loaded(time.time())])
            return
        reply, is_stream = self._backend.send(call, *generation_body(request, others, model, engine)), request.stream is not False
        keep_alive = self._keep_alive(request, model)
        del request, others  # copies of the prompt
        if not is_stream:
            async with keep_alive:
                whole = await read_full_response(reply)
            yield FullResponse(200, [JSON, *routing_headers(whole.headers)], [writer.whole(whole, time.time())])
            return
        # The stream starts with its first line, so an earlier error keeps its status.
        headers: RawHeaders = []
        async with keep_alive, aclosing(reply):
            async for item in reply:
                if isinstance(item, FullResponse):
                    raise error_of(item)
                if isinstance(item, StreamStart):
                    headers = [_NDJSON, *routing_headers(item.headers)]
                elif lines := writer.feed(item, time.time()):
                    if headers:
                        yield StreamStart(headers)
                        headers = []
                    yield lines
        lines = writer.finish(time.time())
        if headers:
            yield StreamStart(headers)
        yield lines

    async def embed(self, call: HttpCall, *, is_batch: bool) -> Reply:
        started_at = time.time()
        request, others = decode_body(call.body, OllamaEmbedBody)
        given, misplaced = (request.input, request.prompt) if is_batch else (request.prompt, request.input)
        if misplaced:
            raise InvalidField("prompt" if is_batch else "input", "is on the wrong route; /api/embed takes input, /api/embeddings prompt")
        name, (model, _) = request.model or request.name, await self._resolve(request)
        inputs = [given] if given and isinstance(given, str) else given or []

        async def embed_texts(texts: list[str]) -> FullResponse:
            body = msgspec.json.encode({**others, "model": model, "input": texts, "encoding_format": "float"})
            return await read_full_response(self._backend.send(call, EMBEDDINGS, body))

        if not inputs:  # only loads or unloads the model
            await (self._backend.expirer.expire(model) if request.asks_to_unload else embed_texts(["a"]))
            yield _json({"model": name, "embeddings": []} if is_batch else {"embedding": []})
            return
        async with self._keep_alive(request, model):
            wholes = await embed_truncated(embed_texts, inputs) if request.truncate is not False else [await embed_texts(inputs)]
        response = embed_response(wholes, name, len(inputs), time.time() - started_at) if is_batch else single_embedding_response(wholes[0])
        yield FullResponse(200, [JSON, *routing_headers(wholes[-1].headers)], [response])

    async def show(self, call: HttpCall) -> Reply:
        yield _json(ollama_models.show(await self._snapshot(call)))

    async def pull(self, call: HttpCall) -> Reply:
        """Add a hub model to the cluster, and stream its download's progress. For any other known model, nothing is left to do."""
        request = decode_body(call.body, _PullBody)[0]
        source, steps = hub_source(_spellings(request)[0]), None
        if source and self._puller is not None:
            source = source if hub_file(source).tag or hub_file(source).path else source + _LATEST  # Ollama takes only GGUF files
            try:
                steps = self._puller.pull(call, source)
            except NotAllowed as refusal:
                try:
                    await self._snapshot(call)
                except UnknownModel:
                    raise refusal from None
        else:
            await self._snapshot(call)
        if steps is None:
            yield _json({"status": "success"})
            return
        digest = f"sha256:{hashlib.sha256(source.encode()).hexdigest()}"  # clients keep a bar for each
        async with aclosing(steps):
            await anext(steps)  # an error up to here keeps its status
            if request.stream is not False:
                yield StreamStart([_NDJSON])
            async for done_bytes, total_bytes in steps:
                sizes = {"status": f"pulling {digest[7:19]}", "digest": digest, "total": total_bytes, "completed": done_bytes}
                if request.stream is not False:
                    yield json.dumps(sizes if total_bytes else {"status": "pulling manifest"}).encode() + b"\n"
        await self._backend.models.update(0.0)
        yield _json({"status": "success"}) if request.stream is False else b'{"status": "success"}\n'

    async def tags(self, _: HttpCall) -> Reply:
        yield await list_response({}, "models", ollama_models.tags(listed(await self._backend.visible_models())), end="\n")

    async def running(self, _: HttpCall) -> Reply:
        yield _json(ollama_models.running(await self._backend.visible_models()))

    async def version(self, _: HttpCall) -> Reply:
        yield _json({"version": API_VERSION})

    async def _resolve(self, request: OllamaBody) -> tuple[str, str]:
        """Return the cluster's name for the requested model, and the name of that model's inference engine ("" if unknown)."""
        spellings = _spellings(request)
        for name in spellings:
            if engine := await self._backend.models.engine_of(name):
                return name, engine
        return min(spellings, key=len), ""

    async def _snapshot(self, call: HttpCall) -> ModelSnapshot:
        spellings = _spellings(decode_body(call.body, OllamaBody)[0])
        models = {name: snapshot for snapshot in await self._backend.visible_models() for name in snapshot.names}
        for name in spellings:
            if name in models:
                return models[name]
        raise UnknownModel(spellings[0], nearest_names(spellings[0], models))

    def _keep_alive(self, request: OllamaBody, model: str) -> AbstractAsyncContextManager[None]:
        """Return the context to run a request in, which then expires its model if the request sets `keep_alive` to 0."""
        return self._backend.expirer.after(model) if request.asks_to_unload else nullcontext()

    async def _load(self, call: HttpCall, model: str) -> None:
        """Preload a model by generating 1 token. Any client may do this, whereas an explicit load command needs an administrator."""
        body = {"model": model, "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 1}
        try:
            await read_full_response(self._backend.send(call, CHAT, json.dumps(body).encode()))
        except ApiError as error:
            if error.status != 400:  # a server that rejects the chat, as for an embedding model, has loaded the model
                raise


def _spellings(request: OllamaBody) -> tuple[str, str]:
    """Return the model's name as given, and with `:latest` removed or added."""
    name = check_model_name(request.model or request.name)
    return name, name.removesuffix(_LATEST) if name.endswith(_LATEST) else name + _LATEST


def _json(value: object) -> FullResponse:
    return FullResponse(200, [JSON], [json.dumps(value).encode() + b"\n"])
