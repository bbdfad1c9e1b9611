"""Track open HTTP requests and gRPC calls, so that shutdown, a revoked token or `roost cancel` can end them with an error."""

import asyncio
import contextlib
from types import TracebackType
from typing import Self

from roost.cluster.errors import RoostError, ServerStopping
from roost.gateway.requests.request import NAME, interrupt_of_call, is_call_interrupted
from roost.service.rpc.interceptors import Behaviour, Context, WrappingInterceptor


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
