"""Run one server's requests in steps, in virtual time.

1. A step decodes one token of every request that is past its prefill.
2. It also prefills up to `chunk_tokens`, in order of arrival. A prefill's last step gives the first token.
3. A request waits until the cache has space for its prompt and its whole response, so none is preempted.
4. Servers that have requests on the same GPU get equal shares of its time.

Steps that only decode are one event, until a request ends, arrives or leaves.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from roost.sim.batching.prefix_cache import Allocation, PrefixCache
from roost.sim.batching.server import BatchingServer
from roost.sim.event_queue import EventQueue
from roost.sim.load.request import SimRequest


@dataclass(eq=False, slots=True)
class BatchedRequest:
    """One attempt of a request. After a failover, `prompt_tokens` includes what was delivered, and `output_tokens` is the rest."""

    req: SimRequest
    allocation: Allocation
    prompt_tokens: int
    output_tokens: int
    sent_at: float
    cached_tokens: int = 0
    prefilled_tokens: int = 0  # with the cached ones
    decoded_tokens: int = 0
    first_token_at: float = -1.0


@dataclass(eq=False, slots=True)
class _Steps:
    began_at: float
    each_s: float = 0.0
    count: int = 1
    chunks: dict[BatchedRequest, int] = field(default_factory=dict)

    def finished_by(self, now: float) -> int:
        """Count the steps that have ended, short of the last one."""
        if not self.each_s:
            return 0
        return min(self.count - 1, int((now - self.began_at) / self.each_s))


Card = list["Batch"]
"""The servers that have requests on one GPU."""


class Batch:
    """One loaded model's requests, on the GPUs `cards`.

    `prefilled` is called at a request's first token. `finished` is at its last, and must `remove` it.
    """

    def __init__(
        self,
        server: BatchingServer,
        event_queue: EventQueue,
        finished: Callable[[BatchedRequest], None],
        prefilled: Callable[[SimRequest], None],
        cards: Sequence[Card] = (),
    ) -> None:
        self._cards = cards
        self._prefilled = prefilled
        self._server = server
        self._event_queue = event_queue
        self._finished = finished
        self._cache = PrefixCache(server.cache_tokens)
        self._waiting: deque[BatchedRequest] = deque()
        self._running: list[BatchedRequest] = []
        self._steps: _Steps | None = None  # None while idle

    def add(self, request: BatchedRequest) -> None:
        """Queue a request, which must fit into the empty cache."""
        self._waiting.append(request)
        self._plan_after_this_step()

    def load(self) -> tuple[float, int]:
        """Return what a server's metrics state: how full its cache is, and how many requests wait."""
        return self._cache.fill, len(self._waiting)

    def remove(self, request: BatchedRequest) -> None:
        """Take a request out, with its counts up to date. The cache keeps what was prefilled."""
        self._plan_after_this_step()
        if request in self._waiting:
            self._waiting.remove(request)
            return
        self._running.remove(request)
        allocation = request.allocation
        computed_blocks = request.prefilled_tokens // allocation.block_tokens
        if request.decoded_tokens and self._steps is not None:
            request.decoded_tokens += self._steps.finished_by(self._event_queue.now)
            computed_blocks = len(allocation.ids)
        self._cache.release(allocation, computed_blocks)

    def _plan_after_this_step(self) -> None:
        now = self._event_queue.now
        if self._steps is None:
            self._schedule(_Steps(now))
            return
        count = self._steps.finished_by(now) + 1
        if count < self._steps.count:
            self._schedule(replace(self._steps, count=count))

    def _schedule(self, steps: _Steps) -> None:
        self._steps = steps
        self._event_queue.at(steps.began_at + steps.count * steps.each_s, self._end_steps, steps)

    def _end_steps(self, steps: _Steps) -> None:
        if steps is not self._steps:
            return  # they were cut short
        now = self._event_queue.now
        prefilled = []
        for request in self._running:
            request.prefilled_tokens += steps.chunks.get(request, 0)
            if request.prefilled_tokens == request.prompt_tokens:
                if not request.decoded_tokens:
                    request.first_token_at = now
                    prefilled.append(request.req)
                request.decoded_tokens += steps.count
        # `finished` may add and remove other requests. An empty step makes them wait for the plan below.
        self._steps = _Steps(now)
        for req in prefilled:
            self._prefilled(req)
        for request in self._running.copy():
            if request.decoded_tokens == request.output_tokens and request in self._running:
                self._finished(request)
        self._plan()

    def _plan(self) -> None:
        chunks = self._take_chunks()
        sharers = self._share_cards() if self._cards else 1
        if not self._running:
            self._steps = None
            return
        server = self._server
        decoding = [each for each in self._running if each.decoded_tokens]
        count = 1 if chunks else min(each.output_tokens - each.decoded_tokens for each in decoding)
        step_s = server.step_s
        for request, tokens in chunks.items():
            mean_context = request.prefilled_tokens + tokens / 2
            step_s += tokens * (server.token_s + mean_context * server.attend_s)
        for request in decoding:
            mean_context = request.prompt_tokens + request.decoded_tokens + (count - 1) / 2
            step_s += server.token_s + mean_context * server.read_s
        self._schedule(_Steps(self._event_queue.now, step_s * server.slowness * sharers, count, chunks))

    def _share_cards(self) -> int:
        """Join or leave the servers that are busy on its GPUs. Return their number on the busiest, which sets the pace."""
        for card in self._cards:
            if bool(self._running) == (self in card):
                continue
            if not self._running:
                card.remove(self)
            for other in card:
                other._plan_after_this_step()  # noqa: SLF001
            if self._running:
                card.append(self)
        return max(map(len, self._cards))

    def _take_chunks(self) -> dict[BatchedRequest, int]:
        """Share out a step's prefill. Only its last chunk can leave a prompt unfinished."""
        chunks: dict[BatchedRequest, int] = {}
        budget = self._server.chunk_tokens
        unfinished = [each for each in self._running if not each.decoded_tokens]
        while budget:
            request = unfinished.pop() if unfinished else self._admit()
            if request is None:
                break
            chunks[request] = min(budget, request.prompt_tokens - request.prefilled_tokens)
            budget -= chunks[request]
        return chunks

    def _admit(self) -> BatchedRequest | None:
        if not self._waiting or not self._cache.fits(self._waiting[0].allocation):
            return None
        request = self._waiting.popleft()
        found_tokens = self._cache.pin(request.allocation)
        request.cached_tokens = reusable_tokens(request.req, found_tokens)
        request.prefilled_tokens = request.cached_tokens
        self._running.append(request)
        return request


def reusable_tokens(req: SimRequest, found_tokens: int) -> int:
    """Return the tokens that a cache saves. A prompt's last token is always computed, since it gives the first of the response."""
    return max(0, min(found_tokens, req.prompt_tokens - 1))
