"""Connect simulated workers to batching servers. Each load of a model starts a server with an empty cache, which it never exports."""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from random import Random
from typing import Final, NamedTuple

from roost.cluster.errors import InvalidField
from roost.cluster.replica import Replica
from roost.sim.batching.batch import Batch, BatchedRequest, Card
from roost.sim.batching.prefills import PrefillLog
from roost.sim.batching.prefix_cache import Allocation
from roost.sim.batching.server import BatchingServer, Servers
from roost.sim.event_queue import EventQueue
from roost.sim.load.request import RequestHost, SimRequest
from roost.sim.prefixes import BlockIds
from roost.sim.workers.durations import Loads, LoadTimes, TimingModel
from roost.worker.core.cache.residency import Residency
from roost.worker.core.published_speeds import SimulatedSpeed

CHAT_BLOCK_TOKENS: Final = 64  # for requests that have only a conversation's number


class _Loaded(NamedTuple):
    load: tuple[int, float]  # the residency's key, and when it became ready
    batch: Batch


class BatchingTiming(LoadTimes, TimingModel):
    """Runs each request on its worker's entry of `servers`, at its model's speed, or on its model's entry."""

    def __init__(self, event_queue: EventQueue, loads: Loads, rng: Random, speeds: Mapping[str, SimulatedSpeed], servers: Servers) -> None:
        super().__init__(loads, rng, speeds)
        self.prefills = PrefillLog()
        self._event_queue = event_queue
        self._speeds = speeds
        self._servers = servers
        self._loaded: dict[int, dict[Replica, _Loaded]] = {}  # by worker and model
        self._cards: dict[int, defaultdict[int, Card]] = {}  # by worker and GPU
        self._attempts: dict[SimRequest, tuple[Batch, BatchedRequest]] = {}

    def started(self, worker: RequestHost, req: SimRequest, residency: Residency) -> None:
        batch = self._batch_of(worker, residency)
        allocation = _allocation_of(req)
        server = self._server_of(worker, residency)
        cache_tokens = server.cache_tokens
        req.is_cache_hidden = not server.reports_cached
        if allocation.tokens > cache_tokens:
            worker.fail(req, InvalidField("prompt", f"needs {allocation.tokens} tokens of KV cache, but the server has {cache_tokens}"))
            return
        output_tokens = max(1, req.output_tokens)
        delivered = round(req.delivered_share * output_tokens)
        prompt_tokens = max(1, req.prompt_tokens) + delivered
        request = BatchedRequest(req, allocation, prompt_tokens, output_tokens - delivered, self._event_queue.now)
        self._attempts[req] = batch, request
        batch.add(request)

    def stopped(self, worker: RequestHost, req: SimRequest, residency: Residency) -> None:
        del worker, residency
        self._end_attempt(req)

    def interrupted(self, req: SimRequest) -> None:
        request = self._end_attempt(req)
        if request is not None:
            tokens_left = max(1, request.output_tokens - request.decoded_tokens)
            req.delivered_share = 1.0 - tokens_left / max(1, req.output_tokens)

    def forget(self, worker: RequestHost) -> None:
        self._loaded[worker.number] = {}
        self._cards[worker.number] = defaultdict(list)

    def load_of(self, worker: RequestHost, residency: Residency) -> tuple[float, int]:
        return self._batch_of(worker, residency).load()

    def _server_of(self, worker: RequestHost, residency: Residency) -> BatchingServer:
        footprint = residency.footprint
        size_bytes = sum(footprint.gpu_sizes) if footprint is not None and footprint.gpus else residency.size_bytes
        if isinstance(self._servers, Mapping):
            return self._servers[residency.model].in_memory(size_bytes)
        server = self._servers[worker.number].in_memory(size_bytes)
        return replace(server, slowness=server.slowness * self._speeds[residency.model].time_scale)

    def _batch_of(self, worker: RequestHost, residency: Residency) -> Batch:
        models = self._loaded[worker.number]
        replica = residency.replica
        load = residency.key, residency.ready_at
        if replica not in models or models[replica].load != load:
            server = self._server_of(worker, residency)
            cards = [self._cards[worker.number][card] for card in residency.cards]
            models[replica] = _Loaded(load, Batch(server, self._event_queue, partial(self._finish, worker), worker.first_token, cards))
            worker.record_cache_capacity(replica, server.cache_tokens)
        return models[replica].batch

    def _end_attempt(self, req: SimRequest) -> BatchedRequest | None:
        if req not in self._attempts:
            return None
        batch, request = self._attempts.pop(req)
        batch.remove(request)
        self.prefills.record_attempt(request)
        if not req.delivered_share:
            req.first_token_at = request.first_token_at
        return request

    def _finish(self, worker: RequestHost, request: BatchedRequest) -> None:
        req = request.req
        self.prefills.record_finish(request)
        req.cached_tokens = request.cached_tokens
        req.due_at = self._event_queue.now
        worker.finish(req)


class MixedTiming(BatchingTiming):
    """Runs the models in `servers` on those, and times the rest by `others`."""

    def __init__(
        self,
        event_queue: EventQueue,
        loads: Loads,
        rng: Random,
        speeds: Mapping[str, SimulatedSpeed],
        servers: Mapping[str, BatchingServer],
        *,
        others: TimingModel,
    ) -> None:
        super().__init__(event_queue, loads, rng, speeds, servers)
        self._others = others

    def counts_tokens(self, model: str) -> bool:
        return model in self._servers or self._others.counts_tokens(model)

    def started(self, worker: RequestHost, req: SimRequest, residency: Residency) -> None:
        if residency.model in self._servers:
            super().started(worker, req, residency)
        else:
            self._others.started(worker, req, residency)

    def stopped(self, worker: RequestHost, req: SimRequest, residency: Residency) -> None:
        if residency.model in self._servers:
            super().stopped(worker, req, residency)
        else:
            self._others.stopped(worker, req, residency)

    def interrupted(self, req: SimRequest) -> None:
        if req.model in self._servers:
            super().interrupted(req)
        else:
            self._others.interrupted(req)

    def forget(self, worker: RequestHost) -> None:
        super().forget(worker)
        self._others.forget(worker)


def _allocation_of(req: SimRequest) -> Allocation:
    blocks = req.blocks
    if blocks is None:
        count = req.prompt_tokens // CHAT_BLOCK_TOKENS if req.conversation else 0
        blocks = BlockIds((range(count),), CHAT_BLOCK_TOKENS).scoped(f"chat {req.conversation}")
    ids = blocks.expand()
    private_tokens = req.prompt_tokens + req.output_tokens - len(ids) * blocks.block_tokens
    return Allocation(ids, blocks.block_tokens, max(0, private_tokens))
