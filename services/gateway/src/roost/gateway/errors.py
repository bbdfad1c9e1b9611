"""What the gateway's own calls fail with, as the refusals that its gRPC callers know."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterator, Mapping
from contextlib import aclosing, contextmanager
from typing import Final

import grpc

from roost.client import CallTimedOut, ClusterUnreachable, Event, GenerationInterrupted, NoWorkerTookIt
from roost.cluster.errors import RoostError
from roost.service.errors import RemoteError

COPIES: Final = 5  # of a request while its call is served: two of gRPC's, its text, and the two that a worker is sent
_STATUS: Final[Mapping[type[RoostError], grpc.StatusCode]] = {
    CallTimedOut: grpc.StatusCode.DEADLINE_EXCEEDED,
    ClusterUnreachable: grpc.StatusCode.UNAVAILABLE,
    GenerationInterrupted: grpc.StatusCode.ABORTED,
    NoWorkerTookIt: grpc.StatusCode.UNAVAILABLE,
}


@contextmanager
def passing_on() -> Iterator[None]:
    """What a server refused passes as it is; what the client found out gets the status that says what helps."""
    try:
        yield
    except tuple(_STATUS) as error:
        raise RemoteError(_STATUS[type(error)], str(error), error.reason) from error


async def passed_on(events: AsyncGenerator[Event, None]) -> AsyncGenerator[Event, None]:
    """The events, whose errors are passed on."""
    with passing_on():
        async with aclosing(events):
            async for event in events:
                yield event
