"""The rivals, which see every server without delay. `Lru` loads on a miss, adds a replica while all are crowded, and evicts by age."""

import math
from collections import deque
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from gpus.traffic import SLOTS, Score, Traffic, score
from roost.sim.batching.batch import Batch, BatchedRequest, Card
from roost.sim.batching.prefix_cache import Allocation
from roost.sim.event_queue import EventQueue
from roost.sim.load.request import SimRequest
from roost.sim.workers.physics import MEASURED, Physics

CROWDED_REQUESTS: Final = 16
CROWDED_WAIT_S: Final = 2.0
DRAIN_AFTER_S: Final = 30.0  # that a model without a replica waits before busy ones give way
FEW_REQUESTS: Final = 3  # up to this many go to the oldest replica, so that the others can fall idle
TICK_S: Final = 1.0
LAST_ANSWERS_S: Final = 600.0


@dataclass(eq=False)
class Gpu:
    """`busy` has its running batches, and `free_at` is the end of its last start."""

    size_bytes: int
    busy: Card = field(default_factory=list)
    replicas: list[Replica] = field(default_factory=list)
    free_at: float = 0.0


@dataclass(eq=False)
class Replica:
    """A server, and the `victims` that give way to it."""

    model: int
    gpu: Gpu
    size_bytes: int
    victims: list[Replica]
    batch: Batch | None = None  # None until it is ready
    requests: list[BatchedRequest] = field(default_factory=list)
    used_at: float = 0.0

    def is_crowded(self, now: float) -> bool:
        waits_s = [now - each.sent_at for each in self.requests if not (each.prefilled_tokens or each.decoded_tokens)]
        return len(self.requests) >= SLOTS or (len(self.requests) > CROWDED_REQUESTS and max(waits_s, default=0.0) > CROWDED_WAIT_S)

    def rank(self, now: float) -> tuple[int, float, bool, int, int]:
        """Prefer to interrupt few requests, to evict what is oldest, to start at once, to have few busy neighbours, and to fit tightly."""
        gpu, victims = self.gpu, self.victims
        used_at = max([each.used_at for each in victims], default=-math.inf)
        return sum([len(each.requests) for each in victims]), used_at, gpu.free_at > now, len(gpu.busy), _free_bytes(gpu, victims)


class Lru:
    """One run of `traffic` on `count` GPUs."""

    few_requests = FEW_REQUESTS

    def __init__(self, traffic: Traffic, count: int, physics: Physics = MEASURED) -> None:
        self._traffic = traffic
        self._physics = physics
        self._events = EventQueue()
        self._gpus = [Gpu(traffic.card_bytes) for _ in range(count)]
        self._replicas: list[list[Replica]] = [[] for _ in traffic.models]
        self._queues: list[deque[int]] = [deque() for _ in traffic.models]
        self._unstarted: list[Replica] = []  # their victims still have requests
        self._times: dict[int, tuple[float, float]] = {}
        self._loads = 0

    def run(self) -> Score:
        for number, ask in enumerate(self._traffic.asks):
            self._events.at(ask.at_s, self._arrive, number)
        self._events.at(0.0, self._tick, None)
        self._events.run_until(self._traffic.asks[-1].at_s + LAST_ANSWERS_S)
        return score(self._traffic, self._times, self._loads)

    def _arrive(self, number: int) -> None:
        model = self._traffic.asks[number].model
        self._queues[model].append(number)
        self._dispatch(model)
        if all(each.is_crowded(self._events.now) for each in self._replicas[model]):
            self._add_replica(model)

    def _tick(self, _: None) -> None:
        self._serve_absent()
        self._start_loads()
        self._events.at(self._events.now + TICK_S, self._tick, None)

    def _serve_absent(self) -> None:
        absent = [model for model, queue in enumerate(self._queues) if queue and not self._replicas[model]]
        for model in sorted(absent, key=lambda model: self._queues[model][0]):
            if not self._replicas[model]:
                self._add_replica(model)

    def _add_replica(self, model: int) -> None:
        if options := self._options(model, may_drain=self._waited_s(model) > DRAIN_AFTER_S):
            self._place(min(options, key=lambda each: each.rank(self._events.now)))

    def _waited_s(self, model: int) -> float:
        """Return how long a model's requests have been without a replica."""
        queue = self._queues[model]
        return self._events.now - self._traffic.asks[queue[0]].at_s if queue and not self._replicas[model] else 0.0

    def _options(self, model: int, *, may_drain: bool) -> list[Replica]:
        size_bytes = self._traffic.models[model].size_bytes
        gpus = [gpu for gpu in self._gpus if not any(each.model == model or each in self._unstarted for each in gpu.replicas)]
        return [
            Replica(model, gpu, size_bytes, victims) for gpu in gpus if (victims := self._victims(gpu, size_bytes, may_drain)) is not None
        ]

    def _victims(self, gpu: Gpu, size_bytes: int, may_drain: bool) -> list[Replica] | None:  # noqa: FBT001
        return _victims(gpu, size_bytes, may_drain)

    def _place(self, replica: Replica) -> None:
        for victim in replica.victims:
            replica.gpu.replicas.remove(victim)
            self._replicas[victim.model].remove(victim)
        replica.gpu.replicas.append(replica)
        self._replicas[replica.model].append(replica)
        self._unstarted.append(replica)
        self._start_loads()

    def _start_loads(self) -> None:
        for replica in [each for each in self._unstarted if not any(victim.requests for victim in each.victims)]:
            self._unstarted.remove(replica)
            self._loads += 1
            gpu, physics = replica.gpu, self._physics
            swap_s = (physics.stop_s if replica.victims else 0.0) + physics.load_s(self._traffic.models[replica.model].weights_bytes)
            gpu.free_at = max(gpu.free_at, self._events.now) + swap_s
            self._events.at(gpu.free_at, self._ready, replica)

    def _ready(self, replica: Replica) -> None:
        server = self._traffic.models[replica.model].server.in_memory(replica.size_bytes)
        replica.batch = Batch(server, self._events, partial(self._finish, replica), lambda _: None, [replica.gpu.busy])
        replica.used_at = self._events.now
        self._dispatch(replica.model)

    def _dispatch(self, model: int) -> None:
        now, queue = self._events.now, self._queues[model]
        while queue and (free := [each for each in self._replicas[model] if each.batch and len(each.requests) < SLOTS]):
            replica = min(free, key=lambda each: max(self.few_requests, len(each.requests)))
            number = queue.popleft()
            ask = self._traffic.asks[number]
            req = SimRequest(number, str(model), ask.at_s, prompt_tokens=ask.prompt_tokens)
            request = BatchedRequest(
                req, Allocation([], 1, ask.prompt_tokens + ask.output_tokens), ask.prompt_tokens, ask.output_tokens, now
            )
            replica.requests.append(request)
            replica.used_at = now
            assert replica.batch is not None
            replica.batch.add(request)

    def _finish(self, replica: Replica, request: BatchedRequest) -> None:
        now, req = self._events.now, request.req
        self._times[req.number] = request.first_token_at - req.arrival_s, now - req.arrival_s
        assert replica.batch is not None
        replica.batch.remove(request)
        replica.requests.remove(request)
        replica.used_at = now
        self._dispatch(replica.model)


class ScaleToZero(Lru):
    """Like `Lru`, but each server takes a whole GPU and none evicts another. A replica leaves once it has been idle for `keep_s`."""

    def __init__(self, traffic: Traffic, count: int, keep_s: float) -> None:
        super().__init__(traffic, count)
        self._keep_s = keep_s

    def _victims(self, gpu: Gpu, size_bytes: int, may_drain: bool) -> list[Replica] | None:  # noqa: FBT001
        del size_bytes, may_drain
        return None if gpu.replicas else []

    def _place(self, replica: Replica) -> None:
        replica.size_bytes = replica.gpu.size_bytes
        super()._place(replica)

    def _tick(self, _: None) -> None:
        for replica in [each for gpu in self._gpus for each in gpu.replicas]:
            if replica.batch and not replica.requests and self._events.now >= replica.used_at + self._keep_s:
                replica.gpu.replicas.remove(replica)
                self._replicas[replica.model].remove(replica)
        super()._tick(None)


class Fixed(Lru):
    """Servers that never change. `layout` has the model and the size of each one on each GPU."""

    few_requests = 0

    def __init__(self, traffic: Traffic, layout: list[list[tuple[int, int]]]) -> None:
        super().__init__(traffic, len(layout))
        for gpu, servers in zip(self._gpus, layout, strict=True):
            for model, size_bytes in servers:
                replica = Replica(model, gpu, size_bytes, [])
                self._replicas[model].append(replica)
                self._ready(replica)

    def _add_replica(self, model: int) -> None:
        """Add none."""


def _free_bytes(gpu: Gpu, victims: list[Replica]) -> int:
    return gpu.size_bytes - sum([each.size_bytes for each in gpu.replicas if each not in victims])


def _victims(gpu: Gpu, size_bytes: int, may_drain: bool) -> list[Replica] | None:  # noqa: FBT001
    """Return the replicas that give way on a GPU, idle ones first and none needlessly, or None if they free too little."""
    evictable = [each for each in gpu.replicas if each.batch and (may_drain or not each.requests)]
    victims: list[Replica] = []
    for each in sorted(evictable, key=lambda each: (bool(each.requests), each.used_at)):
        if _free_bytes(gpu, victims) < size_bytes:
            victims.append(each)
    for each in victims[-2::-1]:
        if _free_bytes(gpu, victims) - each.size_bytes >= size_bytes:
            victims.remove(each)
    return victims if _free_bytes(gpu, victims) >= size_bytes else None
