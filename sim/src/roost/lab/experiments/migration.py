"""Experiment 5, migration: memory is full of long answers, and somebody asks for a model that nobody has. Wait, load elsewhere, or move?"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Final

from roost.lab.experiments.foresight import LOAD_S
from roost.lab.experiments.plan import CENTRAL, GOSSIP
from roost.lab.experiments.reporting.outcome import Chart, Claim, Curve, ExperimentResult, Figure, Progress, Table
from roost.lab.experiments.reporting.statistics import Verdict, at_most, interval
from roost.lab.experiments.runners.pool import side_by_side
from roost.lab.experiments.runners.simulated import LOOPBACK, TIMEOUT_S
from roost.placement.plans.migration import PAUSE_S
from roost.placement.plans.registry import DEFAULT_PLANS
from roost.sim.planes.report_links import Reports
from roost.sim.simulation import Simulation
from roost.sim.workers.worker import Tier
from roost.sim.workload import Ask

NUMBER, TITLE = 5, "Migration"
QUESTION = "When does it pay to move running answers out of the way of a model that nobody has?"

FAST, SLOW = frozenset({"worker-0", "worker-1"}), frozenset({"worker-2", "worker-3"})
SLOTS: Final = 4
ROOM: Final = 3.0  # slow workers have so many times the memory of fast ones, which hold one model
FACTORS: Final = (2.0, 5.0, 10.0)  # times as long as on the fast ones do loads take on the slow ones
ANSWERS_S: Final = (5.0, 40.0)
BUSY: Final = (1, 3)  # slots of each worker
COLD: Final = 2  # requests, each for another model
COLD_S: Final = 2.0  # each holds its slot for
WAIT, ELSEWHERE, MOVE = "wait", "load elsewhere", "MIGRATE"
WAYS: Final = {WAIT: SLOW, ELSEWHERE: FAST, MOVE: frozenset[str]()}  # where cold requests may not go
MUCH: Final = 5.0  # times as long: from there on it is to win clearly
WINS, LOSES = 0.7, 1.02  # times the better of the others

LIMITS = (
    "One popular model, which all workers have, and two requests for others: clusters in which many move at once were not played.",
    f"An answer that moves is charged {PAUSE_S:g} s, as deciders expect it; that is added to what cold requests waited.",
    "Who may only wait, or only load elsewhere, has the better worker of its half. Deciders without the plan choose by what they expect.",
)


@dataclass(frozen=True, slots=True)
class Case:
    """Loads on slow workers take `factor` times as long; `busy` slots of each worker are held by answers of about `answer_s`."""

    factor: float
    answer_s: float
    busy: int


@dataclass(frozen=True, slots=True)
class Episode:
    """A case, played once."""

    case: Case
    way: str
    plane: str
    seed: int


@dataclass(frozen=True, slots=True)
class Found:
    """Mean seconds to the first token of the cold requests, and how many answers were moved."""

    first_token_s: float
    moved: int

    @property
    def charged_s(self) -> float:
        """With what the moved ones lost."""
        return self.first_token_s + PAUSE_S * self.moved / COLD


CASES: Final = tuple(Case(factor, answer_s, busy) for factor in FACTORS for answer_s in ANSWERS_S for busy in BUSY)
Runs = Mapping[Episode, Found]


def asks(episode: Episode) -> list[Ask]:
    """A few answers, by which all learn how long they take; then those that fill the memory; then the cold requests, 2.5 s apart."""
    case, rng = episode.case, random.Random(f"{episode.seed} {episode.case}")  # noqa: S311 - seeded on purpose
    begins_s = 1.1 * case.answer_s + 3 * LOAD_S * case.factor
    known = [Ask(begins_s / 2, 0, service_s=case.answer_s / 2) for _ in range(SLOTS)]
    count = case.busy * len(FAST | SLOW)
    held = [Ask(begins_s + 0.05 * number, 0, service_s=case.answer_s * rng.uniform(0.5, 1.5)) for number in range(count)]
    cold = [Ask(begins_s + 1.0 + 2.5 * number + rng.random(), 1 + number, service_s=COLD_S) for number in range(COLD)]
    return sorted(known + held + [ask._replace(excluded=WAYS[episode.way]) for ask in cold])


def play(episode: Episode) -> Found:
    """The same episode gives the same result."""
    slow = Tier(episode.case.factor, ROOM)
    simulation = Simulation(
        workers=len(FAST | SLOW),
        slots=SLOTS,
        tiers=(Tier(), Tier(), slow, slow),
        trace=asks(episode),
        service="trace",
        load=LOAD_S,
        models=1 + COLD,
        cache_models=1,
        warm=False,
        may_queue=True,
        plans=tuple(plan for plan in DEFAULT_PLANS if episode.way == MOVE or plan != "migration"),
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
    return Found(
        fmean(record.ttft_s for record in records if record.model != popular),
        sum(record.attempts - 1 for record in records if record.model == popular),
    )


def conclude(seeds: Sequence[int], jobs: int, progress: Progress) -> ExperimentResult:
    """Plays all cases in both planes."""
    episodes = [Episode(case, way, plane, seed) for plane in (GOSSIP, CENTRAL) for case in CASES for way in WAYS for seed in seeds]

    def done(count: int, last: Episode) -> None:
        if count % max(1, len(episodes) // 20) == 0:
            progress(f"{count} of {len(episodes)} episodes; the last: {last.plane}, {last.way}")

    return outcome(side_by_side(play, episodes, jobs, done), seeds)


def outcome(runs: Runs, seeds: Sequence[int]) -> ExperimentResult:
    """What the runs say."""
    planes = (CENTRAL, GOSSIP)
    return ExperimentResult(
        NUMBER,
        TITLE,
        QUESTION,
        tuple(claim(runs, plane, seeds) for claim in (_claim_of_winning, _claim_of_not_losing) for plane in planes),
        tuple(_table(runs, plane, seeds) for plane in planes),
        (_figure(runs, seeds),),
        LIMITS,
        {plane: {_name(case): _means(runs, case, plane, seeds) for case in CASES} for plane in planes},
        setting=(
            f"Two workers load a model in {LOAD_S:g} s and have memory for one, two take 2 to 10 times as long and have memory for three. "
            f"All have {SLOTS} slots and a popular model, of which long answers run on each. Then two models are asked for that nobody has."
        ),
    )


def _ratio(runs: Runs, case: Case, plane: str, seeds: Sequence[int]) -> float:
    """Of moving, with its pauses, to the better of the other two."""
    means = _means(runs, case, plane, seeds)
    return means["with pauses"] / min(means[WAIT], means[ELSEWHERE])


def _means(runs: Runs, case: Case, plane: str, seeds: Sequence[int]) -> dict[str, float]:
    by_way = {way: [runs[Episode(case, way, plane, seed)] for seed in seeds] for way in WAYS}
    found = {way: fmean(one.first_token_s for one in ones) for way, ones in by_way.items()}
    moved = by_way[MOVE]
    return {**found, "with pauses": fmean(one.charged_s for one in moved), "moved": fmean(one.moved for one in moved)}


def _claim_of_winning(runs: Runs, plane: str, seeds: Sequence[int]) -> Claim:
    cases = [case for case in CASES if case.factor >= MUCH]
    ratios = interval([fmean(_ratio(runs, case, plane, [seed]) for case in cases) for seed in seeds])
    worst = max(cases, key=lambda case: _ratio(runs, case, plane, seeds))
    return Claim(
        f"Where loads elsewhere take {MUCH:g} times as long or longer, moving brings the first token in at most {WINS:g} times the time of "
        f"the better of waiting and loading elsewhere ({plane}).",
        at_most(ratios, WINS),
        f"{ratios:.2f} times on average, pauses charged; at worst {_ratio(runs, worst, plane, seeds):.2f} times ({_name(worst)}).",
    )


def _claim_of_not_losing(runs: Runs, plane: str, seeds: Sequence[int]) -> Claim:
    cases = [case for case in CASES if case.factor < MUCH]
    worst = max(cases, key=lambda case: _ratio(runs, case, plane, seeds))
    ratio = _ratio(runs, worst, plane, seeds)
    return Claim(
        f"Elsewhere it never takes more than {LOSES:g} times as long ({plane}).",
        Verdict.SUPPORTED if ratio <= LOSES else Verdict.CONTRADICTED,
        f"At worst {ratio:.2f} times ({_name(worst)}).",
    )


def _name(case: Case) -> str:
    return f"loads x {case.factor:g}, answers of {case.answer_s:g} s, {case.busy} of {SLOTS} slots busy"


def _table(runs: Runs, plane: str, seeds: Sequence[int]) -> Table:
    rows = []
    for case in CASES:
        means = _means(runs, case, plane, seeds)
        shown = [f"{means[key]:.2f}" for key in (WAIT, ELSEWHERE, MOVE, "with pauses")]
        ratio = f"{_ratio(runs, case, plane, seeds):.2f}"
        rows.append((f"{case.factor:g}", f"{case.answer_s:g}", f"{case.busy} of {SLOTS}", *shown, ratio, f"{means['moved']:.1f}"))
    columns = ("loads elsewhere, times", "answers (s)", "slots busy", "wait (s)", "load elsewhere (s)", "MIGRATE (s)", "with pauses (s)")
    return Table(f"Mean time to the first token of cold requests: {plane}", (*columns, "to the better", "answers moved"), tuple(rows))


def _figure(runs: Runs, seeds: Sequence[int]) -> Figure:
    def line(way: str, plane: str) -> Curve:
        key = "with pauses" if way == MOVE else way
        ys = [fmean(_means(runs, case, plane, seeds)[key] for case in CASES if case.factor == factor) for factor in FACTORS]
        return Curve(way, FACTORS, tuple(ys))

    charts = tuple(
        Chart(
            f"Cold requests: {plane}",
            "loads elsewhere take so many times as long",
            "mean time to first token (s)",
            tuple(line(way, plane) for way in WAYS),
            x_scale="log",
            y_scale="log",
        )
        for plane in (CENTRAL, GOSSIP)
    )
    return Figure("migration", "Means over lengths of answers and busy slots; what moved answers lose is added to MIGRATE.", charts)
