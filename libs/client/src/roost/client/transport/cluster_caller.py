"""Call the cluster with failover: try each scheduler in turn, starting with the last that responded."""

import asyncio
import os
import socket
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager
from typing import Final

import grpc

from roost.client.errors import CallTimedOut, ClusterUnreachable, Failure
from roost.client.transport.channels import CannotConnect, ChannelCache, connect
from roost.cluster.errors import NotLeading, ServerStopping
from roost.cluster.worker_state import MAX_FAILURE_TEXT
from roost.flow.config import REACH_TIMEOUT_S, SCHEDULER_FAILOVER_S
from roost.flow.schedulers import SchedulerPool, Target
from roost.infra.auth.callers import delegation_metadata
from roost.infra.errors import DETAILS_KEY, from_rpc_error
from roost.infra.rpc.tls_diagnosis import diagnose_tls
from roost.infra.tls import TlsFiles

TRY_NEXT_ERRORS = (ServerStopping, NotLeading)  # errors specific to one scheduler; another may accept the request
READ_ATTEMPT_TIMEOUT_S = 1.0  # a scheduler serves a read in milliseconds, or tens of ms with thousands of workers
DIAGNOSIS_S = 1.0  # time limit for diagnosing a failed connection
WATCH_CALL_S = 300.0  # a watch call is renewed after this long

type Unary[Request, Response] = Callable[[grpc.aio.Channel], grpc.aio.UnaryUnaryMultiCallable[Request, Response]]
type Stream[Request, Response] = Callable[[grpc.aio.Channel], grpc.aio.UnaryStreamMultiCallable[Request, Response]]

_TRANSPORT_CODES = frozenset({
    grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED, grpc.StatusCode.UNKNOWN, grpc.StatusCode.INTERNAL,
    grpc.StatusCode.DEADLINE_EXCEEDED,
})  # fmt: skip
CHECK: Final = "/grpc.health.v1.Health/Check"
_SERVICE: Final = b"roost.v1.Scheduler"
# a HealthCheckRequest, pre-encoded because the client does not depend on its package
SCHEDULER: Final = bytes((0x0A, len(_SERVICE))) + _SERVICE
SERVING: Final = b"\x08\x01"  # HealthCheckResponse


def has_details(error: grpc.aio.AioRpcError) -> bool:
    """Return whether the status has `google.rpc` details, which means that it came from a Roost server and not the transport."""
    return any(key == DETAILS_KEY for key, _ in error.trailing_metadata() or ())


def is_transport_failure(error: grpc.aio.AioRpcError) -> bool:
    """Return whether the call got no response: the server was unreachable, the connection broke, or the deadline passed."""
    return error.code() in _TRANSPORT_CODES and not has_details(error)


def is_token_rejected(error: grpc.aio.AioRpcError) -> bool:
    """Return whether the server rejected the caller's authentication token.

    If this happens in the middle of a stream, or after the token file has changed, the token may have been rotated since the call began.
    The caller should then retry with a new call, which reads the token file again.
    """
    return error.code() is grpc.StatusCode.UNAUTHENTICATED


def describe_transport_error(error: grpc.aio.AioRpcError) -> str:
    """Return a short description of a transport error: the last of its chained causes."""
    if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        return "did not respond in time"
    return (error.details() or error.code().name).rpartition("last error: ")[2][:MAX_FAILURE_TEXT]


async def diagnose_connection(target: Target, failed: CannotConnect, tls: TlsFiles | None) -> str:
    """Diagnose a failed connection with a plain TCP connect, since gRPC's own errors are verbose and slow to arrive."""
    try:
        async with asyncio.timeout(DIAGNOSIS_S):
            _, writer = await asyncio.open_connection(target.host, target.port)
    except TimeoutError:
        return "the connection attempt timed out"
    except socket.gaierror:
        return "the host name is not known"
    except OSError as error:
        return os.strerror(error.errno) if error.errno else str(error)
    writer.close()
    if failed.is_timeout:  # e.g. a stopped process, whose connections the kernel still accepts
        return "it accepts connections but does not respond"
    if tls is not None and (mismatch := await diagnose_tls(target.host, target.port, tls, DIAGNOSIS_S)):
        return mismatch
    causes = "a stopped container behind it, another service, TLS on one side only, or a certificate that is not trusted"
    return f"the port is open but the gRPC handshake failed ({causes})"


async def accepts_connections(address: str) -> bool:
    """Return whether HOST:PORT accepts a TCP connection. The kernel accepts connections even for a process that is starved of CPU."""
    host, _, port = address.rpartition(":")
    try:
        async with asyncio.timeout(DIAGNOSIS_S):
            _, writer = await asyncio.open_connection(host.strip("[]"), int(port))
    except OSError, ValueError, OverflowError:
        return False
    writer.close()
    return True


def failure_of(target: Target, error: grpc.aio.AioRpcError) -> Failure:
    """Convert a scheduler's gRPC error to a `Failure` record if another scheduler might succeed. Otherwise raise the decoded error."""
    if is_transport_failure(error):
        return Failure(str(target), describe_transport_error(error))
    rejection = from_rpc_error(error)
    if isinstance(rejection, TRY_NEXT_ERRORS):
        return Failure(str(target), str(rejection))
    raise rejection from error


class TargetUnavailable(Exception):
    """One scheduler was unreachable, timed out or is stopping. Another scheduler may still respond."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(str(failure))
        self.failure = failure


class ClusterCaller:
    """Sends each RPC to the first scheduler that responds. Calls `on_failure` when a scheduler fails to respond to a unary RPC.

    `on_behalf_of` is the default for `call`.
    """

    def __init__(
        self,
        schedulers: SchedulerPool[Target],
        channels: ChannelCache,
        on_failure: Callable[[], None] = lambda: None,
        on_behalf_of: str = "",
    ) -> None:
        self._on_behalf_of = on_behalf_of
        self._on_failure = on_failure
        self._schedulers = schedulers
        self._channels = channels

    async def call[Request, Response](
        self,
        rpc: Unary[Request, Response],
        request: Request,
        *,
        timeout_s: float,
        is_repeatable: bool = True,
        attempt_timeout_s: float = READ_ATTEMPT_TIMEOUT_S,
        on_behalf_of: str = "",
    ) -> Response:
        """Make a unary call and return the first response. Raises the server's error, ClusterUnreachable or CallTimedOut.

        Schedulers are tried in turn. By default, each except the last gets at most `attempt_timeout_s`. Pass `is_repeatable=False` for long
        operations that must not start twice: the first reachable scheduler gets all of `timeout_s`, and a timeout is not retried.
        `on_behalf_of` names the user for whom a gateway makes the call.
        """
        failures: list[Failure] = []
        metadata = delegation_metadata(on_behalf_of or self._on_behalf_of)
        deadline = self._now() + timeout_s
        order = self._schedulers.order()
        for position, target in enumerate(order):
            left_s = max(0.001, deadline - self._now())
            others = len(order) - position - 1
            share_s = min(attempt_timeout_s, left_s / (others + 1)) if others and is_repeatable else left_s
            try:
                return await self._call_target(target, rpc, request, timeout_s=share_s, is_repeatable=is_repeatable, metadata=metadata)
            except TargetUnavailable as error:
                failures.append(error.failure)
                self._schedulers.record_failure(target, self._now())
                self._on_failure()
        raise ClusterUnreachable(failures)

    @staticmethod
    def _now() -> float:
        return asyncio.get_running_loop().time()

    async def _call_target[Request, Response](
        self,
        target: Target,
        rpc: Unary[Request, Response],
        request: Request,
        *,
        timeout_s: float,
        is_repeatable: bool,
        metadata: tuple[tuple[str, str], ...],
    ) -> Response:
        """Make a unary call to one scheduler. Raises the server's error, TargetUnavailable or CallTimedOut."""
        token = self._channels.token_version()
        try:
            async with self._connected(target, timeout_s) as channel:
                response = await rpc(channel)(request, timeout=timeout_s, metadata=metadata or None)
        except CannotConnect as error:
            raise TargetUnavailable(Failure(str(target), await diagnose_connection(target, error, self._channels.tls))) from error
        except grpc.aio.AioRpcError as error:
            if is_token_rejected(error) and token != self._channels.token_version():
                return await self._call_target(target, rpc, request, timeout_s=timeout_s, is_repeatable=is_repeatable, metadata=metadata)
            raise TargetUnavailable(self._failure(target, error, timeout_s=timeout_s, is_repeatable=is_repeatable)) from error
        self._schedulers.record_success(target, self._now())
        return response

    async def stream[Request, Response](
        self, rpc: Stream[Request, Response], request: Request, *, timeout_s: float
    ) -> AsyncGenerator[Response]:
        """Yield the responses of a streaming RPC from the first scheduler that responds, for at most `timeout_s`. Raises like `call`."""
        failures: list[Failure] = []
        for target in self._schedulers.order():
            has_responded = False
            try:
                async with aclosing(self._stream_target(target, rpc, request, timeout_s)) as responses:
                    async for response in responses:
                        has_responded = True
                        yield response
            except CannotConnect as error:
                failures.append(Failure(str(target), await diagnose_connection(target, error, self._channels.tls)))
            except grpc.aio.AioRpcError as error:
                if has_responded and (error.code() is grpc.StatusCode.DEADLINE_EXCEEDED or is_token_rejected(error)):
                    return
                failures.append(self._failure(target, error, timeout_s=timeout_s, is_repeatable=True))
                if has_responded:
                    break
            else:
                return
        raise ClusterUnreachable(failures)

    async def watch[Request, Response](
        self, rpc: Stream[Request, Response], request: Request, *, pause_s: float
    ) -> AsyncGenerator[Response]:
        """Yield the responses of a streaming RPC, and call it again `pause_s` after each stream ends. Raises like `call`."""
        while True:
            async with aclosing(self.stream(rpc, request, timeout_s=WATCH_CALL_S)) as responses:
                async for response in responses:
                    yield response
            await asyncio.sleep(pause_s)  # avoids a tight loop if the server ends the stream immediately

    async def _stream_target[Request, Response](
        self, target: Target, rpc: Stream[Request, Response], request: Request, timeout_s: float
    ) -> AsyncGenerator[Response]:
        async with self._connected(target, REACH_TIMEOUT_S) as channel:
            call = rpc(channel)(request, timeout=timeout_s)
            try:
                async for response in call:
                    self._schedulers.record_success(target, self._now())
                    yield response
            finally:
                call.cancel()

    @asynccontextmanager
    async def _connected(self, target: Target, timeout_s: float) -> AsyncIterator[grpc.aio.Channel]:
        address = str(target)
        async with self._channels.lease(address) as channel:
            try:
                await connect(channel, min(REACH_TIMEOUT_S, timeout_s))
                yield channel
            except CannotConnect:
                self._channels.forget(address)
                raise
            except grpc.aio.AioRpcError as error:
                if is_transport_failure(error):
                    self._channels.forget(address)
                else:
                    self._schedulers.record_success(target, self._now())  # a rejection proves that the scheduler is alive
                raise

    def _failure(self, target: Target, error: grpc.aio.AioRpcError, *, timeout_s: float, is_repeatable: bool) -> Failure:
        """Convert a scheduler's gRPC error to a `Failure` record if the call may be retried on another scheduler. Otherwise raise."""
        is_timeout = error.code() is grpc.StatusCode.DEADLINE_EXCEEDED and is_transport_failure(error)
        if is_timeout and not is_repeatable:
            raise CallTimedOut(f"the call to {target}", timeout_s) from error
        return failure_of(target, error)


class SchedulerProber:
    """Probe failed schedulers with health checks, so that they are used again once they respond consistently.

    Runs a background probing task while any scheduler is marked as failed.
    """

    def __init__(self, schedulers: SchedulerPool[Target], channels: ChannelCache) -> None:
        self._schedulers = schedulers
        self._channels = channels
        self._probing: asyncio.Task[None] | None = None

    def ensure_probing(self) -> None:
        """Start the background task that health-checks failed schedulers, if any has failed and the task is not running yet."""
        if self._schedulers.next_probe() is not None and (self._probing is None or self._probing.done()):
            self._probing = asyncio.create_task(self._probe(), name="scheduler probes")

    async def close(self) -> None:
        if self._probing is not None:
            self._probing.cancel()
            await asyncio.wait({self._probing})

    async def _probe(self) -> None:
        clock = asyncio.get_running_loop().time
        while (at := self._schedulers.next_probe()) is not None:
            await asyncio.sleep(max(0.0, at - clock()))
            await asyncio.gather(*map(self._probe_target, self._schedulers.to_probe(clock())))

    async def _probe_target(self, target: Target) -> None:
        clock = asyncio.get_running_loop().time
        if await self._is_serving(target):
            self._schedulers.record_success(target, clock())
        else:
            self._schedulers.record_failure(target, clock())

    async def _is_serving(self, target: Target) -> bool:
        """Return whether the scheduler's gRPC health check reports SERVING. A scheduler that is warming up or stopping does not."""
        address = str(target)
        async with self._channels.lease(address) as channel:
            check: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(CHECK)
            try:
                await connect(channel, SCHEDULER_FAILOVER_S)
                return await check(SCHEDULER, timeout=SCHEDULER_FAILOVER_S) == SERVING
            except CannotConnect:
                self._channels.forget(address)  # the next probe reconnects
                return False
            except grpc.aio.AioRpcError:
                return False
