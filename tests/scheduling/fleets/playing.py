"""Play a drawn scenario on the simulator's parts: the real scheduler, worker cores and client flow, and stand-ins for the servers."""

import math
from dataclasses import dataclass, field, replace
from random import Random

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.errors import InvalidField, ModelInUse
from roost.cluster.memory.pools import HOST, Footprint, MemoryPool
from roost.cluster.model_spec import ReplicaBounds
from roost.scheduler.inputs import CatalogueChanged
from roost.sim.batching.server import BatchingServer
from roost.sim.event_queue import EventQueue
from roost.sim.load.clients import ClientConfig, Clients, Delays
from roost.sim.load.request import SimRequest
from roost.sim.planes import gossip
from roost.sim.planes.factory import ControlPlaneBuilder, GossipSetting, SchedulerFactory, choose_view_config
from roost.sim.planes.report_links import Reports
from roost.sim.prefixes import BlockIds
from roost.sim.request_log import RequestLog
from roost.sim.workers.batching_timing import BatchingTiming
from roost.sim.workers.models import MODEL_BYTES, speeds_of
from roost.sim.workers.worker import SimWorker, SimWorkerConfig
from roost.worker.core.cache.residency import Stage
from roost.worker.core.cache.shared_ram import RamPlace
from roost.worker.core.worker_core import Capacity
from tests.scheduling.fleets.drawn import AGENT, CHAT, DOCUMENTS, EMBEDDINGS, ENDLESS, PICTURES, PROVIDER, UPLOAD, Caller

GATEWAY_TIMEOUT_S = 3600.0
LOAD_TIMEOUT_S = 1800.0
BLOCK_TOKENS = 64
POLL_S = 0.25
ENDLESS_S = 400.0  # or 10 load times if that is longer; its caller then cancels it
MAX_ENDLESS_S = 2400.0  # the requests behind it can still be answered before the gateway gives up
TURNS = {CHAT: 8, AGENT: 30, DOCUMENTS: 3, PICTURES: 1}  # of one conversation
TURN_TOKENS = {CHAT: 150, AGENT: 700, DOCUMENTS: 150, PICTURES: 0}


class GatewayConfig(ClientConfig):
    def flow_config(self):
        return replace(super().flow_config(), timeout_s=self.timeout_s or GATEWAY_TIMEOUT_S)


@dataclass(eq=False)
class Call:
    """One request, as its caller saw it."""

    caller: Caller
    turn: int
    req: SimRequest
    seconds: float = math.inf
    is_answered: bool = False
    worker: int = -1

    def __repr__(self):
        return f"<{self.caller.kind} for {self.caller.model} at {self.req.arrival_s:.1f} s, {self.seconds:.1f} s on worker {self.worker}>"


@dataclass
class Servers:
    """One machine's servers. They reject a prompt that exceeds the context, and suffer the scenario's noise and mishaps."""

    fleet: Fleet
    number: int
    batching: BatchingTiming = field(init=False)

    def __post_init__(self):
        scenario = self.fleet.scenario
        self.machine = scenario.machines[self.number]
        self.servers = {
            model.name: BatchingServer(
                slowness=3.0 if model.kind == PROVIDER else self.machine.slowness, reports_cached=model.reports_cached
            )
            for model in scenario.models
        }
        speeds = speeds_of([spec_on(self.machine, model) for model in scenario.models], 1.0)
        self.batching = BatchingTiming(self.fleet.events, {}, Random(0), speeds, self.servers)

    def counts_tokens(self, _model):
        return True

    def expected_load_s(self, spec):
        return self.fleet.scenario.model(spec.name).load_s / 2  # a guess

    def load_s(self, spec):
        return self.fleet.scenario.model(spec.name).load_s + self.fleet.extra_s(spec.name, is_start=True)

    def started(self, worker, req, residency):
        fleet, server, model = self.fleet, self.servers[req.model], self.fleet.scenario.model(req.model)
        if model.kind != PROVIDER and req.prompt_tokens >= self.machine.context_tokens:
            worker.fail(req, InvalidField("prompt", "exceeds the context"))
            return
        prefill_s = server.lone_s(req.prompt_tokens, 0, 1)
        noise_s = fleet.rng.uniform(0.0, fleet.scenario.noise) * (model.thinking_s or server.lone_s(min(200, req.prompt_tokens), 0, 1))
        at = fleet.events.now + noise_s + fleet.extra_s(req.model, is_start=False)
        if model.kind == PROVIDER:
            req.cached_tokens, req.is_cache_hidden = 0, not model.reports_cached
            req.first_token_at = at + model.thinking_s + prefill_s
            req.due_at = at + model.thinking_s + server.lone_s(req.prompt_tokens, 0, req.output_tokens)
            fleet.events.at(req.due_at, worker.finish, req)
        else:
            fleet.events.at(at, self._begin, (worker, req, req.job, residency))

    def _begin(self, started):
        worker, req, job, residency = started
        if req.job is job and req.worker is worker:
            self.batching.started(worker, req, residency)

    def stopped(self, worker, req, residency):
        self.batching.stopped(worker, req, residency)

    def interrupted(self, req):
        self.batching.interrupted(req)

    def load_of(self, _worker, _residency):
        return 0.0, 0  # only a server that the worker sizes is asked

    def forget(self, worker):
        self.batching.forget(worker)


class Ledger:
    """A stand-in for the ledger of workers that share RAM. They see each other's claims at once, and act on them a poll later."""

    def __init__(self, fleet):
        self._fleet = fleet
        total_bytes = fleet.scenario.machines[0].spaces * MODEL_BYTES
        self._shares = [each.core.cache.share_ram(RamPlace("ram", total_bytes, each.number, each.node_id)) for each in fleet.workers]
        self._is_due = False
        for worker in fleet.workers:
            worker.on_change.insert(0, self._exchange)

    def _exchange(self):
        now = self._fleet.events.now
        claims = [each.claims(now) for each in self._shares]
        for number, share in enumerate(self._shares):
            share.set_siblings(claims[:number] + claims[number + 1 :], now)
        if not self._is_due and any(each.core.cache.has_waiting for each in self._fleet.workers):
            self._is_due = True
            self._fleet.events.at(now + POLL_S, self._poll, None)

    def _poll(self, _):
        self._is_due = False
        for worker in self._fleet.workers:
            self._exchange()
            worker.core.lifecycle.review_memory(self._fleet.events.now)
            worker.reroute("a", 0)  # carries out what is due


def spec_on(machine, model):
    if model.kind == PROVIDER:
        return ModelSpec(model.name, "openai", "http://provider.test/v1#m", context_tokens=0, max_parallel=64)
    gpus = model.gpus if machine.cards else 1
    return ModelSpec(
        model.name,
        "simulated",
        "published",
        size_bytes=gpus * MODEL_BYTES,
        footprint=Footprint(gpus, MODEL_BYTES, 0) if machine.cards else None,
        context_tokens=machine.context_tokens,
        max_parallel=machine.parallel,
        copies=ReplicaBounds(model.min_copies, model.max_copies),
    )


class Fleet:
    """A scenario's run. `loads` has the time, worker and model of each start. `watch` is called with the fleet every `watch_s`."""

    def __init__(self, scenario, watch=lambda _: None, watch_s=math.inf):
        self.scenario = scenario
        self.rng = Random(f"run {scenario.seed}")
        self.events = EventQueue(begins_at=-gossip.WARM_S)
        self.calls = []
        self.open = {}
        self.loads = []
        self.quiet_since = math.inf
        self._unsent = sum(caller.requests for caller in scenario.callers)
        self._mishaps = {each: each.count for each in scenario.mishaps}
        self._watch, self._watch_s = watch, watch_s
        self.servers = [Servers(self, number) for number in range(len(scenario.machines))]
        self.workers = [self._worker(number) for number in range(len(scenario.machines))]
        if scenario.shares_ram:
            Ledger(self)
        self.log = RequestLog([each.name for each in scenario.models], [each.node_id for each in self.workers])
        view = choose_view_config(scenario.plane, (), Reports(), 0.0, counts_own=True)
        builder = ControlPlaneBuilder(self.events, self.workers, view, Schedulers(scenario), lambda _: None)
        self._plane = builder.plane(scenario.plane, GossipSetting(0, "protocol", 0.0))
        config = GatewayConfig(timeout_s=scenario.timeout_s, may_queue=True)
        delays = Delays(0.001, 0.0005, 0.0005, spread=0.5)
        self._clients = Clients(self.events, self._plane, self.workers, self.log, self.rng, self.rng, delays=delays, config=config)
        self._clients.ended = self._ended

    def _worker(self, number):
        machine = self.scenario.machines[number]
        cards = [MemoryPool(f"gpu{at}", spaces * MODEL_BYTES) for at, spaces in enumerate(machine.cards)]
        capacity = Capacity(machine.spaces * MODEL_BYTES, 0, 256, pools=(MemoryPool(HOST, 0), *cards) if cards else ())
        config = SimWorkerConfig(capacity, machine.warm, pinned=frozenset(machine.pinned))
        catalogue = Catalogue([spec_on(machine, model) for model in self.scenario.models])
        worker = SimWorker(f"w{number}", number, config, catalogue, self.servers[number], self.events)
        worker.fails_after_s = lambda model, now: self._start(number, model, now)
        return worker

    def _start(self, number, model, now):
        """Record a start, and return when it times out if it hangs."""
        placed = [
            (each.model, card)
            for each in self.workers[number].core.cache.resident
            if each.is_serving or each.stage is Stage.LOADING
            for card in each.cards
        ]
        assert len(set(placed)) == len(placed), f"two replicas share a GPU: {placed}\n{self.scenario}"
        if self.scenario.model(model).kind != PROVIDER:
            self.loads.append((now, number, model))
        hang = self._due(model, is_start=True)
        if hang is None or hang.extra_s < math.inf:
            return None
        self._mishaps[hang] -= 1
        return LOAD_TIMEOUT_S

    def _due(self, model, *, is_start):
        due = (each for each, left in self._mishaps.items() if left and self.events.now >= each.at_s)
        return next((each for each in due if (each.model, each.is_start) == (model, is_start)), None)

    def extra_s(self, model, *, is_start):
        mishap = self._due(model, is_start=is_start)
        if mishap is None:
            return 0.0
        self._mishaps[mishap] -= 1
        return mishap.extra_s

    def play(self):
        self._plane.start()
        for number, caller in enumerate(self.scenario.callers):
            for turn in range(caller.requests if caller.kind == UPLOAD else 1):
                self.events.at(caller.begins_s + turn * caller.pause_s, self._send, (number, turn))
        for mishap in self.scenario.mishaps:
            if mishap.is_start:
                self.events.at(mishap.at_s, self.unload, mishap.model)
        if self._watch_s < math.inf:
            self.events.at(0.0, self._look, None)
        last_s = max([0.0, *(each.begins_s for each in self.scenario.callers)])
        self.events.run_until(last_s + 20 * GATEWAY_TIMEOUT_S, self._is_over, check_every=16)
        self.quiet_since = self.events.now
        self.events.run_until(self.events.now + self.scenario.rests_s)
        return self

    def _is_over(self):
        return not self._unsent and all(self.events.now > call.req.arrival_s + GATEWAY_TIMEOUT_S for call in self.open.values())

    def _look(self, _):
        self._watch(self)
        self.events.at(self.events.now + self._watch_s, self._look, None)

    def unload(self, model):
        for worker in self.workers:
            try:
                worker.core.commands.unload(model, self.events.now)
            except ModelInUse:
                continue
            worker.reroute(model, 0)  # carries out the unload

    def _send(self, due):
        number, turn = due
        caller = self.scenario.callers[number]
        now = self.events.now
        req = SimRequest(self.log.open(now, self.log.models.index(caller.model)), caller.model, now, prompt_tokens=caller.prompt_tokens)
        req.token_bytes = self.scenario.model(caller.model).token_bytes
        req.first_sidecar = number % len(self.workers)
        self._fill(req, caller, number, turn)
        self._unsent -= 1
        call = self.open[req] = Call(caller, turn, req)
        self.calls.append(call)
        self._clients.begin(req)

    def _fill(self, req, caller, number, turn):
        """Give a request its prompt and its response."""
        is_provider = self.scenario.model(caller.model).kind == PROVIDER
        if caller.kind == EMBEDDINGS or (caller.kind == UPLOAD and not is_provider):
            req.is_embedding = True
            return
        req.output_tokens = Random(f"{self.scenario.seed} {number} {turn}").randint(10, 60)
        if caller.kind == ENDLESS:
            req.output_tokens = 200_000  # two of them fit in a KV cache
            self.events.at(req.arrival_s + min(MAX_ENDLESS_S, max(ENDLESS_S, 10 * self.scenario.load_s)), self._cancel, req)
            return
        conversation, step = divmod(turn, TURNS.get(caller.kind, 1))
        req.prompt_tokens += step * TURN_TOKENS.get(caller.kind, 0)
        req.blocks = BlockIds((range(req.prompt_tokens // BLOCK_TOKENS),), BLOCK_TOKENS).scoped(f"{number} {conversation}")
        if caller.kind == PICTURES:  # a picture counts as 2 KB, whatever its tokens
            req.token_bytes = 2048 / caller.prompt_tokens

    def _cancel(self, req):
        if req.worker is not None:
            worker = req.worker
            req.due_at = self.events.now
            if req.job.granted_at is not None:
                worker.finish(req)
                return
        self.events.at(self.events.now + 10.0, self._cancel, req) if req in self.open else None

    def _ended(self, req):
        call = self.open.pop(req)
        call.seconds = self.events.now - req.arrival_s
        call.is_answered = self.log.result[req.number] <= 2
        call.worker = self.log.worker[req.number]
        caller = call.caller
        if caller.kind != UPLOAD and call.turn + 1 < caller.requests:
            number = next(at for at, each in enumerate(self.scenario.callers) if each is caller)
            pause_s = caller.pause_s * Random(f"pause {self.scenario.seed} {number} {call.turn}").uniform(0.5, 1.5)
            self.events.at(self.events.now + pause_s, self._send, (number, call.turn + 1))

    def calls_of(self, caller):
        return [each for each in self.calls if each.caller is caller]

    def replicas(self, model):
        return sum(len(worker.core.cache.replicas(model)) for worker in self.workers)

    def lone_s(self, call, number):
        """Return the time of a request on an idle machine that has its model, but none of its prompt."""
        req = call.req
        return self.scenario.model(req.model).thinking_s + self.servers[number].servers[req.model].lone_s(
            req.prompt_tokens, 0, req.output_tokens
        )


class Schedulers(SchedulerFactory):
    """Gives each scheduler the models' minimums."""

    def __init__(self, scenario):
        super().__init__("expected-wait", scenario.seed)
        machine = max(scenario.machines, key=lambda each: each.context_tokens)
        machine = replace(machine, cards=())
        self._own = tuple(spec_on(machine, model).to_catalogue_model() for model in scenario.models if model.min_copies or model.max_copies)

    def coordinator(self, view, name, reservation_bound_s):
        return self._with_minimums(super().coordinator(view, name, reservation_bound_s))

    def sidecar(self, view, name, beside):
        return self._with_minimums(super().sidecar(view, name, beside))

    def _with_minimums(self, decider):
        decider.handle_event(CatalogueChanged(self._own), -gossip.WARM_S)
        return decider
