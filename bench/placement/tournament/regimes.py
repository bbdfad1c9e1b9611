"""Generate random combinations of cluster and workload, called regimes, on which to compare placement policies.

Requests are sampled from the regime and a seed, so every policy gets the same ones. In a regime with `users`, each request follows a
response, so only their distribution is the same.
"""

from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass, replace
from itertools import islice, takewhile
from random import Random
from statistics import fmean
from typing import Any

from roost.cluster.catalogue import ModelSpec
from roost.scheduler.tuning.values import DEFAULT_TUNING, Tuning
from roost.sim.batching.server import BatchingServer
from roost.sim.load.agents import PAUSES, TASK_STEPS, AgentLoop, agent_loop
from roost.sim.load.arrivals import ClosedLoop, closed_loop
from roost.sim.load.clients import Delays
from roost.sim.load.distributions import deterministic, drifting, exponential, gamma_time, zipf
from roost.sim.planes.report_links import Reports
from roost.sim.seeds import rng_for
from roost.sim.simulation import Simulation
from roost.sim.workers.machine import SleepMode
from roost.sim.workers.models import equal_models
from roost.sim.workers.physics import MEASURED
from roost.sim.workers.storage import Storage
from roost.sim.workload import Ask, Tokens
from roost.worker.core.published_speeds import BANDWIDTH_BY_TIER, DEFAULT_TIER

POISSON, BURSTY, BURST = "poisson", "bursty", "burst"
EQUAL, UNEQUAL = "equal", "unequal"
STEADY, DRIFTING = "steady", "drifting"
ALIKE, UNLIKE = "alike", "unlike"
BURSTY_CV = 4.0
BURST_S = 10.0  # duration of a burst at twice the rate
SIZES = (0.5, 0.75, 1.0, 1.75)  # relative sizes of unequal models, assigned in rotation; the mean is 1
LENGTHS = (0.2, 1.0, 5.0)  # relative response lengths, assigned at random to unlike models
DRIFTS = 3  # popularity rotations per run
QUEUE_CAPACITY = 256  # the worker's default
TARGET_REQUESTS = 3_000  # target number of requests, unless the run would be shorter than SHORTEST_S
SHORTEST_S, LONGEST_S = 40.0, 300.0
HIGHEST_RATE_PER_S = 400.0  # regimes with higher rates take minutes to simulate
SHORT, LONG = "short", "long"  # the scale of load times
LONGEST_SHORT_LOAD_S = 10.0
LONG_TARGET_REQUESTS, LONG_SHORTEST_S, LONG_LONGEST_S = 2_500, 1200.0, 3600.0  # the same for long loads
LONG_HIGHEST_RATE_PER_S = 4.0
USER_TURNS = 150  # a run lasts this many turns of a user, if a quarter of them wait for a load
AGENT_TASKS = 10  # a run lasts this many tasks of an agent, if each waits for 2 loads
PROMPT_TOKENS, ANSWER_TOKENS, MAX_ANSWER_TOKENS = 200, 100, 100_000
DELAYS = Delays(ask_s=0.001, send_s=0.0005, reply_s=0.0005, spread=0.5)
REPORTS = Reports()
MEASURED_MODEL_BYTES = 16.4e9
RAM_MODELS = 32  # of mean size, that a worker's RAM holds


@dataclass(frozen=True, slots=True)
class Regime:
    """One randomly chosen cluster configuration and workload, on which placement policies are compared.

    - `spaces`: how many models of mean size fit in one worker.
    - `busy`: the offered load, as a fraction of all slots.
    - `answers`: whether the models have the same mean response length or different ones.
    - `service_s`: the mean time that a request holds a slot.
    - `speedup`: divides every time of the workload and the models, but not of the network. The other fields hold the undivided times.
    - `users`: if above 0, this many users replace the open loop and `busy`. Each waits for its response, thinks for a mean of `think_s`,
      and then keeps its model with probability `stickiness`.
    - `agents`: if above 0, this many coding agents replace the open loop and `busy`. They share out the models.
    - `sleeps`: each worker has a GPU, and evicted servers sleep. A model of mean size swaps as fast as the measured one.
    """

    workers: int
    slots: int
    spaces: int
    models: int
    skew: float
    service_s: float
    load_s: float
    busy: float
    arrivals: str = POISSON
    sizes: str = EQUAL
    popularity: str = STEADY
    answers: str = ALIKE
    speedup: float = 1.0
    users: int = 0
    think_s: float = 0.0
    stickiness: float = 0.0
    agents: int = 0
    sleeps: bool = False

    @property
    def is_overcommitted(self) -> bool:
        """Whether there are more models than fit in the cluster's memory."""
        return self.models > self.workers * self.spaces

    @property
    def rate_per_s(self) -> float:
        return self.busy * self.workers * self.slots / self.service_s

    @property
    def duration_s(self) -> float:
        """The seconds of traffic to simulate, from 40 to 300, or 1,200 to 3,600 with long loads. Higher rates get shorter runs."""
        if self.agents:
            return AGENT_TASKS * (PAUSES.mean + TASK_STEPS * self.service_s + 2.0 * self.load_s)
        if self.users:
            return USER_TURNS * (self.think_s + self.service_s + self.load_s / 4.0)
        rate = self.rate_per_s
        if self.load_s > LONGEST_SHORT_LOAD_S:
            return min(LONG_LONGEST_S, max(LONG_SHORTEST_S, LONG_TARGET_REQUESTS / rate))
        wanted_s = min(max(60.0, 20.0 * self.load_s), TARGET_REQUESTS / rate) if rate > 10.0 else LONGEST_S
        return max(SHORTEST_S, wanted_s)

    @property
    def name(self) -> str:
        """A short description of this cluster and workload configuration, for result tables."""
        words = (self.arrivals, self.sizes, self.popularity, self.answers)
        extras = "".join(f" {word}" for word in words if word not in {POISSON, EQUAL, STEADY, ALIKE})
        traffic = f"{self.users} users, {self.think_s:g} s think, {self.stickiness:g} sticky" if self.users else f"{self.busy:g} busy"
        if self.agents:
            traffic = f"{self.agents} agents"
        return (
            f"{self.workers}×{self.slots}×{self.spaces}, {self.models} models z{self.skew:g}, {self.service_s:g} s service, "
            f"{self.load_s:g} s loads, {traffic}{extras}{' sleeping' if self.sleeps else ''}"
        )

    def requests(self, seed: int) -> Iterator[Ask]:
        """Generate the requests of one run, in arrival order."""
        if self.answers == ALIKE:
            return self._equal_length_requests(seed)
        requests, lengths = list(self._equal_length_requests(seed)), rng_for(seed, "lengths").choices(LENGTHS, k=self.models)
        mean = fmean(lengths[request.model] for request in requests)
        return (request._replace(service_s=request.service_s * lengths[request.model] / mean) for request in requests)

    def _equal_length_requests(self, seed: int) -> Iterator[Ask]:
        popularity = zipf(self.models, self.skew)
        if self.popularity == DRIFTING:
            popularity = drifting(popularity, self.duration_s / (DRIFTS + 1))
        pick = popularity.picker(rng_for(seed, "models"))
        service, service_rng = exponential(self.service_s), rng_for(seed, "service")
        for at_s in takewhile(lambda at_s: at_s <= self.duration_s, self._times(rng_for(seed, "arrivals"))):
            yield Ask(at_s / self.speedup, popularity.at(pick(), at_s), service_s=service.sample(service_rng) / self.speedup)

    def _times(self, rng: Random) -> Iterator[float]:
        mean_s = 1.0 / self.rate_per_s
        gap = gamma_time(mean_s, BURSTY_CV) if self.arrivals == BURSTY else exponential(mean_s)
        begins_s = self.duration_s / 2.0 if self.arrivals == BURST else float("inf")
        now = 0.0
        while True:
            speedup = 2.0 if begins_s <= now < begins_s + BURST_S else 1.0
            now += gap.sample(rng) / speedup
            yield now

    def specs(self) -> tuple[ModelSpec, ...]:
        """Return the simulated models of this configuration. Load time is proportional to model size."""
        sizes = SIZES if self.sizes == UNEQUAL else (1.0,)
        return tuple(
            replace(spec, size_bytes=int(spec.size_bytes * sizes[number % len(sizes)]), options={"time_scale": self._time_scale(spec)})
            for number, spec in enumerate(equal_models(self.models, self.slots))
        )

    def _time_scale(self, spec: ModelSpec) -> float:
        return self.load_s / self.speedup * BANDWIDTH_BY_TIER[DEFAULT_TIER] / spec.size_bytes

    def _server(self) -> BatchingServer:
        """Return a server on which a mean request takes `service_s` alone."""
        return BatchingServer(slowness=self.service_s / self.speedup / BatchingServer().lone_s(PROMPT_TOKENS, 0, ANSWER_TOKENS))

    def _with_tokens(self, request: Ask) -> Ask:
        """Turn a request's duration into its tokens, from which workers measure and report their work as real ones do."""
        answer_tokens = round(ANSWER_TOKENS * request.service_s * self.speedup / self.service_s)
        return request._replace(prompt_tokens=PROMPT_TOKENS, output_tokens=min(MAX_ANSWER_TOKENS, max(1, answer_tokens)))

    def _loop(self) -> ClosedLoop | AgentLoop:
        if self.agents:
            return agent_loop(self.agents)
        think = exponential(self.think_s / self.speedup) if self.think_s else 0.0
        return closed_loop(self.users, think, ramp_s=self.think_s / self.speedup, stickiness=self.stickiness)

    def simulation(
        self, policy: str, seed: int, plane: str = "central", *, tuning: Tuning = DEFAULT_TUNING, requests: Iterable[Ask] | None = None
    ) -> Simulation:
        """Build a simulation of this cluster and workload, with the given routing policy and seed. `requests` replaces the workload."""
        specs = self.specs()
        mean_bytes = equal_models(1, self.slots)[0].size_bytes
        memory_bytes = max(self.spaces * mean_bytes, *(spec.size_bytes for spec in specs))
        is_closed = (self.users > 0 or self.agents > 0) and requests is None
        trace = None if is_closed else map(self._with_tokens, self.requests(seed) if requests is None else requests)
        return Simulation(
            workers=self.workers,
            slots=self.slots,
            arrivals=self._loop() if is_closed else None,
            popularity=zipf(self.models, self.skew),
            trace=trace,
            tokens=Tokens(deterministic(PROMPT_TOKENS), exponential(ANSWER_TOKENS)),
            server=dict.fromkeys([spec.name for spec in specs], self._server()),
            models=specs,
            **(_with_sleep(memory_bytes, mean_bytes) if self.sleeps else {"memory_bytes": memory_bytes}),
            warm=False,
            queue_capacity=QUEUE_CAPACITY,
            policy=policy,
            plane=plane,
            seed=seed,
            reports=REPORTS,
            delays=DELAYS,
            may_queue=True,
            tuning=tuning,
        )


def _with_sleep(gpu_bytes: int, mean_bytes: int) -> dict[str, Any]:
    """Return the arguments of a simulation whose workers have RAM for all sleepers, and the measured physics at the models' scale."""
    scale = mean_bytes / MEASURED_MODEL_BYTES
    scaled = {name: type(each)(scale * each) for name, each in asdict(MEASURED).items() if "bytes" in name}
    ram_bytes = RAM_MODELS * mean_bytes
    storage = Storage(sleep=SleepMode(ram_bytes, replace(MEASURED, **scaled)))
    return {"gpus": 1, "gpu_bytes": gpu_bytes, "host_bytes": ram_bytes, "storage": storage}


def random_regimes(number: int, seed: int) -> list[Regime]:
    """Return `number` random cluster and workload configurations, skipping those that would take too long to simulate."""
    return list(islice(endless_regimes(seed), number))


def endless_regimes(seed: int) -> Iterator[Regime]:
    """Yield random cluster and workload configurations without end, skipping those above HIGHEST_RATE_PER_S."""
    rng = rng_for(seed, "regimes")
    return (regime for regime in iter(lambda: _random_regime(rng), None) if regime.rate_per_s <= HIGHEST_RATE_PER_S)


def long_load_regimes(number: int, seed: int) -> list[Regime]:
    """Return `number` overcommitted clusters of batching servers that load slowly, skipping those above LONG_HIGHEST_RATE_PER_S."""
    rng = rng_for(seed, "long-load regimes")
    drawn = iter(lambda: _long_load_regime(rng), None)
    return list(islice((each for each in drawn if each.is_overcommitted and each.rate_per_s <= LONG_HIGHEST_RATE_PER_S), number))


def few_user_regimes(number: int, seed: int) -> list[Regime]:
    """Return `number` small overcommitted clusters with 1 to 5 users, in rotation. A think time of 0 is an agent's back-to-back calls."""
    rng = rng_for(seed, "few-user regimes")
    return [_few_user_regime(rng, users=1 + index % 5) for index in range(number)]


def agent_regimes(number: int, seed: int) -> list[Regime]:
    """Return `number` clusters of 1 to 4 workers whose coding agents use more models than fit."""
    rng = rng_for(seed, "agent regimes")
    return [_agent_regime(rng, workers=1 + index % 4) for index in range(number)]


def _agent_regime(rng: Random, workers: int) -> Regime:
    spaces = rng.choice([1, 1, 2])
    models = max(workers * spaces + 1, round(workers * spaces * rng.choice([1.5, 2.0, 3.0])))
    return Regime(
        workers=workers,
        slots=rng.choice([4, 16]),
        spaces=spaces,
        models=models,
        skew=0.0,
        service_s=rng.choice([2.0, 5.0, 10.0]),
        load_s=rng.choice([3.0, 10.0, 30.0, 60.0]),
        busy=0.0,
        agents=models * rng.choice([1, 1, 2]),
    )


def _few_user_regime(rng: Random, users: int) -> Regime:
    workers, spaces = rng.choice([1, 1, 1, 2, 3]), rng.choice([1, 1, 2])
    return Regime(
        workers=workers,
        slots=rng.choice([1, 4, 16]),
        spaces=spaces,
        models=workers * spaces + rng.choice([1, 2, 4]),
        skew=rng.choice([0.0, 1.0]),
        service_s=rng.choice([0.5, 3.0, 20.0]),
        load_s=rng.choice([0.3, 3.0, 15.0, 60.0]),
        busy=0.0,
        users=users,
        think_s=rng.choice([0.0, 2.0, 10.0, 60.0]),
        stickiness=rng.choice([0.5, 0.8, 0.95]),
    )


def _long_load_regime(rng: Random) -> Regime:
    workers, spaces = rng.choice([1, 2, 4, 8]), rng.choice([1, 1, 2, 3])
    return Regime(
        workers=workers,
        slots=rng.choice([16, 32, 64]),
        spaces=spaces,
        models=max(2, round(workers * spaces * rng.choice([1.0, 1.5, 2.5, 4.0]))),
        skew=rng.choice([0.6, 1.0, 1.5]),
        service_s=rng.choice([4.0, 12.0, 40.0]),
        load_s=rng.choice([15.0, 45.0, 120.0]),
        busy=rng.choice([0.02, 0.05, 0.15, 0.4]),
    )


def _random_regime(rng: Random) -> Regime:
    workers, slots, spaces = rng.choice([3, 5, 8, 12, 20]), rng.choice([1, 2, 4, 8]), rng.choice([1, 2, 3, 4])
    models_per_space = rng.choice([0.15, 0.3, 0.5, 0.8, 1.0, 1.3, 2.0])
    return Regime(
        workers=workers,
        slots=slots,
        spaces=spaces,
        models=max(1, round(workers * spaces * models_per_space)),
        skew=rng.choice([0.0, 0.6, 0.9, 1.2]),
        service_s=rng.choice([0.05, 0.2, 1.0, 3.0]),
        load_s=rng.choice([0.3, 1.0, 3.0, 10.0]),
        busy=rng.choice([0.3, 0.5, 0.7, 0.85]),
        arrivals=rng.choice([POISSON, POISSON, BURSTY, BURST]),
        sizes=rng.choice([EQUAL, EQUAL, UNEQUAL]),
        popularity=rng.choice([STEADY, STEADY, DRIFTING]),
    )
