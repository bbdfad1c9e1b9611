"""Measure what a placement rule is worth: simulate the default scheduler with and without it, on the same requests.

A case is a random cluster and workload (`Regime`) of one kind:

- `plain`: as drawn, with a coordinator.
- `short`: responses take at most 0.2 s.
- `unlike`: some models' responses are 5 or 25 times longer than others'.
- `gossip`: every worker has its own scheduler.
- `hot`: 30 workers with their own schedulers serve 1 to 3 busy models, so that schedulers with stale state compete for free slots.
- `tenants`: a noisy tenant floods the cluster, and a quiet tenant's TTFT is scored.
- `sleep`: a start takes 30 s, and evicted servers sleep.
- `traces`: arrivals and response lengths come from a request trace.

A case's score is the mean TTFT, p95 TTFT and number of model loads. A rule's worth is the geometric mean, over cases, of the
score without the rule divided by the score with it.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import cycle, islice
from statistics import fmean, stdev
from typing import NamedTuple

from roost.cluster.decision import Tenant
from roost.scheduler.registry import DEFAULT_POLICY
from roost.scheduler.tuning.values import Tuning
from roost.sim.seeds import rng_for
from roost.sim.summary import quantile
from roost.sim.trace_files.formats import TraceRow
from roost.sim.traces import models_of
from roost.sim.workload import Ask
from tournament.regimes import UNLIKE, Regime, endless_regimes

PLAIN, SHORT, GOSSIP, HOT, TENANTS, SLEEP, TRACES = "plain", "short", "gossip", "hot", "tenants", "sleep", "traces"
KINDS = (PLAIN, SHORT, UNLIKE, GOSSIP, HOT, TENANTS, SLEEP, TRACES)
QUIET, NOISY = Tenant("quiet"), Tenant("noisy")
QUIET_BUSY, FLOOD_BUSY = 0.2, 1.3  # offered loads, as fractions of all slots
FAILED_S = 30.0  # a failed request counts as having waited at least the queue timeout
FLOOR_S = 0.005  # added to both sides of a ratio of TTFTs, so that unnoticeable differences count as ties
LONGEST_S, LONGEST_IF_SHORT_S = 120.0, 30.0  # simulated time; with short responses, requests arrive much faster
SHORT_SERVICE_S = 0.2
HOT_WORKERS, HOT_MODELS, HOT_BUSY, HOT_LOAD_S, HOT_S, HOT_REQUESTS = 30, 3, 0.7, 0.3, 15.0, 700
SLEEP_START_S, SLEEP_S = 30.0, 600.0
MIN_REQUESTS = 200  # few regimes of the kind SHORT have fewer


class AblationScore(NamedTuple):
    """One run's mean and p95 TTFT in seconds, its number of model loads, and the placement rules that applied in it."""

    mean_s: float
    p95_s: float
    loads: float
    fired: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class AblationCase:
    """A test case for measuring a scheduling rule's benefit: a cluster and workload to simulate with the rule on and off.

    `kind` is the type of workload, one of KINDS. Requests are generated from `seed`, or replayed from `trace` for trace workloads.
    """

    kind: str
    regime: Regime
    seed: int
    trace: Sequence[TraceRow] = ()

    @property
    def duration_s(self) -> float:
        if self.kind == HOT:
            return HOT_S
        if self.kind == SLEEP:
            return SLEEP_S
        return min(LONGEST_IF_SHORT_S if self.kind == SHORT else LONGEST_S, self.regime.duration_s)

    def fits(self, max_requests: int) -> bool:
        """Return whether this randomly generated test case is usable.

        It must be small enough to simulate, and match its workload type: for example, a "short" case needs short responses.
        """
        regime = self.regime
        requests = regime.rate_per_s * self.duration_s
        if self.kind == HOT:
            return requests <= HOT_REQUESTS and regime.busy >= HOT_BUSY
        weight = regime.workers if self.kind == GOSSIP else 1  # every worker runs a scheduler, which takes that much longer
        return weight * requests <= max_requests and (self.kind != SHORT or regime.service_s <= SHORT_SERVICE_S)

    def requests(self) -> list[Ask]:
        """Return the requests to simulate for this test case, in arrival order."""
        if self.kind == TENANTS:
            return sorted(self._tenant_requests(), key=lambda request: request.at_s)
        if self.kind == TRACES:
            return self._trace_requests()
        return [request for request in self.regime.requests(self.seed) if request.at_s <= self.duration_s]

    def score(self, disabled_rules: frozenset[str] = frozenset(), *, reseed: int = 0) -> AblationScore:
        """Simulate this test case with the given placement rules turned off, and return its TTFT statistics and number of model loads.

        In a noisy-neighbour case, only the quiet tenant's TTFT counts. `reseed` changes tie-breaking and network delays but not the
        requests, to measure noise.
        """
        requests, plane = self.requests(), "gossip" if self.kind in (GOSSIP, HOT) else "central"
        tuning = Tuning(disabled_rules=disabled_rules)
        simulation = self.regime.simulation(DEFAULT_POLICY, self.seed + reseed, plane, tuning=tuning, requests=requests)
        run = simulation.run()
        log, served = run.ledger, set(run.ledger.served())
        waits_s = sorted(
            log.ttft_s[number] if number in served else max(FAILED_S, log.sojourn_s[number])
            for number, request in enumerate(requests)
            if request.tenant != NOISY
        ) or [0.0]
        return AblationScore(fmean(waits_s), quantile(waits_s, 0.95), run.totals["loads"], sorted(simulation.fired_rules()))

    def _tenant_requests(self) -> Iterator[Ask]:
        """Yield a quiet tenant's steady requests, and a noisy tenant's flood for other models in the middle third of the run."""
        regime, duration_s = self.regime, self.duration_s
        quiet_models = max(1, regime.models // 3)
        for request in replace(regime, busy=QUIET_BUSY, models=quiet_models).requests(self.seed):
            if request.at_s <= duration_s:
                yield request._replace(tenant=QUIET)
        for request in replace(regime, busy=FLOOD_BUSY, models=max(1, regime.models - quiet_models)).requests(self.seed + 1):
            if request.at_s <= duration_s / 3:
                yield request._replace(at_s=request.at_s + duration_s / 3, model=regime.models - 1 - request.model, tenant=NOISY)

    def _trace_requests(self) -> list[Ask]:
        """Return a random section of the request trace, scaled to this test case's request rate and mean service time.

        Service times follow the trace's output lengths. A single-model trace is spread over the test case's models.
        """
        regime = self.regime
        drawn = [request.model for request in regime.requests(self.seed) if request.at_s <= self.duration_s][: len(self.trace)]
        first = rng_for(self.seed, "stretch").randrange(len(self.trace) - len(drawn) + 1)
        rows = self.trace[first : first + len(drawn)]
        if not rows:
            return []
        names = models_of(rows)
        models = drawn if len(names) == 1 else [names.index(row.model or "model") % regime.models for row in rows]
        stretch = len(rows) / regime.rate_per_s / (rows[-1].arrival_s - rows[0].arrival_s or 1.0)
        token_s = regime.service_s / fmean(max(1, row.output_tokens) for row in rows)
        return [
            Ask((row.arrival_s - rows[0].arrival_s) * stretch, model, service_s=max(1, row.output_tokens) * token_s)
            for row, model in zip(rows, models, strict=True)
        ]


def random_cases(number: int, seed: int, *, max_requests: int, traces: Sequence[Sequence[TraceRow]] = ()) -> list[AblationCase]:
    """Generate `number` random clusters and workloads on which to measure the benefit of each scheduling rule.

    The workload types in KINDS take turns; trace replay is included only if `traces` is given. Workloads above `max_requests` are skipped,
    because a shortened run would measure only cold starts. Raises ValueError if `max_requests` is below MIN_REQUESTS.
    """
    if max_requests < MIN_REQUESTS:
        raise ValueError(f"max_requests must be {MIN_REQUESTS} or more (got {max_requests})")
    rng, regimes, next_trace = rng_for(seed, "cases"), endless_regimes(seed), cycle(traces)
    cases: list[AblationCase] = []
    for kind in islice(cycle([kind for kind in KINDS if traces or kind != TRACES]), number):
        regime = next(each for each in (_of_kind(kind, drawn) for drawn in regimes) if AblationCase(kind, each, 0).fits(max_requests))
        cases.append(AblationCase(kind, regime, rng.randrange(1 << 30), next(next_trace) if kind == TRACES else ()))
    return cases


def _of_kind(kind: str, regime: Regime) -> Regime:
    """Adapt a random cluster configuration to the workload type `kind`. For example, "hot" gets many workers and few models."""
    if kind == HOT:
        return replace(regime, workers=HOT_WORKERS, models=1 + regime.models % HOT_MODELS, load_s=HOT_LOAD_S)
    if kind == SLEEP:
        return replace(regime, load_s=SLEEP_START_S, sleeps=True)
    return replace(regime, answers=UNLIKE) if kind == UNLIKE else regime


class RelativeChange(NamedTuple):
    """A relative change in a metric (0.03 means +3%), and the approximate half-width of its 95% confidence interval."""

    change: float
    margin: float


def relative_change(pairs: Sequence[tuple[float, float]], floor: float) -> RelativeChange:
    """Return the average relative change over (before, after) pairs, by the geometric mean. `pairs` must not be empty.

    `floor` is added to both values of each pair, so that differences between tiny values count as ties.
    """
    logs = [math.log((after + floor) / (before + floor)) for before, after in pairs]
    ratio = math.exp(fmean(logs))
    return RelativeChange(ratio - 1.0, ratio * 1.96 * stdev(logs) / math.sqrt(len(logs)) if len(logs) > 1 else math.inf)
