"""Admit requests, and track the open ones so that a stop, a revoked token or `roost cancel` can end them with an error."""

import asyncio
import contextlib
import math
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from types import TracebackType
from typing import Final, Self
from weakref import WeakValueDictionary

from roost.cluster.decision import background_timeout
from roost.cluster.errors import (
    NoCapacity,
    RoostError,
    ServerStopping,
    TenantLimit,
)
from roost.flow.stream_events import Phase, Progress
from roost.gateway.peers.tenant_limits import SharedLimits
from roost.gateway.requests.request import NAME, GatewayLimits, ServedRequest, interrupt_of_call, is_call_interrupted
from roost.infra.auth.callers import caller
from roost.infra.auth.tenants import tenant_of_caller
from roost.infra.process.request_memory import RequestMemory
from roost.infra.rpc.interceptors import Behaviour, Context, WrappingInterceptor

RETRY_S: Final = 1.0  # retry delay when full; capacity frees up as soon as any request ends
BACKGROUND_SHARE: Final = 0.5  # of the requests and their memory; above this, background requests are rejected


class OpenRequest:
    """One running request, for the duration of an `async with` block. The gateway may interrupt it, as at shutdown."""

    def __init__(self, requests: OpenRequests) -> None:
        self._requests = requests
        self._timeout = asyncio.timeout(None)
        self.error: RoostError | None = None
        self._has_ended = False

    async def __aenter__(self) -> Self:
        self._requests.add(self)
        await self._timeout.__aenter__()
        interrupt_of_call.set(self.interrupt)
        is_call_interrupted.set(lambda: self.error is not None)
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._has_ended = True
        self._requests.remove(self)
        try:
            await self._timeout.__aexit__(kind, error, trace)
        except TimeoutError:
            assert self.error is not None  # noqa: S101  # only `interrupt` expires the timeout
            raise self.error from None
        finally:
            del self._timeout  # it holds the task, whose context holds this request

    def interrupt(self, error: RoostError) -> None:
        """Cancel the request, so that its `OpenRequests.track()` block raises `error`. Calling `interrupt()` again does nothing."""
        if self.error is None and not self._has_ended:
            self.error = error
            self._timeout.reschedule(0)  # in the past: expires in the next iteration of the event loop


class OpenRequests:
    """The requests that are running now, on all of the gateway's API ports."""

    def __init__(self) -> None:
        self._open: set[OpenRequest] = set()
        self._draining: set[OpenRequest] = set()
        self._drained = asyncio.Event()
        self._is_closed = False

    def track(self) -> OpenRequest:
        """Return a context manager that tracks a request. Entering it raises ServerStopping after `drain` has returned."""
        return OpenRequest(self)

    def add(self, request: OpenRequest) -> None:
        if self._is_closed:
            raise ServerStopping(NAME)
        self._open.add(request)

    def remove(self, request: OpenRequest) -> None:
        self._open.discard(request)
        self._draining.discard(request)
        if not self._draining:
            self._drained.set()

    async def wait_for_current(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for the requests that are open now."""
        await self._wait(set(self._open), timeout_s)

    async def _wait(self, requests: set[OpenRequest], timeout_s: float) -> None:
        self._draining = requests
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self._draining:
                    self._drained.clear()
                    await self._drained.wait()

    async def drain(self, grace_s: float) -> int:
        """Wait up to `grace_s` until no request is open, then interrupt all that remain. Return how many were interrupted."""
        await self._wait(self._open, grace_s)
        self._is_closed = True
        for request in self._open:
            request.interrupt(ServerStopping(NAME))
        return len(self._open)


class TrackingInterceptor(WrappingInterceptor):
    """Registers running gRPC calls so that shutdown can wait for them. Health and reflection streams are skipped, as they may never end."""

    def __init__(self, requests: OpenRequests) -> None:
        super().__init__()
        self._requests = requests

    def around(self, method: str, behaviour: Behaviour) -> Behaviour:
        if method.startswith("/grpc."):
            return behaviour

        async def tracked(request: object, context: Context) -> object:
            async with self._requests.track():
                try:
                    return await behaviour(request, context)
                except BaseExceptionGroup as group:
                    # A cancelled write closes the handler's generator. A TaskGroup in it reports that as a failure.
                    if group.split(GeneratorExit)[1] is not None:
                        raise
                    raise asyncio.CancelledError from None

        return tracked


class Admission:
    """Keeps the open requests within the gateway's and their tenants' limits. `on_full` is called for each that its memory rejects."""

    def __init__(self, limits: GatewayLimits, tenant_limits: SharedLimits, clock: Callable[[], float], on_full: Callable[[], None]) -> None:
        self.running: dict[ServedRequest, None] = {}  # oldest first
        self.request_memory = RequestMemory(limits.request_bytes, on_full)
        self.is_stopping = False
        self._limits = limits
        self._tenants = tenant_limits.tenants
        self._tenant_limits = tenant_limits
        self._clock = clock
        self._rate_turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()  # by tenant

    def is_background_caller(self) -> bool:
        """Return whether the present caller's key or tenant makes all its requests background work."""
        if (identity := caller.get()) is not None and identity.is_background:
            return True
        return self._tenants.is_enabled and self._tenants.limits(tenant_of_caller()).background

    def enter(self, served: ServedRequest) -> None:
        """Take a request, which must `leave` later. Raises NoCapacity, or ServerStopping for background work."""
        if served.is_background and self.is_stopping:
            raise ServerStopping(NAME)
        if len(self.running) >= self._limits.max_requests or (served.is_background and self._is_half_full()):
            kind = "background" if served.is_background else "concurrent"
            raise NoCapacity(f"{NAME} is at its limit for {kind} requests, with {len(self.running)} open", RETRY_S)
        self.running[served] = None

    def leave(self, served: ServedRequest) -> None:
        del self.running[served]

    def _is_half_full(self) -> bool:
        limits, held_bytes = self._limits, self.request_memory.bytes
        is_short_of_memory = len(self.running) > 0 and held_bytes > BACKGROUND_SHARE * limits.request_bytes
        return is_short_of_memory or len(self.running) >= BACKGROUND_SHARE * limits.max_requests

    def tenant_slot(self, served: ServedRequest) -> AbstractAsyncContextManager[None]:
        """Count a request against its tenant's limits for the duration of a block. Entering that raises TenantLimit."""
        if not self._tenants.is_enabled:
            return nullcontext()
        is_first_run = not served.replaces  # a translation or a fallback is the same request
        return self._tenant_limits.serving(served.tenant, is_background=served.is_background, takes_rate=is_first_run)

    async def wait_for_rate(self, served: ServedRequest) -> AsyncGenerator[Progress]:
        """Wait until a background request's tenant has some of its rate left, with a report each second.

        Raises NoCapacity at its wait limit or its timeout.
        """
        if not self._tenants.is_enabled or served.replaces:
            return
        limit_s = min(self._limits.background_wait_s, served.request.options.get("timeout_s") or math.inf)
        taking = asyncio.create_task(self._take_rate(served.tenant))
        try:
            while (waited_s := self._clock() - served.began_at) < limit_s:
                await asyncio.wait([taking], timeout=min(RETRY_S, limit_s - waited_s))
                if taking.done():
                    return
                yield Progress(Phase.QUEUED)
        finally:
            taking.cancel()
        raise background_timeout(waited_s)

    async def _take_rate(self, tenant: str) -> None:
        async with self._rate_turns.setdefault(tenant, asyncio.Lock()):
            while True:
                try:
                    return await self._tenant_limits.take_background_rate(tenant)
                except TenantLimit as limit:
                    await asyncio.sleep(min(RETRY_S, limit.retry_after_s))  # the limit may be raised meanwhile

    def stop(self) -> None:
        """Fail the HTTP health check, and end the background requests that wait. Other requests are still taken."""
        self.is_stopping = True
        for served in self.running:
            self.end_if_waiting(served)

    def end_if_waiting(self, served: ServedRequest) -> None:
        """End a background request that waits although the gateway is stopping, so that its client can send it to another."""
        if self.is_stopping and served.is_background and served.is_waiting and served.interrupt is not None:
            served.interrupt(ServerStopping(NAME))

    def end_background(self) -> None:
        """End the background requests whose clients have no output yet. Call this when the ports close, which they would prolong."""
        for served in self.running:
            if served.is_background and (served.request.is_joined or not served.tokens) and served.interrupt is not None:
                served.interrupt(ServerStopping(NAME))
