"""A `WorkerCore` whose models have KV caches, driven in virtual time as the runtime and llama.cpp's admission drive it.

Sizes are in units of one token's cache. A model on the GPU keeps in RAM what the card cannot hold.
"""

import heapq
import itertools
from dataclasses import dataclass, field

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.errors import RoostError
from roost.cluster.memory.pools import HOST, Footprint, Holding, MemoryPool
from roost.cluster.replica import Replica
from roost.sim.load.request import SimRequest
from roost.worker.context.demand import ContextDemand
from roost.worker.core.cache.residency import Cause, Close, Stage, StartLoad
from roost.worker.core.effects import Grant, Preempt, Reject
from roost.worker.core.memory.options import CacheNeed, CacheSizes, ModelOptions, RunOption
from roost.worker.core.worker_core import Capacity, WorkerCore

LEAST, LIMIT, SLOTS, LOAD_S = 2048, 32_768, 4, 2.0
SEGMENT, TOKENS_PER_S = 2000, 1000
CALL_TOKENS = 8704


@dataclass(eq=False)
class Request:
    """`result` becomes "ok", "cut", "cancelled" or the name of an error."""

    model: str
    prompt: int
    output: int = 10
    is_background: bool = False
    is_unlimited: bool = False
    has_tools: bool = False
    priority: int = 0
    generated: int = 0
    cells: int = 0
    result: str = ""
    job: object = None
    restarts: list = field(default_factory=list)
    lasts_s: float = 0.0  # of each segment, whatever its tokens
    timeout_s: float = 0.0
    is_held: bool = False  # it has run without the space for its tool call
    hold: tuple | None = None  # since when, and for what cache
    has_asked: bool = False  # for that space
    started_at: float | None = None


class MemoryWorld:
    """`weights` has each model's size. With a `card`, they run on a GPU of that size."""

    def __init__(self, weights, ram, card=0, start_tokens=8192):
        self.weights, self.ram, self.card, self.start_tokens = dict(weights), ram, card, start_tokens
        self.full_card = card
        self.now = 0.0
        self.loads = []  # (model, option)
        self.requests = {}  # by job
        self.pressure = {}
        self._events, self._order = [], itertools.count()
        specs = []
        for name in weights:
            size_bytes, footprint = self.option(name, LEAST).holding
            specs.append(ModelSpec(name, "simulated", "published", size_bytes=size_bytes, footprint=footprint, max_parallel=SLOTS))
        capacity = Capacity(ram + card, 0, 256, pools=self._pools())
        self.core = WorkerCore("w", Catalogue(specs), capacity, unmeasured_load_s=lambda _: LOAD_S, options_of=self.options_of)
        self._at(1.0, self._review)

    def _pools(self):
        return (MemoryPool(HOST, self.ram), MemoryPool("gpu0", self.card)) if self.full_card else ()

    def option(self, name, tokens):
        size = self.weights[name] + tokens
        if not self.full_card:
            return RunOption(tokens, Holding(size), SLOTS)
        offloaded = max(0, size - self.card)
        return RunOption(tokens, Holding(size, Footprint(1, size - offloaded, offloaded)), SLOTS, offloaded)

    def options_of(self, replica):
        name = replica.model
        sizes = CacheSizes(LEAST, SLOTS * LIMIT, lambda tokens: self.option(name, tokens))
        return ModelOptions(sizes, LIMIT, LIMIT if self.full_card else self.start_tokens)

    def running(self, name):
        residency = self.core.cache.get(Replica(name))
        return residency.option if residency is not None and residency.stage is Stage.READY else None

    # --- what users and other programs do ---

    def send(self, model, prompt, output=10, **fields):
        request = Request(model, prompt, output, **fields)
        incoming = SimRequest(0, model, self.now, priority=request.priority, is_background=request.is_background)
        need = CacheNeed(prompt * 2 // 3, prompt + 512, prompt * 3 // 2 + 3072)
        if request.has_tools:
            need = need.merged(ContextDemand(prompt, 32_000).need_with(CALL_TOKENS, LIMIT))
        try:
            request.job = self.core.arrive(incoming, self.now, need=need, time_left_s=request.timeout_s)
            self.requests[request.job] = request
        except RoostError as error:
            request.result = type(error).__name__
        self.perform()
        return request

    def ask(self, *arguments, **fields):
        request = self.send(*arguments, **fields)
        while not request.result:
            self.wait(0.5)
        return request

    def edit(self, name, weights):
        self.weights[name] = weights
        self.core.commands.preload(name, self.now, restart=Cause("changed"))
        self.perform()

    def take_from_card(self, size, pressure):
        self.card = self.full_card - size
        self.core.lifecycle.set_pools(self._pools(), self.now)
        self.pressure = {each: pressure for each in self.core.cache.resident if size}
        self.perform()

    def end(self, request, result):
        if not request.result:
            request.result, request.cells = result, 0
            self._end_a_hold(request.model)
            if result in ("ok", "cut"):
                self.core.resizer.record_use(request.job, request.prompt + request.generated, self.now)
            self.core.release(request.job, self.now, is_ok=result == "ok")

    def wait(self, seconds):
        until = self.now + seconds
        self.perform()
        while self._events[0][0] <= until:
            self.now, _, action = heapq.heappop(self._events)
            action()
            self.perform()
        self.now = until

    # --- the driver ---

    def _at(self, delay_s, action):
        heapq.heappush(self._events, (self.now + delay_s, next(self._order), action))

    def _review(self):
        self.core.resizer.review(self.now, {each.replica: level for each, level in self.pressure.items() if each.stage is Stage.READY})
        self.core.tool_calls.review(self.now)
        self._at(1.0, self._review)

    def perform(self):
        for rounds in itertools.count():
            assert rounds < 1000, "the core loops without time passing"
            if not (effects := self.core.effects()):
                break
            for effect in effects:
                self._perform(effect)
        budget = self.core.cache.budget
        assert budget.used_bytes <= budget.budget_bytes
        assert not budget.pools or budget.pools[0].used_bytes <= self.ram

    def _perform(self, effect):
        match effect:
            case StartLoad(residency):
                assert not self.full_card or self.core.cache.budget.pools[1].used_bytes <= self.card or residency.stage is not Stage.LOADING
                self.loads.append((residency.model, residency.option))
                self._at(LOAD_S, lambda: self.core.lifecycle.loaded(residency, SLOTS, self.now))
            case Close(residency):
                assert not residency.running
                self._at(0.1, lambda: self.core.lifecycle.closed(residency, self.now))
            case Grant(job) if not self.requests[job].result:
                self._grant(self.requests[job])
            case Preempt(job):
                self.end(self.requests[job], "Preempted")
            case Reject(holder, error) if holder in self.requests:
                self.requests[holder].result = type(error).__name__

    def _grant(self, request):
        job, resizer = request.job, self.core.resizer
        resizer.resumed(job, self.now)
        is_first, job.has_begun = not job.has_begun, True
        if not (is_first and request.has_tools and resizer.prepare(job, job.lease.need, self.now)):
            self._run(request)

    def _run(self, request):
        job, resizer = request.job, self.core.resizer
        if job.is_preempted:
            return
        capacity, tokens = job.lease.residency.option.tokens, request.prompt + request.generated
        segment = min(request.output - request.generated, SEGMENT)
        if tokens + segment > capacity:
            is_optional = request.is_unlimited and request.generated >= 8192
            if resizer.grow(job, CacheNeed(0 if is_optional else tokens + segment, tokens + segment), self.now):
                request.restarts.append(capacity)
            else:
                self.end(request, "cut")
            return
        if request.has_tools and self._asks_for_call_space(request, capacity):
            return
        reserved = sum(other.cells for other in self.requests.values() if other.model == request.model)
        if reserved + tokens + segment > capacity:
            resizer.wait_for_cache(job, tokens + segment, reserved + tokens + segment, self.now)
            return
        request.cells = tokens + segment
        request.started_at = request.started_at or self.now
        self.core.tool_calls.end_wait(job, self.now)
        resizer.admitted(job, self.now)
        self._at(request.lasts_s or segment / TOKENS_PER_S, lambda: self._end_segment(request, segment))

    def _asks_for_call_space(self, request, capacity):
        """Return whether an agent is back in the queue. Every running agent counts as streaming its call."""
        job, tool_calls = request.job, self.core.tool_calls
        others = [other for other in self.requests.values() if other.model == request.model and other.has_tools and other.cells]
        cells = sum(min(LIMIT, each.prompt + CALL_TOKENS) for each in (request, *others))
        request.is_held = bool(others) and cells > capacity
        request.hold = (self.now, cells) if request.is_held else None
        if request.has_asked or not (request.is_held or self.core.slots.waits.need_of_agents(job).likely > capacity):
            return False
        need = CacheNeed(likely=cells, ample=cells * 5 // 3)
        if others and tool_calls.wait(job, need, 0, {other.job.number for other in others}, self.now):
            return True
        request.has_asked = True
        return not others and tool_calls.request(job, need, 0, self.now)

    def _end_a_hold(self, model):
        held = [each for each in self.requests.values() if each.model == model and each.hold and each.cells]
        for request in held[:1]:
            (since, cells), request.hold = request.hold, None
            self.core.resizer.record_wait(request.job, cells, self.now - since, self.now)

    def _end_segment(self, request, segment):
        if request.result:
            return
        request.generated += segment
        request.cells = 0
        if request.generated == request.output:
            self.end(request, "ok")
        elif not self.core.resizer.give_way(request.job, request.prompt + request.generated, self.now):
            self._run(request)
