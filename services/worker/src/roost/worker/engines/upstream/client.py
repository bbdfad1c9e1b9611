"""Make inference calls to one model server.

A server that still lists its models but sends no output may be hung or just slow. The call is then *stalled*, and its caller may fail
over. It stays open (*parked*) for a while, so that a retry on this worker does not make the server repeat its work. To save CPU, one timer
checks the timeouts of all calls.
"""

import asyncio
import json
import math
from collections.abc import Hashable
from typing import Any, Final, cast
from urllib.parse import quote, urlsplit

from roost.cluster.errors import EngineFailed, InvalidField, RoostError
from roost.cluster.model_spec import ModelSpec
from roost.infra.http.client import ConnectFailed
from roost.relay.routes import MAX_RESPONSE_BYTES, Headers, HttpRequest, Route, StreamFormat, Task, header_of
from roost.worker.engines.upstream.errors import is_html, status_in_event
from roost.worker.engines.upstream.pool import LAST_BYTES_S, ConnectionPool, Exchange, ResponseFailed
from roost.worker.engines.upstream.segments import SegmentedResponse
from roost.worker.engines.upstream.server import STALL_BACKOFF, STALLED_TTFT_WEIGHT, Server, request_id_header
from roost.worker.engines.upstream.sse import StreamParser
from roost.worker.engines.upstream.watch import ServerWatch

CHECK_S: Final = 0.25  # interval between timeout checks
PARKED_S: Final = 10.0  # how long a parked call waits for its caller's return, once its response has started
USAGE_WAIT_S: Final = 2.0  # wait for usage after the finish reason, from a server that sends no [DONE] and keeps the connection open
MAX_ERROR_BYTES: Final = 1024 * 1024
_JSON: Final = (("content-type", "application/json; charset=utf-8"),)


class Call[P: StreamParser]:
    """One request to a model server. Call `read` until `is_ended`, then `result`. Leaving its `with` block ends or parks the request.

    The caller may set these before the first `read`:

    - `may_stall`: silence before the first output is a stall. A response that is not streamed may take any time.
    - `may_stall_midway`: so is later silence. Servers hold back the parts of a tool call.
    - `is_single`: the response has one choice, so its finish reason ends it.
    - `park_key`: the key under which a retry finds the call if it is left while stalled, or None.
    - `response`: the response of which this call is a segment, or None. The parser gets only what that passes on.
    """

    def __init__(self, client: UpstreamClient, route: Route, http: HttpRequest, parser: P) -> None:
        self.parser = parser
        self.may_stall = http.is_stream
        self.may_stall_midway = self.is_single = False
        self.park_key: Hashable = None
        self.response: SegmentedResponse | None = None
        self.is_stream: bool | None = None  # whether the response is one, known from its first bytes
        self.has_output = self.is_stalled = self.is_ended = self.is_interrupted = False
        self.waiting_since = math.inf
        self._client, self._route, self._http, self._watch = client, route, http, client.watch
        self._parts: list[bytes] = []  # of a response that is not a stream
        self._size = self._stalls = 0
        self._pending = self._watch.begin_request(len(http.body))
        ttft = self._watch.ttft
        self._stall_s = math.inf if ttft is None else ttft.ttft_limit_s(len(http.body), is_suspected=client.has_silent_parked_call)
        self.exchange = client.pool.send(http.method, http.path, http.headers, http.body, self._watch.record_activity)

    def __enter__(self) -> None:
        self._client.calls.add(self)

    def __exit__(self, *_: object) -> None:
        self._client.calls.discard(self)
        if self.is_stalled and self.park_key is not None:
            self._client.park(self)
        else:
            self.close()

    def close(self) -> None:
        """End the request, which makes the server stop generating. After a last event, let the response end, to reuse its connection."""
        self._watch.end_request(self._pending)
        if self.exchange.is_complete:
            return
        if self.parser.is_over or (self.response is not None and self.response.whole is not None):
            asyncio.get_running_loop().call_later(LAST_BYTES_S, self.exchange.close)
        else:
            self.exchange.close()

    def interrupt(self) -> None:
        """Stop the server's work on a `response`, which the next `read` then pauses. One that has arrived whole is left alone."""
        if not self.exchange.is_complete:
            self.is_interrupted = True
            self._watch.end_request(self._pending)
            self.exchange.close()
            self.exchange.wake()

    async def read(self) -> bytes:  # noqa: C901 - runs for every token
        """Wait for the server, and return the stream's new events. Return b"" if there are none, as when `is_stalled` has become true.

        Raises InvalidField if a response that is not a stream is too large.
        """
        exchange, parser, self.is_stalled = self.exchange, self.parser, False
        if not (exchange.buffered_bytes or exchange.is_complete or exchange.error or self.is_interrupted):
            self.waiting_since = self._client.now()
            await exchange.changed()
            self.waiting_since = math.inf
            if self.is_stalled:
                return b""
        data, is_last = exchange.take(), exchange.is_complete
        self.is_ended = is_last or exchange.error is not None
        if self.is_interrupted and not self.is_stream:
            return self._read_segment(b"", is_last=False)
        if not self.is_stream and not self._read_start(data):
            if self.is_ended and self.response is not None and exchange.error is None:
                self._parts = [self.response.take_whole(exchange.status, b"".join(self._parts))]
                parser.broken = self.response.broken
            return b""
        counted = parser.events
        passed = data if self.response is None else self._read_segment(data, is_last=is_last)
        events = parser.feed(passed) if passed else b""
        if self.response is not None:
            parser.broken = parser.broken or self.response.broken
        if is_last and not parser.broken:
            events += parser.feed(b"")
        if parser.events:  # comments count too, once the engine has shown that it works
            self._pending.prefill_s = 0.0
        if parser.events > counted or (data and (counted or not events or self._route.task is not Task.GENERATE)):
            self._watch.record_output()  # not for an opening event, which a server's front end sends without its engine
        if events and not self.has_output:
            self._record_first_output()
        if parser.is_over or parser.broken:
            self.is_ended = True
        return events

    def _read_segment(self, data: bytes, *, is_last: bool) -> bytes:
        """Pass a part of the stream through `response`, and return the events for the parser."""
        response = cast("SegmentedResponse", self.response)
        passed = response.feed(data, is_end=is_last)
        if self.is_interrupted:
            response.interrupt()
        self.is_ended |= response.is_paused or response.is_over
        if response.whole is not None:  # the stream was only for counting
            self.is_stream, self._parts, self.exchange.headers = False, [response.whole], _JSON
        return passed

    def _read_start(self, data: bytes) -> bool:
        """Buffer a response that is not a stream. Return whether `data` starts a stream instead."""
        exchange = self.exchange
        self._pending.has_response = bool(exchange.status)
        if self.is_stream is None and (data.strip() or self.is_ended):
            self.is_stream = _is_event_stream(exchange, data, self._route, is_wanted=self._http.is_stream)
            if self.is_stream:
                return True
        self._parts.append(data)
        self._size += len(data)
        if exchange.status >= 300:
            self.is_ended |= self._size > MAX_ERROR_BYTES
        elif self._size > MAX_RESPONSE_BYTES:
            raise InvalidField("body", f"has a response of more than {MAX_RESPONSE_BYTES} bytes; send a smaller batch")
        elif data and self._route.task is not Task.TOKENIZE and self._http.method == "POST":
            self._watch.record_output()
            if self.may_stall and not self.has_output:
                self._record_first_output()
        return False

    def _record_first_output(self) -> None:
        self.has_output = True
        if (ttft := self._watch.ttft) is not None:
            # A TTFT that included a stall counts less, so that one hang does not inflate later limits.
            ttft_s = (self._client.now() - self._pending.sent_at) * (STALLED_TTFT_WEIGHT if self._stalls else 1.0)
            ttft.record_ttft(len(self._http.body), ttft_s)
            self._stall_s = ttft.token_gap_limit_s(ttft_s) * STALL_BACKOFF**self._stalls

    def check_timeouts(self, now: float, *, may_stall: bool) -> None:
        """End or stall the call if it has waited too long."""
        server, parser, watch = self._client.server, self.parser, self._watch
        timeout_s = server.timeout_s if parser.events else server.first_output_timeout_s
        is_done = self.is_single and bool(parser.finish_reason) and not parser.has_early_reason
        if now - self.waiting_since >= (min(timeout_s, USAGE_WAIT_S) if is_done else timeout_s):
            self.exchange.fail(ResponseFailed(f"no response for {timeout_s:g} s (options.timeout_s)"))
        elif (
            may_stall
            and not is_done
            and (self.may_stall_midway if self.has_output else self.may_stall)
            and now - max(self.waiting_since, watch.last_output_at, watch.copied_at) >= self._stall_s
        ):
            watch.record_stall(is_midway=parser.events > 0)
            if watch.ttft is not None and not (self._stalls or self.has_output):  # the first limit may have been that of a suspect server
                self._stall_s = max(self._stall_s, watch.ttft.ttft_limit_s(len(self._http.body)))
            self.is_stalled, self._stalls, self._stall_s = True, self._stalls + 1, self._stall_s * STALL_BACKOFF
            self.exchange.wake()
        elif watch.has_standby and watch.is_silent and not (self._stalls or self.has_output) and self.waiting_since < math.inf:
            self.is_stalled, self._stalls = True, 1
            self.exchange.wake()

    def result(self) -> tuple[int, Headers, bytes] | None:
        """Return the status, headers and body of a response that was not a stream, or None after a stream. Raises EngineFailed.

        An error that a stream starts with becomes a response with its status. Whether a stream ended too early is for the caller to judge.
        """
        client, exchange, parser = self._client, self.exchange, self.parser
        if self.is_stream and parser.is_whole and self.has_output and not parser.has_early_reason:
            return None  # the text is complete, so a later error does not matter
        if parser.broken and not self.has_output and parser.broken.error is not None:
            error = parser.broken.error
            return status_in_event(error), (("content-type", "application/json"),), json.dumps({"error": error}).encode()
        if parser.broken:
            raise EngineFailed(client.name, f"the server reported an error in its stream: {parser.broken}")
        if exchange.error and not (parser.is_over or (self.response is not None and self.response.is_over)):
            raise client.failure(exchange.error)
        if self.is_stream:
            return None
        body, self._parts = b"".join(self._parts), []
        if exchange.status < 300 and is_html(header_of(exchange.headers, "content-type")):
            raise EngineFailed(client.name, f"{client.server} responded with an HTML page; check the path and port in its source")
        return exchange.status, exchange.headers, body


class ServerOwner:
    """The engine that started or manages a server. It may know more about a failure than the client does."""

    async def diagnose(self, error: RoostError | None) -> None:
        """Raise a better error than `error`, such as that the server has crashed, if there is one. None stands for a relayed error."""

    def record_success(self) -> None:
        """Record that the server has completed a request."""


class UpstreamClient:
    """Makes one model's calls to its server. Run each request inside `async with`, so that `owner` diagnoses its failure."""

    def __init__(self, spec: ModelSpec, server: Server, pool: ConnectionPool, watch: ServerWatch) -> None:
        self.name, self.server, self.watch = spec.name, server, watch
        self.pool = pool
        self.owner = ServerOwner()
        self.calls: set[Call[Any]] = set()
        self.is_open = True
        self._loop = asyncio.get_running_loop()
        self.now = self._loop.time
        self._base_path, self._root_path = (quote(urlsplit(url).path, safe="/%:@") for url in (server.base_url, server.root_url))
        self._max_parked = spec.max_parallel
        self._parked: dict[Hashable, Call[Any]] = {}
        self._timer: asyncio.TimerHandle | None = None

    async def __aenter__(self) -> None:
        if not self.is_open:
            await self.owner.diagnose(error := self._ended())
            raise error

    async def __aexit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, RoostError):
            await self.owner.diagnose(error)

    @property
    def is_waiting(self) -> bool:
        """Whether any request is waiting for data from the server right now."""
        return any(call.waiting_since < math.inf for call in self.calls)

    @property
    def has_silent_parked_call(self) -> bool:
        """Whether a call has stalled and still has no output, which makes the server suspect."""
        return bool(self._parked) and not all(map(_has_started, self._parked.values()))

    def call[P: StreamParser](self, route: Route, http: HttpRequest, request_id: str, parser: P) -> Call[P]:
        """Send a request. A path under /v1 is relative to the server's base URL, any other to its root. Raises EngineFailed."""
        if not self.is_open:
            raise self._ended()
        path = self._base_path + http.path[3:] if http.path.startswith("/v1/") else self._root_path + http.path
        if "{" in path:
            path = path.replace("{model}", quote(self.server.model, safe=""))
        headers = http.headers + request_id_header(request_id)
        if self._timer is None:
            self._timer = self._loop.call_later(CHECK_S, self._check_timeouts)
        return Call(self, route, HttpRequest(path + self.server.request_query, http.body, headers, http.method, http.is_stream), parser)

    def park(self, call: Call[Any]) -> None:
        """Keep a stalled call open for `reattach`. Beyond the model's concurrency, close the oldest."""
        if call.park_key in self._parked or len(self._parked) >= self._max_parked:
            self._parked.pop(call.park_key if call.park_key in self._parked else next(iter(self._parked))).close()
        if self.is_open:
            self._parked[call.park_key], call.waiting_since = call, self.now()
        else:
            call.close()

    def reattach(self, key: Hashable) -> Call[Any] | None:
        """Remove and return the call that was parked under `key`, or None."""
        call = self._parked.pop(key, None) if self._parked else None
        if call is not None:
            call.waiting_since = math.inf
        return call

    def failure(self, error: Exception) -> Exception:
        """Return the Roost error for a failed exchange."""
        if isinstance(error, ConnectFailed):
            why = f"{self.server} cannot be reached: {error}"
            is_lost = not self.watch.is_streaming  # a server that is still streaming is only out of connections
            if is_lost:
                self.watch.mark_lost(why)
            return EngineFailed(self.name, why, is_model_lost=is_lost)
        return EngineFailed(self.name, f"the request to {self.server} failed: {error}") if type(error) is ResponseFailed else error

    def _check_timeouts(self) -> None:
        now = self.now()
        may_stall = bool(self.calls) and now >= self.watch.excused_until()
        for call in self.calls:
            call.check_timeouts(now, may_stall=may_stall)
        for key, call in list(self._parked.items()):
            if call.exchange.buffered_bytes:
                self.watch.record_late_response()
            if now - call.waiting_since >= (PARKED_S if _has_started(call) else self.server.timeout_s):
                self._parked.pop(key).close()
        self._timer = self._loop.call_later(CHECK_S, self._check_timeouts) if self.calls or self._parked else None

    def _ended(self) -> EngineFailed:
        why = self.watch.why_lost
        return EngineFailed(self.name, why or "it was unloaded", is_model_lost=bool(why))

    def close(self) -> None:
        """End all calls with EngineFailed, and reject new ones. Idempotent."""
        self.is_open = False
        for call in (*self.calls, *self._parked.values()):
            call.exchange.fail(self._ended())
            call.close()
        self._parked.clear()


def _has_started(call: Call[Any]) -> bool:
    return bool(call.has_output or call.exchange.buffered_bytes or call.exchange.error)


def _is_event_stream(exchange: Exchange, start: bytes, route: Route, *, is_wanted: bool) -> bool:
    """Return whether the response is a stream, by its content type or its first bytes: some servers label SSE as JSON."""
    if not 200 <= exchange.status < 300:
        return False
    content_type = header_of(exchange.headers, "content-type").lower()
    if content_type.startswith("text/event-stream"):
        return True
    is_json_lines = content_type.startswith("application/x-ndjson") and route.stream is StreamFormat.OPENAI
    return is_wanted and (is_json_lines or start.lstrip(b"\xef\xbb\xbf \r\n")[:1] in (b"d", b"e", b":"))
