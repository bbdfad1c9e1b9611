"""The one loop that runs a request on a model server: take a slot, call, read, report stalls, and export, pause or retry.

What differs between forwarded HTTP requests, generations and embeddings is in their `Translation`.
"""

from abc import ABC, abstractmethod
from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple

from roost.cluster.errors import NotServedHere
from roost.relay.messages import HttpRequest
from roost.relay.routes import CHAT, MESSAGES, Route, Task
from roost.worker.engines.interface import Events, Finished, GenerationEvent, Paused, Resume, Stalled
from roost.worker.engines.server_request import ServerRequest, ServerTraits
from roost.worker.engines.upstream.client import Call, UpstreamClient
from roost.worker.engines.upstream.slots import RequestOrigin
from roost.worker.engines.upstream.sse import StreamParser


class PreparedCall(NamedTuple):
    """A call to send, and the parser of its response. See `SlotPool.take` for `slot_text`."""

    route: Route
    http: HttpRequest
    parser: StreamParser
    slot_text: bytes | None
    origin: RequestOrigin


class Translation(ABC):
    """Turns one request into calls to a model server, and their responses into events.

    `resume` is the output from before a failover that the call continues. Set `is_stopped` to end a call before its server does.
    """

    def __init__(self, request_id: str, resume: Resume | None = None) -> None:
        self.request_id = request_id
        self.resume = resume
        self.is_stopped = False

    @abstractmethod
    async def prepare(self, running: ServerRequest, parser: StreamParser | None) -> PreparedCall:
        """Build the next call. `parser` is that of a response that was paused."""

    @abstractmethod
    def park_key(self, identity: Hashable) -> Hashable:
        """Return the key under which a retry finds the call if it is left now, or None if a retry could not use it."""

    @abstractmethod
    def begin(self, call: Call[Any], running: ServerRequest) -> None:
        """Take the call, which may be one that an earlier attempt has left with its own parser."""

    @abstractmethod
    def take(self, data: bytes) -> Sequence[GenerationEvent]:
        """Return the events for what the call has just read."""

    def tokens_to_export(self) -> int | None:
        """Return the rough length of the KV cache, or None if the response is so far that it should end here."""
        return None

    @abstractmethod
    async def end(self) -> Sequence[GenerationEvent] | None:
        """Return the events that remain after the call, or None to send the request again in another form."""

    @abstractmethod
    def finished(self) -> Finished:
        """Return the last event."""


async def run_request(client: UpstreamClient, traits: ServerTraits, request: Translation, paused: Paused | None = None) -> Events:  # noqa: C901
    """Run a request until it has finished, or until it ends with `Exported` or `Paused`."""
    rest = None
    async with client:
        while rest is None:
            with ServerRequest(client, traits, paused) as running:
                prepared = await request.prepare(running, None if paused is None else paused.parser)
                if prepared.route.task is not Task.TOKENIZE:
                    shortage = await running.take_slot(prepared.http, prepared.slot_text, prepared.origin, request.resume)
                    if shortage is not None:
                        yield running.lacking(shortage, prepared.parser)
                        return
                if prepared.route is MESSAGES and running.avoids_cache:  # the gateway then sends a chat
                    raise NotServedHere(f"llama.cpp cannot avoid its cache on {MESSAGES.path}", f"forward to {CHAT.path}")
                identity = prepared.origin.owner, running.identity_of(prepared.http.body)
                body = running.body_for(prepared.http.body)
                call = client.reattach(request.park_key(identity))
                if call is None:
                    prepared.http.body = body
                    call = client.call(prepared.route, prepared.http, request.request_id, prepared.parser)
                running.attach(call)
                request.begin(call, running)
                with call:
                    while not (call.is_ended or request.is_stopped or running.is_exporting):
                        data = await call.read()
                        if call.is_stalled:
                            call.park_key = request.park_key(identity)
                            yield Stalled(f"{client.server} accepts requests but does not respond to them")
                        for event in request.take(data):
                            yield event
                if running.is_exporting and (tokens := request.tokens_to_export()) is not None:
                    yield await running.export(tokens)
                    return
                if not request.is_stopped and (pause := running.pause()) is not None:
                    yield pause
                    return
                rest = await request.end()
            paused = None
        for event in rest:
            yield event
    yield running.finished(request.finished())
