"""Hold back the output of background requests, as far as it could not be continued after a stop.

Text that the next attempt can continue, as after a failover, is sent as it comes. Other output is held until the response is complete, so
that a rerun can replace it. A request is no longer stopped once it has lost its work too often, or the worker holds too much.
"""

import re
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from typing import Final, Protocol

from roost.cluster.errors import RoostError
from roost.flow.stream_events import Progress, ResumePolicy
from roost.relay.routes import HttpChunk
from roost.worker.engines.interface import Exported
from roost.worker.execution.runtime import Runtime
from roost.worker.requests.generation import AcceptedEvent, CompletedEvent, GenerationEvent, GenerationRequest
from roost.worker.requests.progress import RequestProgress

MAX_HELD_BYTES: Final = 64_000_000  # of all responses together, about 200,000 streamed tokens
MAX_STOPS: Final = 3  # in a row, without output that was kept
MAX_COUNTED: Final = 4096  # requests whose stops are remembered
MIN_SENT_TOKENS: Final = 16  # a gateway cannot tell a continuation of less text from a rerun
_FINISH_REASON: Final = re.compile(rb'"finish_reason": ?"')

Event = GenerationEvent | Exported


class Stoppable(Protocol):
    """The stream of a background request. While `is_holding`, it has sent nothing that a stop would spoil."""

    request: GenerationRequest
    progress: RequestProgress
    is_holding: bool
    ended_by: RoostError | None


class HeldOutput:
    """The held output of a worker's background requests. `size_of` gives an event's bytes."""

    def __init__(self, runtime: Runtime, size_of: Callable[[GenerationEvent], int]) -> None:
        self.size_bytes = 0
        self._runtime = runtime
        self._size_of = size_of
        self._stops: dict[bytes, int] = {}  # by generation, least recently stopped first

    def record_stop(self, request: GenerationRequest) -> None:
        """Count that a running request was stopped."""
        if request.generation_id:
            self._stops[request.generation_id] = self._stops.pop(request.generation_id, 0) + 1
            if len(self._stops) > MAX_COUNTED:
                del self._stops[next(iter(self._stops))]

    def must_finish(self, request: GenerationRequest) -> bool:
        """Return whether a request has been stopped too often."""
        return self._stops.get(request.generation_id, 0) >= MAX_STOPS

    async def pass_on(self, events: AsyncIterator[Event], stream: Stoppable) -> AsyncGenerator[Event]:
        """Yield a background request's events, each as soon as it may be sent."""
        held: deque[tuple[GenerationEvent, int]] = deque()  # each with its bytes
        may_flow, tokens = _may_be_continued(stream.request), 0
        try:
            async for event in events:
                if not stream.is_holding or isinstance(event, AcceptedEvent | Progress | Exported):
                    yield event
                    continue
                held.append((event, self._size_of(event)))
                self.size_bytes += held[-1][1]
                earlier_tokens, tokens = tokens, stream.progress.tokens
                may_flow = may_flow and _leaves_plain_text(event, stream.progress)
                if isinstance(event, CompletedEvent) or self.size_bytes >= MAX_HELD_BYTES:
                    self._end_holding(stream, is_complete=isinstance(event, CompletedEvent))
                    kept = 0
                elif may_flow and tokens > earlier_tokens >= MIN_SENT_TOKENS:
                    self._record_progress(stream)
                    kept = 1  # it may have the last token, which would leave a continuation nothing to generate
                else:
                    continue
                while len(held) > kept:
                    sent, size_bytes = held.popleft()
                    self.size_bytes -= size_bytes
                    yield sent
        finally:
            self.size_bytes -= sum(size_bytes for _, size_bytes in held)

    def _record_progress(self, stream: Stoppable) -> None:
        if stream.progress.prefers_rerun:  # a stop loses its work, even if the client has the text
            return
        job = stream.progress.job
        if stream.progress.tokens_here > 1 and self._stops.pop(stream.request.generation_id, 0) and job is not None and job.must_finish:
            self._runtime.set_must_finish(job, must_finish=False)

    def _end_holding(self, stream: Stoppable, *, is_complete: bool) -> None:
        if stream.ended_by is not None:  # the abort would otherwise cut the output in two
            raise stream.ended_by
        stream.is_holding = False
        self._stops.pop(stream.request.generation_id, None)
        if stream.progress.job is not None and not is_complete:
            self._runtime.set_must_finish(stream.progress.job, must_finish=True)


def _may_be_continued(request: GenerationRequest) -> bool:
    if not request.generation_id or request.resume_policy is not ResumePolicy.FAST:
        return False
    return request.http.is_stream and request.http.can_continue


def _leaves_plain_text(event: GenerationEvent, progress: RequestProgress) -> bool:
    """Return whether the response could still be continued after this event."""
    if isinstance(event, HttpChunk) and (not event.is_stream or _FINISH_REASON.search(event.body)):
        return False
    return progress.can_continue and progress.is_plain_text
