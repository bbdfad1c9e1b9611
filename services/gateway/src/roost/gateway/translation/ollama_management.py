"""Serve the routes of Ollama's API that list, describe, pull and delete models."""

import asyncio
import hashlib
import json
import time
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from functools import partial
from typing import Final

from roost.client import ModelSnapshot, RoostClient
from roost.client.pull import pull_model, update_command
from roost.client.removal import remove_model
from roost.cluster.errors import NotAllowed, RoostError, UnknownModel
from roost.cluster.models.hub_choice import names_of
from roost.cluster.models.listing import listed
from roost.cluster.models.sources import hub_file, hub_source
from roost.cluster.names import check_model_name, nearest_names
from roost.gateway.backend import Backend
from roost.gateway.http.call import JSON, FullResponse, Handler, HttpCall, Reply, StreamStart, list_response
from roost.gateway.http.errors import ApiError
from roost.gateway.models.directory import ModelDirectory
from roost.gateway.translation import ollama_models
from roost.gateway.translation.ollama_request import OllamaBody
from roost.gateway.translation.to_chat import decode_body
from roost.infra.auth.callers import caller
from roost.infra.auth.roles import Role
from roost.v1.admin_pb2 import DescribeModelResponse

NDJSON: Final = (b"content-type", b"application/x-ndjson")
MAX_DESCRIBED: Final = 100  # of the loaded models, for /api/ps
_LATEST: Final = ":latest"
_CREATE: Final = (
    "Roost has no Modelfiles: run `roost models set MODEL 'variants.NAME.system=...'` for a name with its own settings, "
    "or serve a GGUF file with `roost serve FILE`"
)
_PUSH: Final = "Roost does not publish models: use Ollama itself, or upload the GGUF file to Hugging Face"
BLOBS_PATH: Final = "/api/blobs/"  # the body is a whole model, and is not read
_INSTEAD: Final = {
    "/api/create": _CREATE,
    BLOBS_PATH: _CREATE,
    "/api/copy": "Roost does not copy models: give the model another name with `roost models set MODEL aliases=NAME`",
    "/api/push": _PUSH,
    "/api/me": _PUSH,  # `ollama push` asks this first
}


class ModelManager:
    """Pulls and deletes models for operators. With `is_open`, also for callers without a key: behind a proxy, an address proves nothing."""

    def __init__(self, client: RoostClient, *, is_open: bool) -> None:
        self._client = client
        self._is_open = is_open

    def pull(self, call: HttpCall, source: str) -> AsyncGenerator[tuple[int, int]]:
        """Start `pull_model` for the request's caller. Raises NotAllowed."""
        return pull_model(self._client, source, on_behalf_of=self._trusted(call, "add a model: use `roost pull`"))

    async def update_notice(self, call: HttpCall, source: str) -> bytes:
        """Return a status line if the hub has a newer revision of a pulled model and the caller may change models, or else b""."""
        with suppress(NotAllowed):
            if command := await update_command(self._client, source, on_behalf_of=self._trusted(call, "update a model")):
                return json.dumps({"status": f"the hub has a newer revision; to roll it out, run: {command}"}).encode() + b"\n"
        return b""

    async def remove(self, call: HttpCall, name: str) -> None:
        """Remove a model and its downloaded files, or an alias, for the request's caller. Raises NotAllowed, and as `remove_model` does."""
        operator = self._trusted(call, "remove a model: use `roost models remove`")
        await remove_model(self._client, name, on_behalf_of=operator, only_pulled=not operator)

    async def describe(self, name: str) -> DescribeModelResponse:
        """Return what a worker says of a model, or nothing if the coordinator cannot be asked."""
        with suppress(RoostError):
            return await self._client.admin.describe(name)
        return DescribeModelResponse()

    def _trusted(self, call: HttpCall, action: str) -> str:
        """Return the name of a caller who may change the models, or "" for one without a key. Raises NotAllowed."""
        identity = caller.get()
        is_trusted = self._is_open if identity is None else identity.role is Role.OPERATOR
        if call.header(b"origin") or not is_trusted:
            who = "a web page" if call.header(b"origin") else str(identity or "a caller without a key")
            raise NotAllowed(who, f"{action} or an operator's key, or start Roost with --allow-pull")
        return "" if identity is None else identity.name


def management_handlers(backend: Backend, manager: ModelManager) -> dict[tuple[str, str], Handler]:
    """Return the handlers, keyed by HTTP method and path."""
    routes = _Routes(backend, manager)
    return {
        ("POST", "/api/show"): routes.show,
        ("POST", "/api/pull"): routes.pull,
        ("DELETE", "/api/delete"): routes.delete,
        ("GET", "/api/tags"): routes.tags,
        ("GET", "/api/ps"): routes.running,
        **{("POST", path): partial(_refuse, advice) for path, advice in _INSTEAD.items()},
    }


class _PullBody(OllamaBody):
    stream: bool | None = None


class _Routes:
    def __init__(self, backend: Backend, manager: ModelManager) -> None:
        self._backend = backend
        self._manager = manager

    async def tags(self, _: HttpCall) -> Reply:
        yield await list_response({}, "models", ollama_models.tags(listed(await self._backend.visible_models())), end="\n")

    async def running(self, _: HttpCall) -> Reply:
        loaded = ollama_models.loaded(await self._backend.visible_models())
        descriptions = await asyncio.gather(*(self._manager.describe(each.model.name) for each in loaded[:MAX_DESCRIBED]))
        yield json_line(ollama_models.running(loaded, descriptions, time.time()))

    async def show(self, call: HttpCall) -> Reply:
        snapshot = await self._snapshot(decode_body(call.body, OllamaBody)[0])
        yield json_line(ollama_models.show(snapshot, await self._manager.describe(snapshot.model.name)))

    async def delete(self, call: HttpCall) -> Reply:
        request = decode_body(call.body, OllamaBody)[0]
        model = (await self._snapshot(request)).model
        name, _ = await resolve(self._backend.models, request)
        if model.is_found and name not in model.chosen_aliases:
            why = f"Roost did not download {model.name}, so it stays: remove it with its own program, as with `ollama rm` on Ollama itself"
            raise ApiError(400, "invalid_request_error", "invalid_field", why, "model")
        await self._manager.remove(call, name)
        await self._backend.models.update(0.0)
        yield FullResponse(200, [], [b""])

    async def pull(self, call: HttpCall) -> Reply:
        """Add a hub model, and stream its download's progress."""
        request = decode_body(call.body, _PullBody)[0]
        source = hub_source(check_model_name(request.model or request.name))
        if source and not (hub_file(source).tag or hub_file(source).path):
            source += _LATEST  # Ollama takes only GGUF files
        if source and request.stream is not False and (notice := await self._manager.update_notice(call, source)):
            yield StreamStart([NDJSON])
            yield notice + b'{"status": "success"}\n'
            return
        if (steps := await self._start_pull(call, request, source)) is None:
            yield json_line({"status": "success"})
            return
        digest = f"sha256:{hashlib.sha256(source.encode()).hexdigest()}"  # clients keep a bar for each
        async with aclosing(steps):
            await anext(steps)  # an error up to here keeps its status
            if request.stream is not False:
                yield StreamStart([NDJSON])
            async for done_bytes, total_bytes in steps:
                sizes = {"status": f"pulling {digest[7:19]}", "digest": digest, "total": total_bytes, "completed": done_bytes}
                if request.stream is not False:
                    yield json.dumps(sizes if total_bytes else {"status": "pulling manifest"}).encode() + b"\n"
        await self._backend.models.update(0.0)
        yield json_line({"status": "success"}) if request.stream is False else b'{"status": "success"}\n'

    async def _start_pull(self, call: HttpCall, request: OllamaBody, source: str) -> AsyncGenerator[tuple[int, int]] | None:
        """Return a pull's steps, or None for a served model with nothing to download. Raises NotAllowed or ApiError."""
        try:
            served = await self._snapshot(request)
        except UnknownModel as error:
            if source:
                return self._manager.pull(call, source)
            advice = "Roost cannot pull from Ollama's library: pull its GGUF file as hf.co/ORG/REPO:QUANT, or pull it with Ollama itself"
            hint = f"; or did you mean {', '.join(error.nearest)}?" if error.nearest else ""
            raise ApiError(404, "invalid_request_error", "model_not_found", f"{error.name}: {advice}{hint}", "model") from None
        if source and served.model.download_bytes and names_of(source)[0] in served.names:
            with suppress(NotAllowed):  # its first request downloads it
                return self._manager.pull(call, source)
        return None

    async def _snapshot(self, request: OllamaBody) -> ModelSnapshot:
        """Return the requested model, if the caller may see it. Raises UnknownModel."""
        visible = await self._backend.visible_models()
        models = {name: snapshot for snapshot in visible for name in snapshot.names}
        name, _ = await resolve(self._backend.models, request)
        if name not in models:
            name = request.model or request.name  # its spelling would show that a model exists
            raise UnknownModel(name, nearest_names(name, [each.model.name for each in listed(visible)]))
        return models[name]


async def resolve(models: ModelDirectory, request: OllamaBody) -> tuple[str, str]:
    """Return the cluster's name for the requested model, and its engine ("" if unknown). `:latest` may be left out or added."""
    name = check_model_name(request.model or request.name)
    spellings = name, name.removesuffix(_LATEST) if name.endswith(_LATEST) else name + _LATEST
    for each in spellings:
        if engine := await models.engine_of(each):
            return each, engine
    for each in spellings:
        if models.has_name(other := await models.spelled(each)):
            return other, await models.engine_of(other)
    return min(spellings, key=len), ""


def json_line(value: object) -> FullResponse:
    """Return a whole response with one line of JSON."""
    return FullResponse(200, [JSON], [json.dumps(value).encode() + b"\n"])


async def _refuse(advice: str, _: HttpCall) -> Reply:
    yield FullResponse(400, [JSON], [json.dumps({"error": advice}).encode()])
