"""How much memory the requests that a process holds may take, waiting ones and running ones together."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from roost.cluster.errors import NoCapacity
from roost.cluster.sizes import format_size

RETRY_S: Final = 1.0  # the longest prompts take seconds to read


class RequestMemory:
    """State: the bytes that are held. One request is always taken, however long."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self.bytes = 0

    @contextmanager
    def holding(self, taken_bytes: int, coming_bytes: int = 0) -> Iterator[None]:
        """A request that takes so much is held inside; `coming_bytes` is what it takes more as it comes. Raises NoCapacity."""
        needed = taken_bytes + coming_bytes
        if self.bytes and self.bytes + needed > self._limit_bytes:
            raise NoCapacity(
                f"this request takes {format_size(needed)} of memory and others hold {format_size(self.bytes)} of "
                f"{format_size(self._limit_bytes)} (request_memory)",
                RETRY_S,
            )
        self.bytes += taken_bytes
        try:
            yield
        finally:
            self.bytes -= taken_bytes

    def __repr__(self) -> str:
        return f"<HeldRequests {format_size(self.bytes)} of {format_size(self._limit_bytes)}>"


def let_go(ended: BaseException) -> None:
    """Of a request that ended with an error, the memory. gRPC and tasks keep the error, its frames keep the request, and what they remember
    of errors keeps the frames: a circle, which would hold megabytes of a refused prompt until the garbage collector comes by.
    """
    left: list[BaseException | None] = [ended]
    while left:
        error = left.pop()
        if error is not None:
            left += [error.__context__, error.__cause__, *(error.exceptions if isinstance(error, BaseExceptionGroup) else ())]
            error.__traceback__ = error.__context__ = error.__cause__ = None
