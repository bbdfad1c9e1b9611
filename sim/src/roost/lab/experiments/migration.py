"""Experiment 5: compare 3 ways to serve an unloaded model while long generations occupy the fastest workers' memory.

The request can wait for memory, load its model on a slower worker, or have the running generations migrated away.
"""

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Final

from roost.lab.experiments.foresight import LOAD_S
from roost.lab.experiments.reporting.result import Chart, Curve, ExperimentResult, Figure, HypothesisResult, Progress, Table
from roost.lab.experiments.reporting.statistics import Verdict, at_most, interval
from roost.lab.experiments.run_spec import CENTRAL, GOSSIP
from roost.lab.experiments.runners.simulated import LOOPBACK, TIMEOUT_S, parallel_map
from roost.scheduler.plans.registry import DEFAULT_PLANS
from roost.scheduler.tuning.values import DEFAULT_TUNING
from roost.sim.planes.report_links import Reports
from roost.sim.simulation import Simulation
from roost.sim.workers.worker import Tier
from roost.sim.workload import Ask

NUMBER, TITLE = 5, "Migration"
QUESTION = "When is it worth migrating running generations to free memory for a cold model?"

FAST, SLOW = frozenset({"worker-0", "worker-1"}), frozenset({"worker-2", "worker-3"})
SLOTS: Final = 4
SLOW_MEMORY_FACTOR: Final = 3.0  # slow workers have this many times the memory of fast ones, which hold 1 model
FACTORS: Final = (2.0, 5.0, 10.0)  # load time of slow workers relative to fast ones
GENERATION_TIMES_S: Final = (5.0, 40.0)
BUSY: Final = (1, 3)  # busy slots per worker
COLD: Final = 2  # cold requests, each for a different model
COLD_S: Final = 2.0  # service time of a cold request
WAIT, ELSEWHERE, MOVE = "wait", "load elsewhere", "MIGRATE"
STRATEGIES: Final = {WAIT: SLOW, ELSEWHERE: FAST, MOVE: frozenset[str]()}  # workers excluded for cold requests, by strategy
CLEAR_WIN_FACTOR: Final = 5.0  # slowdown factor from which migration should win clearly
MAX_WIN_RATIO, MAX_LOSS_RATIO = 0.7, 1.02  # TTFT relative to the better alternative

LIMITS = (
    "There is 1 popular model, resident on all workers, and 2 cold requests. Many simultaneous migrations were not tested.",
    (
        f"Each migration is charged {DEFAULT_TUNING.migration_pause_s:g} s, the scheduler's own estimate. "
        "This is added to the cold requests' TTFT."
    ),
    "Each baseline gets the better of its 2 workers. A scheduler without migration would choose between the baselines by expected cost.",
)


@dataclass(frozen=True, slots=True)
class Case:
    """The parameters of one workload in the experiment on migrating running requests between workers.

    - `factor`: how many times longer a model load takes on the slow workers than on the fast ones.
    - `answer_s`: the approximate duration of a generation, in seconds.
    - `busy`: the number of generations that each worker runs.

    The random seed includes this object's `repr()`, so renaming the class or its fields changes the results.
    """

    factor: float
    answer_s: float
    busy: int


@dataclass(frozen=True, slots=True)
class Episode:
    """One simulation: a workload, a strategy (wait, load elsewhere or migrate), a scheduling mode and a seed."""

    case: Case
    strategy: str
    plane: str
    seed: int


@dataclass(frozen=True, slots=True)
class EpisodeResult:
    """One simulation's mean TTFT in seconds for requests to unloaded models, and its number of migrated generations."""

    first_token_s: float
    moved: int

    @property
    def charged_s(self) -> float:
        """Score this simulation in seconds (lower is better): the mean cold-start TTFT, plus a penalty per migrated request."""
        return self.first_token_s + DEFAULT_TUNING.migration_pause_s * self.moved / COLD


CASES: Final = tuple(Case(factor, answer_s, busy) for factor in FACTORS for answer_s in GENERATION_TIMES_S for busy in BUSY)
Runs = Mapping[Episode, EpisodeResult]


def build_requests(episode: Episode) -> list[Ask]:
    """Build one simulation's requests: a warm-up, then long generations, then requests for unloaded models, 2.5 s apart."""
    case, rng = episode.case, random.Random(f"{episode.seed} {episode.case}")  # noqa: S311 - seeded on purpose
    begins_s = 1.1 * case.answer_s + 3 * LOAD_S * case.factor
    known = [Ask(begins_s / 2, 0, service_s=case.answer_s / 2) for _ in range(SLOTS)]
    count = case.busy * len(FAST | SLOW)
    held = [Ask(begins_s + 0.05 * number, 0, service_s=case.answer_s * rng.uniform(0.5, 1.5)) for number in range(count)]
    cold = [Ask(begins_s + 1.0 + 2.5 * number + rng.random(), 1 + number, service_s=COLD_S) for number in range(COLD)]
    return sorted(known + held + [request._replace(excluded=STRATEGIES[episode.strategy]) for request in cold])


def run_episode(episode: Episode) -> EpisodeResult:
    """Simulate one combination of workload, strategy, scheduling mode and seed. Deterministic."""
    slow = Tier(episode.case.factor, SLOW_MEMORY_FACTOR)
    simulation = Simulation(
        workers=len(FAST | SLOW),
        slots=SLOTS,
        tiers=(Tier(), Tier(), slow, slow),
        trace=build_requests(episode),
        service="trace",
        load=LOAD_S,
        models=1 + COLD,
        cache_models=1,
        warm=False,
        may_queue=True,
        plans=tuple(plan for plan in DEFAULT_PLANS if episode.strategy == MOVE or plan != "migration"),
        plane=episode.plane,
        reports=Reports(delay_s=LOOPBACK.send_s),
        delays=LOOPBACK,
        timeout_s=10 * TIMEOUT_S,
        seed=episode.seed,
    )
    popular = simulation.models[0].name
    for machine in simulation.machines:
        simulation.agenda.at(0.01, machine.preload, popular)
    records = list(simulation.run().ledger.records())
    return EpisodeResult(
        fmean(record.ttft_s for record in records if record.model != popular),
        sum(record.attempts - 1 for record in records if record.model == popular),
    )


def conclude(seeds: Sequence[int], jobs: int, progress: Progress) -> ExperimentResult:
    """Simulate every workload and strategy in central and in gossip mode, and return the experiment's result."""
    episodes = [
        Episode(case, strategy, plane, seed) for plane in (GOSSIP, CENTRAL) for case in CASES for strategy in STRATEGIES for seed in seeds
    ]

    def done(count: int, last: Episode) -> None:
        if count % max(1, len(episodes) // 20) == 0:
            progress(f"{count} of {len(episodes)} episodes; latest: {last.plane}, {last.strategy}")

    return outcome(parallel_map(run_episode, episodes, jobs, done), seeds)


def outcome(runs: Runs, seeds: Sequence[int]) -> ExperimentResult:
    """Evaluate the runs and return the experiment's hypotheses with verdicts, its tables and its figures."""
    planes = (CENTRAL, GOSSIP)
    return ExperimentResult(
        NUMBER,
        TITLE,
        QUESTION,
        tuple(finding(runs, plane, seeds) for finding in (_finding_of_winning, _finding_of_not_losing) for plane in planes),
        tuple(_table(runs, plane, seeds) for plane in planes),
        (_figure(runs, seeds),),
        LIMITS,
        {plane: {_name(case): _means(runs, case, plane, seeds) for case in CASES} for plane in planes},
        setting=(
            f"Two workers load a model in {LOAD_S:g} s and hold 1 model each. Two others take 2 to 10 times as long and hold 3 each. "
            f"All have {SLOTS} slots and a popular model running long generations. Then 2 cold models are requested."
        ),
    )


def _ratio(runs: Runs, case: Case, plane: str, seeds: Sequence[int]) -> float:
    """Return cold-start TTFT with migration, divided by the best TTFT without migration. Below 1.0, migration pays off."""
    means = _means(runs, case, plane, seeds)
    return means["with pauses"] / min(means[WAIT], means[ELSEWHERE])


def _means(runs: Runs, case: Case, plane: str, seeds: Sequence[int]) -> dict[str, float]:
    by_strategy = {strategy: [runs[Episode(case, strategy, plane, seed)] for seed in seeds] for strategy in STRATEGIES}
    found = {strategy: fmean(one.first_token_s for one in ones) for strategy, ones in by_strategy.items()}
    moved = by_strategy[MOVE]
    return {**found, "with pauses": fmean(one.charged_s for one in moved), "moved": fmean(one.moved for one in moved)}


def _finding_of_winning(runs: Runs, plane: str, seeds: Sequence[int]) -> HypothesisResult:
    cases = [case for case in CASES if case.factor >= CLEAR_WIN_FACTOR]
    ratios = interval([fmean(_ratio(runs, case, plane, [seed]) for case in cases) for seed in seeds])
    worst = max(cases, key=lambda case: _ratio(runs, case, plane, seeds))
    return HypothesisResult(
        f"When loads elsewhere take {CLEAR_WIN_FACTOR:g} times as long or longer, "
        f"migration cuts TTFT to at most {MAX_WIN_RATIO:g} times that of "
        f"the better of waiting and loading elsewhere ({plane}).",
        at_most(ratios, MAX_WIN_RATIO),
        f"{ratios:.2f} times on average, including pauses; at worst {_ratio(runs, worst, plane, seeds):.2f} times ({_name(worst)}).",
    )


def _finding_of_not_losing(runs: Runs, plane: str, seeds: Sequence[int]) -> HypothesisResult:
    cases = [case for case in CASES if case.factor < CLEAR_WIN_FACTOR]
    worst = max(cases, key=lambda case: _ratio(runs, case, plane, seeds))
    ratio = _ratio(runs, worst, plane, seeds)
    return HypothesisResult(
        f"In the other cases, migration never takes more than {MAX_LOSS_RATIO:g} times as long ({plane}).",
        Verdict.of(holds=ratio <= MAX_LOSS_RATIO),
        f"At worst {ratio:.2f} times ({_name(worst)}).",
    )


def _name(case: Case) -> str:
    return f"loads x {case.factor:g}, generations of {case.answer_s:g} s, {case.busy} of {SLOTS} slots busy"


def _table(runs: Runs, plane: str, seeds: Sequence[int]) -> Table:
    rows = []
    for case in CASES:
        means = _means(runs, case, plane, seeds)
        shown = [f"{means[key]:.2f}" for key in (WAIT, ELSEWHERE, MOVE, "with pauses")]
        ratio = f"{_ratio(runs, case, plane, seeds):.2f}"
        rows.append((f"{case.factor:g}", f"{case.answer_s:g}", f"{case.busy} of {SLOTS}", *shown, ratio, f"{means['moved']:.1f}"))
    columns = ("load slowdown", "generation (s)", "slots busy", "wait (s)", "load elsewhere (s)", "MIGRATE (s)", "with pauses (s)")
    return Table(f"Mean TTFT of cold requests: {plane}", (*columns, "ratio to best other", "migrated"), tuple(rows))


def _figure(runs: Runs, seeds: Sequence[int]) -> Figure:
    def line(strategy: str, plane: str) -> Curve:
        key = "with pauses" if strategy == MOVE else strategy
        ys = [fmean(_means(runs, case, plane, seeds)[key] for case in CASES if case.factor == factor) for factor in FACTORS]
        return Curve(strategy, FACTORS, tuple(ys))

    charts = tuple(
        Chart(
            f"Cold requests: {plane}",
            "load slowdown on the other workers",
            "mean time to first token (s)",
            tuple(line(strategy, plane) for strategy in STRATEGIES),
            x_scale="log",
            y_scale="log",
        )
        for plane in (CENTRAL, GOSSIP)
    )
    return Figure("migration", "Means over generation lengths and busy slots. MIGRATE includes the migration pauses.", charts)
