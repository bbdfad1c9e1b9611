"""LMetric's rule (arXiv 2603.15202) in the simulator: choose the lowest product of the tokens to prefill and the batch size.

It is given more than Roost has: every block of each prompt, and each worker's requests without any delay.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from random import Random
from unittest.mock import patch

from roost.sim.batching.prefix_cache import Allocation, PrefixCache
from roost.sim.batching.server import BatchingServer
from roost.sim.load.clients import Clients
from roost.sim.load.request import SimRequest
from roost.sim.workers.worker import SimWorker


class LMetric:
    """Mirrors each worker's cache, and counts the prefills that have not ended."""

    def __init__(self, workers: Sequence[SimWorker], servers: Sequence[BatchingServer], rng: Random) -> None:
        self._workers = workers
        self._caches = [PrefixCache(server.cache_tokens) for server in servers]
        self._pending: list[dict[SimRequest, int]] = [{} for _ in workers]
        self._rng = rng

    def route(self, req: SimRequest) -> None:
        """Leave the request only the worker that the rule chooses."""
        assert req.blocks is not None
        blocks = Allocation(req.blocks.expand(), req.blocks.block_tokens, 0)
        new_tokens = [max(1, req.prompt_tokens - cache.cached_tokens(blocks)) for cache in self._caches]

        def score(number: int) -> tuple[float, float]:
            tokens = new_tokens[number] + sum(self._pending[number].values())
            return tokens * (len(self._workers[number].active_requests) + 1), self._rng.random()

        chosen = min(range(len(self._workers)), key=score)
        req.excluded = frozenset(each.node_id for each in self._workers if each.number != chosen)
        if self._caches[chosen].fits(blocks):
            self._pending[chosen][req] = new_tokens[chosen]
            self._caches[chosen].pin(blocks)
            self._caches[chosen].release(blocks, len(blocks.ids))

    @contextmanager
    def routing(self) -> Iterator[None]:
        """Route the requests of any simulation that runs during the block."""
        begin, first_token = Clients.begin, SimWorker.first_token

        def begin_routed(clients: Clients, req: SimRequest) -> None:
            self.route(req)
            begin(clients, req)

        def end_prefill(worker: SimWorker, req: SimRequest) -> None:
            self._pending[worker.number].pop(req, None)
            first_token(worker, req)

        with patch.object(Clients, "begin", begin_routed), patch.object(SimWorker, "first_token", end_prefill):
            yield
