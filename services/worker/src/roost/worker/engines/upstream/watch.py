"""Track a model server's signs of life: probe it while it has pending requests and sends nothing, and tell when silence is excused."""

import asyncio
import contextlib
import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, Protocol, runtime_checkable

import aiohttp

from roost.infra.http.client import HttpClient
from roost.worker.engines.upstream.server import Server, TtftLimit
from roost.worker.timeouts import scaled_timeout

PROBES: Final = 2  # consecutive failed probes before the server is lost; a single one may be a brief pause
MAX_COPY_S: Final = 600.0  # a server that takes longer to write or read a KV cache counts as silent
CHECKS_PER_TIMEOUT: Final = 10  # checks per `check_timeout_s`


@dataclass(slots=True, eq=False)
class PendingRequest:
    """A request that a server is working on. Its owner sets `prefill_s`, the time that its prefill may take, to 0 at its first token."""

    sent_at: float
    prefill_s: float
    has_response: bool = False


class ServerWatch:
    """Tracks a model server's pending requests, its last activity, and whether it has been declared dead.

    `ttft` estimates how long prefills may take; without it, no request stalls. No request counts as stalled before the server has been
    silent for `min_stall_s`.
    """

    def __init__(self, server: Server, client: HttpClient, ttft: TtftLimit | None = None, min_stall_s: float = 0.0) -> None:
        self.ttft = ttft
        self._min_stall_s = min_stall_s
        self._server = server
        self._client = client
        self._now = asyncio.get_running_loop().time
        self._pending: set[PendingRequest] = set()
        self._side_calls: list[float] = []  # until when each excuses the server's silence
        self._last_activity_at = 0.0  # time of any data from the server
        self._last_work_at = self._copied_at = -math.inf
        self._owed_since = math.inf
        self._has_stalled = False
        self._silent_until = 0.0
        self._went_silent = asyncio.Event()
        self.has_standby = False  # the server is silent and another replica serves, so every call without output stalls; set by callers
        self.last_output_at = 0.0  # time of the model's last output; read-only for callers
        self.has_stalled_stream = False  # a stream has stopped midway since then; read-only for callers
        self._lost: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    @property
    def is_streaming(self) -> bool:
        """Whether any response is being streamed."""
        return any(one.has_response for one in self._pending)

    @property
    def has_request(self) -> bool:
        """Whether any request waits on the server."""
        return bool(self._pending)

    @property
    def is_silent(self) -> bool:
        """Whether a request has stalled, with no sign of the engine since. After `timeout_s`, the server gets another chance."""
        return self._now() < self._silent_until

    async def wait_silent(self) -> None:
        """Wait until `is_silent`."""
        while not self.is_silent:
            self._went_silent.clear()
            await self._went_silent.wait()

    @property
    def why_lost(self) -> str:
        """Why the server was declared dead, or "" if it was not."""
        return self._lost.result() if self._lost.done() else ""

    @property
    def owes_output_since(self) -> float:
        """Since when requests have waited without any output or copying, or infinity. Requests that stalled and left still count."""
        return max(self._owed_since, self.last_output_at, self.copied_at)

    @property
    def copied_at(self) -> float:
        """When the server was last writing or reading a KV cache."""
        return self._now() if self.is_copying else self._copied_at

    @property
    def silent_s(self) -> float:
        """For how long the server has sent nothing, not counting times without a pending request."""
        return self._now() - self._last_activity_at

    @property
    def has_side_call(self) -> bool:
        """Whether a management call is waiting for the server."""
        return bool(self._side_calls)

    @property
    def is_copying(self) -> bool:
        """Whether the server is writing or reading a KV cache. llama.cpp then sends no output for any request."""
        return bool(self._side_calls) and self._now() < max(self._side_calls)

    @contextlib.contextmanager
    def side_call(self, *, is_copy: bool) -> Iterator[None]:
        """Record that a management call waits for the server during the block. A copy of a KV cache counts as the server's work."""
        until = self._now() + MAX_COPY_S if is_copy else -math.inf
        self._side_calls.append(until)
        try:
            yield
        finally:
            self._side_calls.remove(until)
            if is_copy:
                self._last_activity_at = self._copied_at = self._now()

    def begin_request(self, characters: int) -> PendingRequest:
        """Mark a request with a prompt of this length as waiting on the server, until `end_request`."""
        request = PendingRequest(self._now(), 0.0 if self.ttft is None else self.ttft.prefill_limit_s(characters))
        if not self._pending:  # silence is measured from here
            self._last_activity_at = request.sent_at
        self._owed_since = min(self._owed_since, request.sent_at)
        self._pending.add(request)
        return request

    def end_request(self, request: PendingRequest) -> None:
        """Record that a request no longer waits on the server. Idempotent."""
        self._pending.discard(request)
        if not (self._pending or self._has_stalled):
            self._owed_since = math.inf

    def prefills_due_at(self) -> float:
        """Return the time until which a pending request's prefill may hold up all output."""
        since = max(self.last_output_at, self.copied_at)
        return max((max(one.sent_at, since) + one.prefill_s for one in self._pending if one.prefill_s), default=-math.inf)

    def excused_until(self) -> float:
        """Return the time before which no request counts as stalled. Computing excuses at most half of `timeout_s`, as a hang may spin."""
        since = self.owes_output_since if self._pending else self.last_output_at
        worked_until = min(self._last_work_at, since + self._server.timeout_s / 2)
        return max(self.prefills_due_at(), max(since, worked_until) + self._min_stall_s)

    def record_activity(self) -> None:
        """Record that the server sent something, such as response headers."""
        self._last_activity_at = self._now()

    def record_output(self) -> None:
        """Record output of the model. Headers and errors are none, because a server's front end sends them without its engine."""
        self._last_activity_at = self.last_output_at = self._now()
        self._has_stalled = self.has_stalled_stream = False
        self._silent_until = 0.0

    def record_late_response(self) -> None:
        """Record that the server has responded to a request whose caller had left."""
        self._silent_until = 0.0

    def record_work(self) -> None:
        """Record that the server's processes are computing. A server with one thread responds to no probe meanwhile."""
        self._last_activity_at = self._last_work_at = self._now()

    def record_stall(self, *, is_midway: bool) -> None:
        """Record that a request has waited too long. `is_midway`: it had received output before."""
        self._has_stalled = True
        self.has_stalled_stream |= is_midway
        self._silent_until = self._now() + self._server.timeout_s
        self._went_silent.set()

    def clear_suspicion(self) -> None:
        """Record that the server has passed a probe of its engine. Its requests' own limits keep running."""
        self._has_stalled = self.has_stalled_stream = False
        self._silent_until = 0.0
        if not self._pending:
            self._owed_since = math.inf

    def mark_lost(self, why: str) -> None:
        """Declare the server dead. Only the first reason is kept."""
        if not self._lost.done():
            self._lost.set_result(why)

    async def wait_lost(self) -> str:
        """Monitor the model server until it is considered dead, and return the reason.

        The server is health-checked whenever it has pending requests but sends nothing.
        """
        pause_s = self._server.check_timeout_s / CHECKS_PER_TIMEOUT
        failed_probes = 0
        while not self._lost.done():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    return await asyncio.shield(self._lost)
            is_failed = self._is_silent(pause_s) and not await self._responds(2 * pause_s) and self._is_silent(pause_s)
            failed_probes = failed_probes + 1 if is_failed else 0
            if failed_probes >= PROBES:
                self.mark_lost(f"{self._server} accepts requests but has not responded for {self.silent_s:.0f} s")
        return self._lost.result()

    def _is_silent(self, for_s: float) -> bool:
        return bool(self._pending) and self.silent_s >= for_s

    async def _responds(self, within_s: float) -> bool:
        """Return whether the server responds to GET /models in time, with any status."""
        try:
            async with (
                scaled_timeout(within_s),
                await self._client.send("GET", f"{self._server.base_url}/models"),
            ):
                return True
        except TimeoutError, aiohttp.ClientError:
            return False


@runtime_checkable
class Watched(Protocol):
    """A loaded model whose server's signs of life are tracked."""

    @property
    def watch(self) -> ServerWatch: ...
