"""Encode HTTP requests that a worker proxies to its model server (the `Worker.Forward` RPC), and decode the responses."""

from collections.abc import Callable
from dataclasses import dataclass

from roost.cluster.mobility import Mobility, mobility_of
from roost.relay.messages import HttpChunk, HttpRequest
from roost.v1 import worker_pb2


@dataclass(slots=True)
class Forward:
    """An HTTP request to be proxied to a model server.

    `prompt_start` is its prompt, or the start of it, and `session` the client's name for the conversation. Both only guide routing.

    `sent_text` is called before each attempt. It returns the output already streamed to the user and its token count, or ("", 0), so that a
    retry can continue from there.
    """

    http: HttpRequest
    prompt_start: bytes = b""
    sent_text: Callable[[], tuple[str, int]] = lambda: ("", 0)
    session: str = ""
    has_begun: Callable[[], bool] = lambda: False  # a stream then rather goes on with other defaults than fails

    @property
    def mobility(self) -> Mobility:
        """How the response could move, as far as the request shows."""
        return mobility_of(can_continue=self.http.can_continue, is_repeatable=self.http.is_deterministic)

    def to_wire(self, envelope: worker_pb2.GenerateRequest) -> worker_pb2.ForwardRequest:
        """Build the Forward RPC request for one attempt, including any text already streamed that the worker should continue."""
        http, (text, tokens) = self.http, self.sent_text()
        if text:
            envelope.generated.text, envelope.generated.tokens = text, tokens
        else:
            envelope.ClearField("generated")
        return worker_pb2.ForwardRequest(
            envelope=envelope,
            method=http.method,
            path=http.path,
            headers=[part for header in http.headers for part in header],
            body=http.body,
            stream=http.is_stream,
            continuable=http.can_continue,
            deterministic=http.is_deterministic,
            generate_defaults=http.has_generate_defaults,
            forwards_priority=http.server_priority > 0,
        )


def chunk_from_wire(wire: worker_pb2.HttpChunk) -> HttpChunk:
    """Decode one chunk of a model server's HTTP response, as relayed by a worker."""
    if not wire.status:
        return HttpChunk(wire.body, wire.tokens, wire.stream)
    flat = wire.headers[:]
    return HttpChunk(wire.body, wire.tokens, wire.stream, wire.status, tuple(zip(flat[::2], flat[1::2], strict=False)), wire.continuation)
