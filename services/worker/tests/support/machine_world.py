"""Worker cores that share one machine's RAM, in virtual time. Each sees the others' claims only when it polls, as through the ledger."""

import heapq
import itertools
from dataclasses import dataclass

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.errors import RoostError
from roost.cluster.memory.pools import Holding
from roost.sim.load.request import SimRequest
from roost.worker.core.cache.residency import Close, Stage, StartLoad
from roost.worker.core.cache.shared_ram import RamPlace
from roost.worker.core.effects import Grant, Preempt, Reject
from roost.worker.core.memory.options import CacheNeed, CacheSizes, ModelOptions, RunOption
from roost.worker.core.worker_core import Capacity, WorkerCore

LEAST_TOKENS = 2048
LOAD_S, CLOSE_S, POLL_S = 2.0, 0.1, 0.25


@dataclass(eq=False)
class Request:
    """`result` becomes "ok" or the name of an error."""

    model: str
    run_s: float
    result: str = ""
    error: RoostError | None = None
    ended_at: float = 0.0


class MachineWorker:
    def __init__(self, world, number, limit):
        self.world, self.number = world, number
        specs = [ModelSpec(name, "simulated", "published", size_bytes=size, max_parallel=4) for name, size in world.sizes.items()]
        capacity = Capacity(limit, 0, 256)
        self.core = WorkerCore(f"w{number}", Catalogue(specs), capacity, unmeasured_load_s=lambda _: LOAD_S, options_of=world.options_of)
        self.ram = self.core.cache.share_ram(RamPlace("machine", world.total, number, f"w{number}"))
        self.is_frozen = False
        self.taken = {}  # the RAM that its processes really hold, by cache entry
        self.requests = {}

    def exchange(self):
        ledger = self.world.ledger
        ledger[self.number] = self.ram.claims(self.world.now)
        self.ram.set_siblings([claims for number, claims in ledger.items() if number != self.number], self.world.now)

    def poll(self):
        self.exchange()
        self.core.lifecycle.review_memory(self.world.now)
        self.after(POLL_S, self.poll)

    def after(self, delay_s, action):
        self.world.after(delay_s, self, action)

    def perform(self):
        for rounds in itertools.count():
            assert rounds < 1000, "the core loops without time passing"
            if not (effects := self.core.effects()):
                return
            for effect in effects:
                self._perform(effect)

    def _perform(self, effect):
        lifecycle, world = self.core.lifecycle, self.world
        match effect:
            case StartLoad(residency):
                self.after(0.001, lambda: self._load(residency))
            case Close(residency):
                assert not residency.running
                self.after(CLOSE_S, lambda: (self.taken.pop(residency, None), lifecycle.closed(residency, world.now)))
            case Grant(job):
                self.after(self.requests[job].run_s, lambda: self._end(job, "ok"))
            case Preempt(job):
                self._end(job, "Preempted")
            case Reject(holder, error) if holder in self.requests:
                self.requests[holder].result, self.requests[holder].error = type(error).__name__, error

    def _load(self, residency):
        world = self.world
        if residency.stage is not Stage.LOADING:
            return
        self.exchange()
        if self.ram.is_overcommitted:
            self.core.lifecycle.requeue(residency, residency.holding, world.now, is_retry=False)
            self.exchange()
            return
        self.taken[residency] = residency.size_bytes
        world.loads.append((self.number, residency.model))
        assert sum(sum(each.taken.values()) for each in world.workers.values()) <= world.total
        self.after(LOAD_S, lambda: self.core.lifecycle.loaded(residency, 4, world.now))

    def _end(self, job, result):
        request = self.requests[job]
        if not request.result:
            request.result, request.ended_at = result, self.world.now
            self.core.release(job, self.world.now, is_ok=result == "ok")


class MachineWorld:
    """`sizes` has each model's RAM. Workers are numbered from 1, and `limits` has those that may hold less than `total`.

    With `has_caches`, the sizes include a KV cache of LEAST_TOKENS, and each further token takes 1 more.
    """

    def __init__(self, total, sizes, workers=3, limits=None, *, has_caches=False):
        self.total, self.sizes, self.has_caches = total, sizes, has_caches
        self.now = 0.0
        self.ledger, self.workers = {}, {}
        self.loads = []  # (worker, model)
        self._events, self._order = [], itertools.count()
        for number in range(1, workers + 1):
            self.start(number, (limits or {}).get(number, total))

    def options_of(self, replica):
        name = replica.model
        sizes = CacheSizes(LEAST_TOKENS, 4 * 32_768, lambda tokens: RunOption(tokens, Holding(self.sizes[name] - LEAST_TOKENS + tokens), 4))
        return ModelOptions(sizes, 32_768, 8192) if self.has_caches else None

    def start(self, number, limit=None):
        worker = self.workers[number] = MachineWorker(self, number, limit or self.total)
        worker.after(number * 0.07, worker.poll)

    def kill(self, number):
        """End a worker and its processes."""
        worker = self.workers.pop(number)
        worker.is_frozen = True
        self.ledger.pop(number, None)
        for request in worker.requests.values():
            request.result = request.result or "killed"

    def after(self, delay_s, worker, action):
        heapq.heappush(self._events, (self.now + delay_s, next(self._order), worker, action))

    def wait(self, seconds):
        until = self.now + seconds
        while self._events and self._events[0][0] <= until:
            self.now, _, worker, action = heapq.heappop(self._events)
            if not worker.is_frozen:
                action()
                worker.perform()
        self.now = until

    def send(self, number, model, run_s=0.5, prompt=0, **fields):
        worker, request = self.workers[number], Request(model, run_s)
        need = CacheNeed(prompt, prompt + 512, prompt * 3 // 2 + 3072) if prompt else CacheNeed()
        try:
            worker.requests[worker.core.arrive(SimRequest(0, model, self.now, **fields), self.now, need=need)] = request
        except RoostError as error:
            request.result, request.error = type(error).__name__, error
        worker.perform()
        return request

    def ask(self, *arguments, **fields):
        request = self.send(*arguments, **fields)
        for _ in range(2000):
            self.wait(0.3)
            if request.result:
                return request
        raise AssertionError("the request never ends")

    def pin(self, number, model):
        worker = self.workers[number]
        worker.core.commands.preload(model, self.now, is_pinned=True)
        worker.perform()
        self.wait(2 * LOAD_S)

    def loaded(self):
        """Return the models in memory, as {(worker, model)}."""
        return {(number, each.model) for number, worker in self.workers.items() for each in worker.core.cache.resident}
