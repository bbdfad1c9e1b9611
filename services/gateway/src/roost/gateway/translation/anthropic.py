"""Serve Anthropic's Messages API: forward each request, or translate it to a chat completion if the model server lacks that API."""

import time
from collections.abc import Callable, Iterator
from contextlib import aclosing, contextmanager
from dataclasses import replace
from functools import partial
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import LLAMA_SERVER
from roost.gateway.backend import Backend, is_route_missing, may_accept_translation
from roost.gateway.forwarding.failover import summarize_json
from roost.gateway.forwarding.system_text import with_plain_system_prompt
from roost.gateway.http.call import EVENT_STREAM, JSON, FullResponse, Handler, HttpCall, Reply, StreamStart
from roost.gateway.http.errors import ApiError
from roost.gateway.translation.anthropic_request import MessagesAsChat, offers_hosted_tools
from roost.gateway.translation.anthropic_response import MessageWriter, token_count
from roost.gateway.translation.from_chat import error_of, read_full_response, routing_headers, warning_headers
from roost.relay.routes import CHAT, COUNT_TOKENS, MESSAGES, Route

MISSING_ROUTE_S: Final = 60.0  # how long requests are translated without trying the server's own route
MAX_MISSING_ROUTES: Final = 4096
_OWN_NAMES: Final = {"thinking_budget_tokens": "thinking.budget_tokens", "stop": "stop_sequences"}


def anthropic_handlers(backend: Backend, clock: Callable[[], float] = time.monotonic) -> dict[tuple[str, str], Handler]:
    """Return the handlers of Anthropic's Messages API, keyed by HTTP method and path."""
    routes = _MessagesRoutes(backend, clock)
    return {(route.method, route.path): partial(routes.serve, route=route) for route in (MESSAGES, COUNT_TOKENS)}


class _MessagesRoutes:
    def __init__(self, backend: Backend, clock: Callable[[], float]) -> None:
        self._backend = backend
        self._clock = clock
        self._missing_until: dict[tuple[str, str], float] = {}  # by model and path, oldest first

    async def serve(self, call: HttpCall, route: Route) -> Reply:
        call, has_started = replace(call, body=with_plain_system_prompt(call.body)), False
        if await self._may_forward(call, route):
            try:
                async with aclosing(self._backend.send(call, route)) as reply:
                    async for item in reply:
                        if type(item) is FullResponse and item.status >= 400:
                            raise error_of(item)
                        has_started = True
                        yield item
            except (ApiError, InvalidField) as error:  # a status comes before any event, so the client has at most keep-alive comments
                if is_route_missing(error):
                    self._remember_missing(call, route)
                elif not (may_accept_translation(error) and offers_hosted_tools(call.body)):
                    raise
            else:
                return
        with _with_own_names():
            async with aclosing(self._message(call) if route is MESSAGES else self._count(call)) as reply:
                async for item in reply:
                    if not (has_started and type(item) is StreamStart):
                        yield item

    async def _may_forward(self, call: HttpCall, route: Route) -> bool:
        try:
            if self._missing_until and self._clock() < self._missing_until.get(_key(call, route), 0.0):
                return False
            # llama.cpp would offer a hosted tool to the model as a function, which the client cannot run.
            return not (offers_hosted_tools(call.body) and await self._backend.models.engine_of(_key(call, route)[0]) == LLAMA_SERVER)
        except InvalidField:  # the backend logs and reports it
            return True

    def _remember_missing(self, call: HttpCall, route: Route) -> None:
        key = _key(call, route)
        self._missing_until.pop(key, None)
        self._missing_until[key] = self._clock() + MISSING_ROUTE_S
        if len(self._missing_until) > MAX_MISSING_ROUTES:
            del self._missing_until[next(iter(self._missing_until))]

    async def _message(self, call: HttpCall) -> Reply:
        request = MessagesAsChat(call.body)
        writer, is_stream = MessageWriter(request.model, call.request_id, request.stop_sequences), request.is_stream
        body = request.chat_body(await self._backend.models.engine_of(request.model))
        warnings = warning_headers(request.warning())
        reply = self._backend.send(call, CHAT, body)
        del request  # a copy of the prompt
        if not is_stream:
            whole = await read_full_response(reply)
            yield FullResponse(200, [JSON, *routing_headers(whole.headers), *warnings], [writer.whole(whole)])
            return
        async with aclosing(reply):
            async for item in reply:
                if isinstance(item, FullResponse):
                    raise error_of(item)
                if isinstance(item, StreamStart):
                    yield StreamStart([EVENT_STREAM, *routing_headers(item.headers), *warnings])
                elif events := writer.feed(item):
                    yield events
        yield writer.finish()

    async def _count(self, call: HttpCall) -> Reply:
        whole = await read_full_response(self._backend.send(call, CHAT, MessagesAsChat(call.body).counting_body()))
        yield FullResponse(200, [JSON, *routing_headers(whole.headers)], [token_count(whole)])


@contextmanager
def _with_own_names() -> Iterator[None]:
    """Give a rejected field of the translated request the name that the client has sent."""
    try:
        yield
    except InvalidField as error:
        raise InvalidField(_OWN_NAMES.get(error.field, error.field), error.problem) from None


def _key(call: HttpCall, route: Route) -> tuple[str, str]:
    return summarize_json(COUNT_TOKENS, call.body).model, route.path  # that route has no prompt fields to copy
