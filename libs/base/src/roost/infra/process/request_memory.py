"""Limit the total memory used by a process's queued and running requests."""

from collections.abc import Callable
from typing import Final, Self

from roost.cluster.errors import NoCapacity
from roost.cluster.sizes import format_size

RETRY_S: Final = 1.0  # the longest prompts take seconds to prefill


class RequestMemory:
    """Limits the total memory held by a process's requests. If no other request holds memory, a request of any size is admitted."""

    def __init__(self, limit_bytes: int, on_rejection: Callable[[], None] = lambda: None) -> None:
        self._on_rejection = on_rejection
        self._limit_bytes = limit_bytes
        self.bytes = 0

    def holding(self, taken_bytes: int, transient_bytes: int = 0, *, own_bytes: int = 0) -> MemoryHold:
        """Return a context manager that counts a request's `taken_bytes` against the limit. Raises NoCapacity if they do not fit now.

        `transient_bytes` is extra memory needed only while the request arrives. It must fit too, but is not reserved.
        `own_bytes` is what the same request holds already.
        """
        needed = taken_bytes + transient_bytes
        if self.bytes > own_bytes and self.bytes + needed > self._limit_bytes:
            self._on_rejection()
            raise NoCapacity(
                f"this request needs {format_size(needed)} of memory and others hold {format_size(self.bytes)} of "
                f"{format_size(self._limit_bytes)} (request_memory)",
                RETRY_S,
            )
        return MemoryHold(self, taken_bytes)


class MemoryHold:
    """Counts a request's bytes while its `with` block runs."""

    __slots__ = ("_bytes", "_memory")

    def __init__(self, memory: RequestMemory, taken_bytes: int) -> None:
        self._memory, self._bytes = memory, taken_bytes

    def __enter__(self) -> Self:
        self._memory.bytes += self._bytes
        return self

    def grow_to(self, taken_bytes: int) -> None:
        """Count `taken_bytes` from now on, if that is more. Raises NoCapacity if they do not fit."""
        if (more := taken_bytes - self._bytes) > 0:
            self._memory.holding(more, own_bytes=self._bytes)
            self._memory.bytes, self._bytes = self._memory.bytes + more, taken_bytes

    def __exit__(self, *_: object) -> None:
        self._memory.bytes -= self._bytes


def clear_tracebacks(ended: BaseException) -> None:
    """Clear a failed request's tracebacks and chained exceptions, to free its memory immediately.

    gRPC and tasks keep the exception, and its frames reference both the request and the exception. That cycle would keep a rejected prompt
    of several MB alive until the next garbage collection.
    """
    pending: list[BaseException | None] = [ended]
    while pending:
        error = pending.pop()
        if error is not None:
            pending += [error.__context__, error.__cause__, *(error.exceptions if isinstance(error, BaseExceptionGroup) else ())]
            error.__traceback__ = error.__context__ = error.__cause__ = None
