"""Serve OpenAI's Responses API.

1. Expand references to stored responses, so that any worker can run the request.
2. Forward the request. If the model's server lacks the route, or rejects a coding agent's tools or system text on it, translate the
   request to a chat completion.
3. Store the response before the client sees its end, so that the next request can refer to it.
"""

import json
import time
import uuid
from collections.abc import Callable
from contextlib import ExitStack, aclosing
from typing import Final

from roost.cluster.errors import InvalidField, RoostError
from roost.cluster.model_spec import LLAMA_SERVER, may_have_http_server
from roost.gateway.backend import Backend, is_route_missing, may_accept_translation
from roost.gateway.http.call import BODY_COPIES, JSON, FullResponse, Handler, HttpCall, Reply, StreamStart
from roost.gateway.http.errors import ApiError, api_error_of, api_error_of_response
from roost.gateway.peers.response_store import BODY
from roost.gateway.peers.responses import Reserve, SharedResponses
from roost.gateway.translation.from_chat import warning_headers
from roost.gateway.translation.idle_events import IdleResponseEvents
from roost.gateway.translation.responses_conversation import NOT_STORED, ResponsesTurn, start_turn
from roost.gateway.translation.responses_from_chat import ResponseBuilder
from roost.gateway.translation.responses_to_chat import RESPONSES_NAMES, echoed_fields, needs_rearranging, translate_request
from roost.infra.auth.tenants import owner_of_caller
from roost.infra.process.request_memory import RequestMemory
from roost.relay.json_fields import is_set, split_object, value_of
from roost.relay.routes import CHAT, RESPONSES

TRANSLATE_FOR_S: Final = 60.0  # after a model's server lacked the route
MAX_TRANSLATED_MODELS: Final = 4096
STORED_COPIES: Final = 5  # of stored context while its request runs: itself, the expanded body, its translation, and 2 for the worker
_BY_ID: Final = f"{RESPONSES.path}/"


def responses_handlers(backend: Backend, store: SharedResponses, memory: RequestMemory) -> dict[tuple[str, str], Handler]:
    """Return the handlers of OpenAI's Responses API, keyed by HTTP method and path."""
    api = ResponsesApi(backend, store, memory, time.monotonic)
    return {("POST", RESPONSES.path): api.create, ("GET", _BY_ID): api.retrieve, ("DELETE", _BY_ID): api.delete}


class ResponsesApi:
    """The handlers of the Responses API. They raise RoostError and ApiError."""

    def __init__(self, backend: Backend, store: SharedResponses, memory: RequestMemory, clock: Callable[[], float]) -> None:
        self._backend = backend
        self._store = store
        self._memory = memory
        self._clock = clock
        self._translate_until: dict[str, float] = {}

    async def create(self, call: HttpCall) -> Reply:
        """Handle POST /v1/responses: run the model, and store its response for later requests to refer to."""
        held = ExitStack()
        has_started = False
        try:
            turn = await start_turn(call.body, self._store, owner_of_caller(), self._reserver(call, held))
            idle = IdleResponseEvents(lambda: _new_response(turn))
            async with aclosing(self._run(call, turn)) as reply:
                async for item in reply:
                    if isinstance(item, bytes):
                        yield turn.record_events(idle.feed(item))
                    elif isinstance(item, FullResponse):
                        if has_started:  # keep-alive comments of the forwarded attempt started the stream
                            raise api_error_of_response(item.status, item.body)
                        yield FullResponse(200, item.headers, [turn.record_body(item.body)]) if item.status == 200 else item
                    elif not has_started:
                        has_started = True
                        yield item
        except (ApiError, RoostError) as error:
            if not has_started:
                raise
            cause = error if isinstance(error, ApiError) else api_error_of(error)
            yield turn.failure_events(cause, _new_response(turn))
        finally:
            held.close()

    async def retrieve(self, call: HttpCall) -> Reply:
        """Handle GET /v1/responses/{id}: return a response that any gateway stored for the caller or its tenant."""
        response_id = call.path.removeprefix(_BY_ID)
        with ExitStack() as held:
            bodies = await self._store.read(owner_of_caller(), BODY, [response_id], self._reserver(call, held))
        if not bodies:
            raise _not_found(call)
        yield FullResponse(200, [JSON], [bodies[response_id]])

    async def delete(self, call: HttpCall) -> Reply:
        """Delete a stored response."""
        response_id = call.path.removeprefix(_BY_ID)
        if not await self._store.delete(owner_of_caller(), response_id):
            raise _not_found(call)
        yield FullResponse(200, [JSON], [json.dumps({"id": response_id, "object": "response", "deleted": True}).encode()])

    def _reserver(self, call: HttpCall, held: ExitStack) -> Reserve:
        """Return a function that counts stored context as this request's memory, until `held` closes."""
        own_bytes = BODY_COPIES * len(call.body)

        def reserve(stored_bytes: int) -> None:
            nonlocal own_bytes
            held.enter_context(self._memory.holding(STORED_COPIES * stored_bytes, own_bytes=own_bytes))
            own_bytes += STORED_COPIES * stored_bytes

        return reserve

    async def _run(self, call: HttpCall, turn: ResponsesTurn) -> Reply:
        """Forward a Responses API request to the model server. If the server cannot take it, retry the request as a chat completion.

        With such a retry, response headers may be yielded twice, once per attempt.
        """
        if await self._may_have_route(turn.model):
            rejection: FullResponse | None = None
            has_events = False
            try:
                async with aclosing(self._backend.send(call, RESPONSES, turn.body)) as reply:
                    async for item in reply:
                        if isinstance(item, FullResponse) and item.status >= 400:
                            rejection = item
                            continue
                        has_events = has_events or (isinstance(item, bytes) and b"data:" in item)
                        yield item
            except (ApiError, InvalidField) as error:
                if has_events or not self._falls_back(turn, error):
                    raise
            else:
                if rejection is None:
                    return
                if not self._falls_back(turn, api_error_of_response(rejection.status, rejection.body)):
                    yield rejection
                    return
        async with aclosing(self._translate(call, turn)) as reply:
            async for item in reply:
                yield item

    async def _may_have_route(self, model: str) -> bool:
        if self._clock() < self._translate_until.get(model, 0.0):
            return False
        engine = await self._backend.models.engine_of(model)
        return engine != LLAMA_SERVER and may_have_http_server(engine)  # the worker would decline llama.cpp's route

    def _falls_back(self, turn: ResponsesTurn, error: ApiError | InvalidField) -> bool:
        """Return whether to translate a request that failed with `error` on the server's own route, and remember a missing route."""
        if is_route_missing(error):
            self._remember_missing_route(turn.model)
            return True
        return may_accept_translation(error) and needs_rearranging(turn.body)

    async def _translate(self, call: HttpCall, turn: ResponsesTurn) -> Reply:
        chat = translate_request(turn.body)
        builder = ResponseBuilder(chat.echoed, chat.tools, uuid.uuid4().hex, int(time.time()))
        warnings = warning_headers(chat.warning)
        is_stream = False
        try:
            async with aclosing(self._backend.send(call, CHAT, chat.body)) as reply:
                async for item in reply:
                    if isinstance(item, StreamStart):
                        is_stream = True
                        yield StreamStart([*item.headers, *warnings])
                    elif isinstance(item, FullResponse):
                        yield FullResponse(200, [*item.headers, *warnings], [builder.whole(item.body)]) if item.status == 200 else item
                    elif events := builder.feed(item):
                        yield events
        except InvalidField as error:
            raise InvalidField(RESPONSES_NAMES.get(error.field, error.field), error.problem) from None
        if is_stream:
            yield builder.finish()

    def _remember_missing_route(self, model: str) -> None:
        self._translate_until.pop(model, None)
        self._translate_until[model] = self._clock() + TRANSLATE_FOR_S
        if len(self._translate_until) > MAX_TRANSLATED_MODELS:
            del self._translate_until[next(iter(self._translate_until))]


def _new_response(turn: ResponsesTurn) -> dict[str, object]:
    """Return the response object for a stream that must begin before the model's server has sent one."""
    head = {"id": f"resp_{uuid.uuid4().hex}", "object": "response", "created_at": int(time.time())}
    fields = split_object(turn.body)
    request = {name: value_of(fields, name, object) for name in fields if name != "input" and is_set(fields, name)}
    unknown = dict.fromkeys(("error", "incomplete_details", "previous_response_id", "usage"))
    return {**head, **echoed_fields(request), **unknown, "status": "in_progress", "output": []}


def _not_found(call: HttpCall) -> ApiError:
    response_id, _, rest = call.path.removeprefix(_BY_ID).partition("/")
    if rest:
        return ApiError(404, "invalid_request_error", "unknown_url", f"only GET and DELETE {_BY_ID}ID are supported for a stored response")
    return ApiError(404, "invalid_request_error", "response_not_found", f"response {response_id[:100]!r} was not found: {NOT_STORED}")
