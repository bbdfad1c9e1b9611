"""Serve Ollama's API (/api/*) by translating every request into an OpenAI chat, completion or embedding request."""

import json
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, aclosing, nullcontext
from functools import partial
from typing import Final

import msgspec

from roost.cluster.errors import InvalidField
from roost.gateway.backend import Backend
from roost.gateway.forwarding.truncation import embed_truncated
from roost.gateway.http.call import JSON, FullResponse, Handler, HttpCall, RawHeaders, Reply, StreamStart
from roost.gateway.http.errors import ApiError
from roost.gateway.translation.from_chat import error_of, read_full_response, routing_headers
from roost.gateway.translation.ollama_management import NDJSON, json_line, resolve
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

API_VERSION: Final = "0.13.4"  # clients enable features by Ollama's version, as Codex does the Responses API


def ollama_handlers(backend: Backend) -> dict[tuple[str, str], Handler]:
    """Return the handlers of Ollama's inference routes, keyed by HTTP method and path."""
    routes = _OllamaRoutes(backend)
    return {
        ("POST", "/api/chat"): partial(routes.generate, is_chat=True),
        ("POST", "/api/generate"): partial(routes.generate, is_chat=False),
        ("POST", "/api/embed"): partial(routes.embed, is_batch=True),
        ("POST", "/api/embeddings"): partial(routes.embed, is_batch=False),
        ("GET", "/api/version"): routes.version,
    }


class _OllamaRoutes:
    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    async def generate(self, call: HttpCall, *, is_chat: bool) -> Reply:
        request, others = decode_body(call.body, OllamaChatBody) if is_chat else decode_body(call.body, OllamaGenerateBody)
        writer = OllamaWriter(request.model or request.name, call.request_id, time.time(), is_chat=is_chat)
        model, engine = await resolve(self._backend.models, request)
        writer.sent_as = model
        if only_loads(request):
            is_loaded = await self._load_or_unload(request, model, partial(self._load, call, model))
            yield FullResponse(200, [JSON], [writer.loaded(time.time()) if is_loaded else writer.unloaded(time.time())])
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
                    headers = [NDJSON, *routing_headers(item.headers)]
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
        name, (model, _) = request.model or request.name, await resolve(self._backend.models, request)
        inputs = [given] if given and isinstance(given, str) else given or []

        async def embed_texts(texts: list[str]) -> FullResponse:
            body = msgspec.json.encode({**others, "model": model, "input": texts, "encoding_format": "float"})
            return await read_full_response(self._backend.send(call, EMBEDDINGS, body))

        if not inputs:  # only loads or unloads the model
            await self._load_or_unload(request, model, partial(embed_texts, ["a"]))
            yield json_line({"model": name, "embeddings": []} if is_batch else {"embedding": []})
            return
        async with self._keep_alive(request, model):
            wholes = await embed_truncated(embed_texts, inputs) if request.truncate is not False else [await embed_texts(inputs)]
        dimensions = request.dimensions or 0
        if is_batch:
            response = embed_response(wholes, name, len(inputs), time.time() - started_at, dimensions)
        else:
            response = single_embedding_response(wholes[0], dimensions)
        yield FullResponse(200, [JSON, *routing_headers(wholes[-1].headers)], [response])

    async def version(self, _: HttpCall) -> Reply:
        yield json_line({"version": API_VERSION})

    async def _load_or_unload(self, request: OllamaBody, model: str, load: Callable[[], Awaitable[object]]) -> bool:
        """Serve a request without input. Return whether it has loaded the model."""
        if request.keep_alive_s == 0:
            await self._backend.expirer.expire(model)
            return False
        async with self._keep_alive(request, model):
            await load()
        return True

    def _keep_alive(self, request: OllamaBody, model: str) -> AbstractAsyncContextManager[None]:
        """Return the context to run a request in, which then applies its `keep_alive`."""
        return nullcontext() if (keep_s := request.keep_alive_s) is None else self._backend.expirer.after(model, keep_s)

    async def _load(self, call: HttpCall, model: str) -> None:
        """Preload a model by generating 1 token. Any client may do this, whereas an explicit load command needs an administrator."""
        body = {"model": model, "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 1}
        try:
            await read_full_response(self._backend.send(call, CHAT, json.dumps(body).encode()))
        except ApiError as error:
            if error.status != 400:  # a server that rejects the chat, as for an embedding model, has loaded the model
                raise
