"""One call to the cluster: the deciders in order, the last good one first, each with its share of the time."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager
from typing import TypeVar

import grpc

from roost.client.errors import CallTimedOut, ClusterUnreachable, Failure
from roost.client.transport.channels import CannotConnect, ChannelCache, connect
from roost.client.transport.targets import Target
from roost.cluster.errors import NotLeading, ServerStopping
from roost.cluster.worker_state import MAX_WHY
from roost.flow.config import REACH_TIMEOUT_S
from roost.flow.schedulers import SchedulerPool
from roost.service.auth.delegation import delegation_metadata
from roost.service.errors import DETAILS_KEY, from_rpc_error

ANOTHER_ANSWERS = (ServerStopping, NotLeading)  # a refusal of the one that was asked, not of the question
LOOK_PATIENCE_S = 1.0  # a decider answers what is asked of its view in milliseconds, with thousands of workers in tens of them
DIAGNOSIS_S = 1.0  # a failure is not to be explained for longer than that
WATCH_CALL_S = 300.0  # one watching call lives this long and is followed by the next

Request = TypeVar("Request")
Response = TypeVar("Response")
Unary = Callable[[grpc.aio.Channel], grpc.aio.UnaryUnaryMultiCallable[Request, Response]]
Stream = Callable[[grpc.aio.Channel], grpc.aio.UnaryStreamMultiCallable[Request, Response]]

_TRANSPORT_CODES = frozenset({
    grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED, grpc.StatusCode.UNKNOWN, grpc.StatusCode.INTERNAL,
    grpc.StatusCode.DEADLINE_EXCEEDED,
})  # fmt: skip


def has_details(error: grpc.aio.AioRpcError) -> bool:
    """Whether the status carries `google.rpc` details: then a Roost server said no, and not the way to it."""
    return any(key == DETAILS_KEY for key, _ in error.trailing_metadata() or ())


def is_transport_failure(error: grpc.aio.AioRpcError) -> bool:
    """Whether nobody answered: not reached, or the connection broke, or the time ran out."""
    return error.code() in _TRANSPORT_CODES and not has_details(error)


def is_token_rejected(error: grpc.aio.AioRpcError) -> bool:
    """Return whether the server rejected the caller's token.

    On a stream that has already had a response, the token was revoked after the stream opened. A new stream is worth one attempt: it
    presents the token file's current token, which may have been rotated.
    """
    return error.code() is grpc.StatusCode.UNAUTHENTICATED


def why(error: grpc.aio.AioRpcError) -> str:
    """The transport's own words, short: the last of several chained causes."""
    if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        return "did not answer in time"
    return (error.details() or error.code().name).rpartition("last error: ")[2][:MAX_WHY]


async def why_not_connected(target: Target, failed: CannotConnect) -> str:
    """The system's own words for why nothing can be connected there: gRPC's are long and come late."""
    try:
        async with asyncio.timeout(DIAGNOSIS_S):
            _, writer = await asyncio.open_connection(target.host, target.port)
    except TimeoutError:
        return "no answer to a connection attempt"
    except socket.gaierror:
        return "the host name is not known"
    except OSError as error:
        return os.strerror(error.errno) if error.errno else str(error)
    writer.close()
    if failed.is_timeout:  # such as a stopped process: the system takes connections for it
        return "it accepts connections but does not answer"
    return (
        "something listens there that does not speak gRPC as we do "
        "(another service, TLS on one side only, or a certificate that is not trusted)"
    )


async def accepts_connections(address: str) -> bool:
    """Whether a process listens at HOST:PORT. The kernel accepts connections for it even while it gets no CPU."""
    host, _, port = address.rpartition(":")
    try:
        async with asyncio.timeout(DIAGNOSIS_S):
            _, writer = await asyncio.open_connection(host.strip("[]"), int(port))
    except (OSError, ValueError, OverflowError):
        return False
    writer.close()
    return True


def failure_of(target: Target, error: grpc.aio.AioRpcError) -> Failure:
    """What is noted before the next target is tried. Raises the refusal where another one would refuse, too."""
    if is_transport_failure(error):
        return Failure(str(target), why(error))
    refusal = from_rpc_error(error)
    if isinstance(refusal, ANOTHER_ANSWERS):
        return Failure(str(target), str(refusal))
    raise refusal from error


class NotAnswered(Exception):
    """One target was not reached, did not answer in time, or is stopping; another one may answer."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(str(failure))
        self.failure = failure


class ClusterCaller:
    """Calls whichever decider answers. Owns no state of its own: `deciders` remembers who does, `channels` the connections.

    `fallen` is called when one did not.
    """

    def __init__(self, deciders: SchedulerPool[Target], channels: ChannelCache, fallen: Callable[[], None] = lambda: None) -> None:
        self._fallen = fallen
        self._deciders = deciders
        self._channels = channels

    async def call(
        self,
        rpc: Unary[Request, Response],
        request: Request,
        *,
        timeout_s: float,
        is_repeatable: bool = True,
        patience_s: float = LOOK_PATIENCE_S,
        on_behalf_of: str = "",
    ) -> Response:
        """The first answer. Raises what the server refused with, ClusterUnreachable, or CallTimedOut.

        Each but the last is left after `patience_s` without an answer, if the call is repeatable.

        `is_repeatable` is False for what takes long and should not be started again elsewhere: such a call is not repeated when
        its time is up, and the whole time belongs to the first target that can be reached.
        `on_behalf_of` names the operator that a gateway makes the call for.
        """
        failures: list[Failure] = []
        metadata = delegation_metadata(on_behalf_of)
        deadline = self._now() + timeout_s
        order = self._deciders.order()
        for position, target in enumerate(order):
            left_s = max(0.001, deadline - self._now())
            others = len(order) - position - 1
            share_s = min(patience_s, left_s / (others + 1)) if others and is_repeatable else left_s
            try:
                return await self._ask(target, rpc, request, timeout_s=share_s, is_repeatable=is_repeatable, metadata=metadata)
            except NotAnswered as error:
                failures.append(error.failure)
                self._deciders.failed(target, self._now())
                self._fallen()
        raise ClusterUnreachable(failures)

    @staticmethod
    def _now() -> float:
        return asyncio.get_running_loop().time()

    async def _ask(
        self,
        target: Target,
        rpc: Unary[Request, Response],
        request: Request,
        *,
        timeout_s: float,
        is_repeatable: bool,
        metadata: tuple[tuple[str, str], ...],
    ) -> Response:
        """The answer of that target. Raises what it refused with, NotAnswered, CallTimedOut."""
        try:
            async with self._connected(target, timeout_s) as channel:
                answer = await rpc(channel)(request, timeout=timeout_s, metadata=metadata or None)
        except CannotConnect as error:
            raise NotAnswered(Failure(str(target), await why_not_connected(target, error))) from error
        except grpc.aio.AioRpcError as error:
            raise NotAnswered(self._failure(target, error, timeout_s=timeout_s, is_repeatable=is_repeatable)) from error
        self._deciders.answered(target, self._now())
        return answer

    async def stream(self, rpc: Stream[Request, Response], request: Request, *, timeout_s: float) -> AsyncGenerator[Response, None]:
        """Answers of the first target that gives one, for at most `timeout_s`; ends then. Raises as `call` does."""
        failures: list[Failure] = []
        for target in self._deciders.order():
            is_answering = False
            try:
                async with aclosing(self._answers_of(target, rpc, request, timeout_s)) as answers:
                    async for answer in answers:
                        is_answering = True
                        yield answer
            except CannotConnect as error:
                failures.append(Failure(str(target), await why_not_connected(target, error)))
            except grpc.aio.AioRpcError as error:
                if is_answering and (error.code() is grpc.StatusCode.DEADLINE_EXCEEDED or is_token_rejected(error)):
                    return
                failures.append(self._failure(target, error, timeout_s=timeout_s, is_repeatable=True))
                if is_answering:
                    break
            else:
                return
        raise ClusterUnreachable(failures)

    async def _answers_of(
        self, target: Target, rpc: Stream[Request, Response], request: Request, timeout_s: float
    ) -> AsyncGenerator[Response, None]:
        async with self._connected(target, REACH_TIMEOUT_S) as channel:
            call = rpc(channel)(request, timeout=timeout_s)
            try:
                async for answer in call:
                    self._deciders.answered(target, self._now())
                    yield answer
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
                    self._deciders.answered(target, self._now())  # a refusal is an answer
                raise

    def _failure(self, target: Target, error: grpc.aio.AioRpcError, *, timeout_s: float, is_repeatable: bool) -> Failure:
        """What is noted before the next target is tried. Raises where no other target should be."""
        is_time = error.code() is grpc.StatusCode.DEADLINE_EXCEEDED and is_transport_failure(error)
        if is_time and not is_repeatable:
            raise CallTimedOut(f"the call to {target}", timeout_s) from error
        return failure_of(target, error)
