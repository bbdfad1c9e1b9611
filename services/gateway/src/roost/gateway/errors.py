"""Translate the client library's errors into gRPC statuses for the gateway's callers."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final

import grpc

from roost.client import CallTimedOut, ClusterUnreachable, GenerationInterrupted, NoWorkerTookIt
from roost.cluster.errors import RoostError
from roost.infra.errors import RemoteError, retry_after_s

REQUEST_MEMORY_FACTOR: Final = 5  # copies of a request held during its call: 2 in gRPC, its text, and 2 sent to the worker
_STATUS: Final[Mapping[type[RoostError], grpc.StatusCode]] = {
    CallTimedOut: grpc.StatusCode.DEADLINE_EXCEEDED,
    ClusterUnreachable: grpc.StatusCode.UNAVAILABLE,
    GenerationInterrupted: grpc.StatusCode.ABORTED,
    NoWorkerTookIt: grpc.StatusCode.UNAVAILABLE,
}


@contextmanager
def translate_errors() -> Iterator[None]:
    """Give client-side errors (timeout, unreachable cluster) a matching gRPC status. Server rejections pass through unchanged."""
    try:
        yield
    except tuple(_STATUS) as error:
        kind = CallTimedOut if isinstance(error, GenerationInterrupted) and error.is_timeout else type(error)
        is_busy = isinstance(error, NoWorkerTookIt) and error.retry_after_s  # every worker's queue was full
        raise RemoteError(
            grpc.StatusCode.RESOURCE_EXHAUSTED if is_busy else _STATUS[kind], str(error), kind.reason, retry_after_s(error)
        ) from error
