"""Run a background request that is not streamed as a stream, so that a stop keeps its output, and join that stream for its client."""

from collections.abc import Callable
from contextlib import aclosing
from typing import Final

import msgspec

from roost.flow.errors import GenerationInterrupted
from roost.gateway.forwarding.failover import RequestSummary, summarize_json
from roost.gateway.http.call import JSON, FullResponse, RawHeaders, Reply, StreamStart
from roost.gateway.http.errors import ApiError
from roost.relay.deltas import JoinedResponse
from roost.relay.json_fields import is_set, join_object, raw, split_object
from roost.relay.routes import CHAT, COMPLETIONS, Route
from roost.relay.sse import split_events

ATTEMPTS: Final = 3  # of a stream that cannot be continued after all; its client has seen nothing, so it may start again


def as_stream(route: Route, summary: RequestSummary) -> bytes | None:
    """Return the body that asks for a stream, or None if that could not be continued or would lose text."""
    if summary.is_stream or route not in (CHAT, COMPLETIONS):
        return None
    fields = split_object(summary.body)
    if is_set(fields, "stop"):  # at `max_tokens`, a 0.6.0 worker's stream lacks what could begin a stop string
        return None
    body = join_object({**fields, "stream": raw(True), "stream_options": raw({"include_usage": True})})
    return body if summarize_json(route, body).can_continue else None


async def joined(route: Route, send: Callable[[], Reply]) -> FullResponse:
    """Return the response to the stream that `send` starts. Raises as that does."""
    for _ in range(ATTEMPTS - 1):
        try:
            return await _join(route, send())
        except GenerationInterrupted as error:
            if error.is_timeout:
                raise
        except ApiError as error:
            if error.code != "generation_interrupted":
                raise
    return await _join(route, send())


async def _join(route: Route, reply: Reply) -> FullResponse:
    response, headers, whole = JoinedResponse(is_chat=route is CHAT), RawHeaders(), None
    async with aclosing(reply):
        async for item in reply:
            if isinstance(item, FullResponse):  # an error
                whole = item
            elif isinstance(item, StreamStart):
                headers = [each for each in item.headers if each[0] != b"content-type"]
            else:
                for _, event in split_events(item):
                    response.add(event or {})
    return whole or FullResponse(200, [JSON, *headers], [msgspec.json.encode(response.whole())])
