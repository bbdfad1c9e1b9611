"""Map each HTTP request to its handler."""

import json
import re
from collections.abc import Awaitable, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from itertools import starmap
from typing import Final
from urllib.parse import parse_qsl

from starlette.types import Receive, Scope, Send

from roost.client import ModelSnapshot
from roost.cluster.errors import InvalidField, NotAllowed, NotIdentified, UnknownModel
from roost.cluster.models.listing import listed, shown_names
from roost.cluster.names import nearest_names
from roost.console.admin_relay import AdminCall, Respond
from roost.gateway.api.endpoint import HttpEndpoint
from roost.gateway.backend import Backend
from roost.gateway.http.call import JSON, FullResponse, Handler, HttpCall, Reply, list_response
from roost.gateway.http.errors import ApiError, style_of
from roost.gateway.peers.responses import SharedResponses
from roost.gateway.requests.generations import Generations
from roost.gateway.translation.anthropic import anthropic_handlers
from roost.gateway.translation.ollama import ollama_handlers
from roost.gateway.translation.ollama_management import ModelManager, management_handlers
from roost.gateway.translation.responses import responses_handlers
from roost.relay.routes import ROUTES, Route, find_route
from roost.service.auth.callers import caller
from roost.service.telemetry.tracing import enter_trace

HEALTH_PATHS: Final = ("/", "/health", "/healthz", "/v2/health/live", "/v2/health/ready")
ADMIN_PATH: Final = "/admin/v1/"
_MODEL_PATH: Final = "/v1/models/"
_V1_PREFIX: Final = re.compile(r"/*(?:v1/+)*")
_METHODS: Final = ("GET", "HEAD", "POST", "DELETE")


class HttpApplication:
    """The gateway's ASGI application. A path's API-specific handler (such as Anthropic's) takes precedence over plain forwarding."""

    def __init__(
        self,
        backend: Backend,
        generations: Generations,
        responses: SharedResponses,
        *,
        max_body_bytes: int,
        manager: ModelManager,
        admin: Respond | None = None,
    ) -> None:
        self._admin = admin
        self._backend = backend
        self._generations = generations
        self._endpoint = HttpEndpoint(generations, max_body_bytes)
        self._handlers: Mapping[tuple[str, str], Handler] = {
            **{(route.method, route.path): partial(backend.send, route=route) for route in ROUTES if "{" not in route.path},
            **{("GET", path): self._health for path in HEALTH_PATHS},
            ("GET", "/v1/models"): self._models,
            ("GET", _MODEL_PATH): self._models,
            ("GET", "/props"): self._props,
            **anthropic_handlers(backend),
            **ollama_handlers(backend),
            **management_handlers(backend, manager),
            **responses_handlers(backend, responses, generations.admission.request_memory),
        }
        self._prefixes = [
            path for _, path in self._handlers if path != "/" and path.endswith("/")
        ]  # each matches any suffix, such as an ID

    def __call__(self, scope: Scope, receive: Receive, send: Send) -> Awaitable[None]:  # not a coroutine, which every token would pass
        handler = self._handlers.get((scope["method"], scope["path"]))
        if handler is None and self._admin is not None and scope["path"].startswith(ADMIN_PATH):
            handler = partial(_manage, self._admin)
        elif handler is None:
            scope["path"] = self._canonical(scope["path"])
            handler = self._find(scope["method"], scope["path"]) or self._unlisted
        enter_trace(scope["headers"])
        return self._endpoint.serve(handler, style_of(scope["path"]), scope, receive, send)

    def _find(self, method: str, path: str) -> Handler | None:
        method = "GET" if method == "HEAD" else method
        known = next((prefix for prefix in self._prefixes if path.startswith(prefix)), path)
        if (handler := self._handlers.get((method, path)) or self._handlers.get((method, known))) is not None:
            return handler
        found = find_route(method, path)
        return None if found is None else partial(self._backend.send, route=found[0], path=found[1])

    def _methods(self, path: str) -> list[str]:
        return [method for method in _METHODS if self._find(method, path)]

    def _canonical(self, path: str) -> str:
        """Normalize a URL path to a known route, tolerating extra slashes and a missing or extra /v1 prefix."""
        under_v1 = "/v1/" + _V1_PREFIX.sub("", path, count=1)
        spellings = (path.rstrip("/") or "/", under_v1.rstrip("/"), under_v1[3:].rstrip("/"))
        return next((spelling for spelling in spellings if self._methods(spelling)), path)

    async def _unlisted(self, call: HttpCall) -> Reply:
        """Handle an unknown URL path: forward the request if its model's config lists the path in `options.routes`, else reject it."""
        if allowed := ", ".join(self._methods(call.path)):
            error = ApiError(405, "invalid_request_error", "unknown_url", f"{call.path} accepts {allowed}, not {call.method}")
            yield FullResponse(405, [JSON, (b"allow", allowed.encode())], [style_of(call.path).body(error)])
            return
        paths = ", ".join(sorted({path for _, path in self._handlers if path not in HEALTH_PATHS and path not in self._prefixes}))
        unknown = ApiError(404, "invalid_request_error", "unknown_url", f"unknown path; see options.routes, or use one of: {paths}")
        if call.method != "POST" or not await self._backend.may_forward(call.body):
            raise unknown
        try:
            async with aclosing(self._backend.send(call, Route(call.path))) as reply:
                async for item in reply:
                    yield item
        except InvalidField as error:
            if error.field != "path":
                raise
            raise unknown from None

    async def _health(self, _: HttpCall) -> Reply:
        """Report 503 while the gateway stops, so that a load balancer sends no more requests."""
        yield _json({"status": "stopping"}, 503) if self._generations.admission.is_stopping else _json({"status": "ok"})

    async def _models(self, call: HttpCall) -> Reply:
        """Serve /v1/models: list all models or describe one."""
        name, visible = call.path[len(_MODEL_PATH) :], await self._backend.visible_models()
        name = name and await self._backend.models.spelled(name)
        models = {
            each: snapshot
            for snapshot in (visible if name else listed(visible))
            for each in (snapshot.names if name else shown_names(snapshot.model))
        }
        if not name:
            yield await list_response({"object": "list"}, "data", starmap(_model_entry, models.items()))
        elif name in models:
            yield _json(_model_entry(name, models[name]))
        else:
            raise _unknown(name, visible)

    async def _props(self, call: HttpCall) -> Reply:
        """Serve the part of llama.cpp's /props from which agents read a model's context length."""
        visible = await self._backend.visible_models()
        name = dict(parse_qsl(call.query.decode("latin-1"))).get("model", "")
        if not name and len(shown := list(listed(visible))) == 1:
            name = shown[0].model.name
        if not name:
            raise InvalidField("model", "is required, as in /props?model=NAME")
        name = await self._backend.models.spelled(name)
        models = {each: snapshot for snapshot in visible for each in snapshot.names}
        if name not in models:
            raise _unknown(name, visible)
        tokens = models[name].model.context_tokens
        yield _json({"model_alias": name, "default_generation_settings": {"n_ctx": tokens} if tokens else {}})


def _unknown(name: str, models: Sequence[ModelSnapshot]) -> UnknownModel:
    """Build the error for an unknown name. It suggests only names that the listing shows."""
    shown = [each for snapshot in listed(models) for each in shown_names(snapshot.model)]
    return UnknownModel(name, nearest_names(name, shown))


def _model_entry(name: str, snapshot: ModelSnapshot) -> dict[str, object]:
    """Describe a model under one of its names. `root` is an alias's target, and `parent` a LoRA adapter's base."""
    context_tokens = 0 if snapshot.model.cannot_run and not snapshot.ready_on else snapshot.model.context_tokens
    return {
        "id": name,
        "object": "model",
        "created": 0,
        "owned_by": f"roost:{snapshot.model.engine}",
        "root": snapshot.model.name,
        "parent": snapshot.model.base or None,
        "max_model_len": context_tokens or None,
        **({"meta": {"n_ctx": context_tokens}} if context_tokens else {}),  # as llama.cpp gives it
        "loaded": bool(snapshot.ready_on),
        **({} if snapshot.model.group is None else {"models": snapshot.model.group.models}),
    }


async def _manage(respond: Respond, call: HttpCall) -> Reply:
    """Serve a management route. An address proves nothing here, since this port is often behind a proxy, so a credential is needed."""
    if (identity := caller.get()) is None:
        raise NotIdentified
    if call.header(b"origin"):  # a browser would add a client certificate by itself
        raise NotAllowed("a web page", "manage Roost through this port; use the console")
    parameters = dict(parse_qsl(call.query.decode("latin-1")))
    status, body, content_type = await respond(AdminCall(identity, call.method, call.path.removeprefix(ADMIN_PATH), parameters, call.body))
    yield FullResponse(status, [(b"content-type", content_type.encode()), (b"cache-control", b"no-store")], [body])


def _json(value: object, status: int = 200) -> FullResponse:
    return FullResponse(status, [JSON], [json.dumps(value).encode()])
