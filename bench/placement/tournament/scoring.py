"""Simulate a placement policy on one cluster and workload, and score it against the best other policy on each TTFT statistic."""

import gc
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, fields, replace
from statistics import fmean, geometric_mean

from roost.scheduler.registry import DEFAULT_POLICY
from roost.scheduler.tuning.values import DEFAULT_TUNING, Tuning
from roost.sim.run import Run
from roost.sim.summary import jains_index, quantile
from tournament.regimes import Regime

MEASURES = ("mean", "p50", "p95", "p99")
WITHOUT = "without:"  # before a rule's name: the default policy without that rule
MARGIN = 1.1  # differences below 10% count as a tie
NOTICEABLE_S = 0.005  # so do differences below this, a tenth of the minimum report interval


@dataclass(frozen=True, slots=True)
class PolicyScore:
    """One run's request counts and TTFT statistics in seconds. `jain` is Jain's fairness index of the per-model mean TTFTs.

    `task` is the mean time of agents' tasks, or 0.0 without agents.
    """

    served: int
    failed: int
    mean: float
    p50: float
    p95: float
    p99: float
    worst: float
    loads: int
    jain: float
    task: float = 0.0


@dataclass(frozen=True, slots=True)
class PolicyRun:
    """The inputs of one simulation in a policy comparison. `regime` is the cluster and workload; `plane` is central or gossip."""

    regime: Regime
    policy: str
    seed: int
    plane: str = "central"

    @property
    def key(self) -> str:
        """The key under which this run's result is cached."""
        return repr((asdict(self.regime), self.policy, self.seed, self.plane))


def simulate_policy(policy_run: PolicyRun) -> PolicyScore:
    """Simulate one policy on one cluster and workload, and return its request counts and TTFT statistics, without the speedup."""
    regime = policy_run.regime
    policy, tuning = policy_run.policy, DEFAULT_TUNING
    if policy.startswith(WITHOUT):
        policy, tuning = DEFAULT_POLICY, Tuning(disabled_rules=frozenset({policy.removeprefix(WITHOUT)}))
    simulation = regime.simulation(policy, policy_run.seed, policy_run.plane, tuning=tuning)
    outcome = outcome_of(simulation.run(duration_s=regime.duration_s / regime.speedup))
    gc.collect()
    return replace(outcome, **{name: getattr(outcome, name) * regime.speedup for name in (*MEASURES, "worst")})


def outcome_of(run: Run) -> PolicyScore:
    """Summarise a run. If no request was served, all times are infinite."""
    request_log, waits_s = run.ledger, sorted(run.ttfts)
    if not waits_s:
        never = float("inf")
        return PolicyScore(0, len(request_log), never, never, never, never, never, int(run.totals["loads"]), 0.0)
    by_model: dict[int, list[float]] = {}
    for number in request_log.served():
        by_model.setdefault(request_log.model[number], []).append(request_log.ttft_s[number])
    return PolicyScore(
        served=len(waits_s),
        failed=len(request_log) - len(waits_s),
        mean=fmean(waits_s),
        p50=quantile(waits_s, 0.5),
        p95=quantile(waits_s, 0.95),
        p99=quantile(waits_s, 0.99),
        worst=waits_s[-1],
        loads=int(run.totals["loads"]),
        jain=jains_index([fmean(each) for each in by_model.values()]),
        task=fmean(run.task_times or [0.0]),
    )


@dataclass(frozen=True, slots=True)
class Comparison:
    """Compares the routing policy under test with the best other policy on one TTFT statistic, such as the mean.

    `ours_s` and `best_s` are their values in seconds. `ratio` is (`ours_s` - NOTICEABLE_S) / `best_s`, so that tiny differences count as a
    tie.
    """

    measure: str
    ours_s: float
    best_s: float
    best_policy: str

    @property
    def ratio(self) -> float:
        return max(1e-3, self.ours_s - NOTICEABLE_S) / max(1e-3, self.best_s)

    @property
    def is_loss(self) -> bool:
        return self.ratio > MARGIN

    @property
    def is_win(self) -> bool:
        """Whether the routing policy under test has a clearly lower TTFT than every other policy.

        The runner-up's TTFT must exceed MARGIN times the tested policy's TTFT, plus NOTICEABLE_S.
        """
        return self.best_s > MARGIN * self.ours_s + NOTICEABLE_S

    def __str__(self) -> str:
        return f"{self.measure} {self.ours_s:.3f} s, {self.best_policy} {self.best_s:.3f} (× {self.ratio:.2f})"


def compared(outcomes: Mapping[str, PolicyScore], ours: str) -> list[Comparison]:
    """Compare the routing policy under test (`ours`) with the best other policy, once per TTFT statistic.

    Policies with more failed requests than `ours` are ignored.
    """
    own = outcomes[ours]
    others = {policy: outcome for policy, outcome in outcomes.items() if policy != ours and outcome.failed <= own.failed}
    found: list[Comparison] = []
    for measure in MEASURES if others else ():
        best = min(others, key=lambda policy: float(getattr(others[policy], measure)))
        found.append(Comparison(measure, getattr(own, measure), getattr(others[best], measure), best))
    return found


def lost_in_any(results: Mapping[Regime, Mapping[str, PolicyScore]], ours: str) -> list[Regime]:
    """Return the simulated clusters in which another routing policy beats the one under test (`ours`) on any TTFT statistic.

    Rerunning these with more seeds shows whether the loss is noise.
    """
    return [regime for regime, outcomes in results.items() if any(comparison.is_loss for comparison in compared(outcomes, ours))]


def failed_more(outcomes: Mapping[str, PolicyScore], ours: str) -> str:
    """Return the name of a routing policy that failed clearly fewer requests than the policy under test (`ours`), or "".

    The policy with the fewest failures is returned if its failure rate is more than 1 percentage point lower.
    """
    own = outcomes[ours]
    fewest = min((policy for policy in outcomes if policy != ours), key=lambda policy: outcomes[policy].failed, default=ours)
    return fewest if own.failed - outcomes[fewest].failed > 0.01 * (own.served + own.failed) else ""


def ratio_of(ours: Iterable[PolicyScore], others: Iterable[PolicyScore], measure: str) -> float:
    """Return the geometric mean of one TTFT statistic's ratio between paired runs. Times count as at least NOTICEABLE_S."""
    pairs = zip(ours, others, strict=True)
    return geometric_mean([max(NOTICEABLE_S, getattr(own, measure)) / max(NOTICEABLE_S, getattr(other, measure)) for own, other in pairs])


def mean_of(outcomes: Sequence[PolicyScore]) -> PolicyScore:
    """Combine the results of several seeds: sum the request counts, keep the worst TTFT, and average the other statistics."""
    means = {each.name: fmean(float(getattr(outcome, each.name)) for outcome in outcomes) for each in fields(PolicyScore)}
    return replace(
        outcomes[0],
        **{name: means[name] for name in (*MEASURES, "jain", "task")},
        served=sum(outcome.served for outcome in outcomes),
        failed=sum(outcome.failed for outcome in outcomes),
        worst=max(outcome.worst for outcome in outcomes),
        loads=round(means["loads"]),
    )


@dataclass(frozen=True, slots=True)
class Tally:
    """Counts the simulations in which a routing policy beat, or lost to, the best other policy on one TTFT statistic.

    Near ties count as neither. `regimes` is the number of cluster configurations simulated. `worst_ratio` is the tested policy's TTFT
    divided by the other's, in the worst case.
    """

    measure: str
    regimes: int
    lost: int
    won: int
    worst_ratio: float

    @property
    def lost_share(self) -> float:
        return self.lost / self.regimes if self.regimes else 0.0


def tallied(comparisons: Iterable[Comparison], regimes: int) -> list[Tally]:
    """Count the tested policy's wins and losses on each TTFT statistic, in the order of MEASURES."""
    by_measure: dict[str, list[Comparison]] = {measure: [] for measure in MEASURES}
    for comparison in comparisons:
        by_measure[comparison.measure].append(comparison)
    return [
        Tally(
            measure,
            regimes,
            sum(each.is_loss for each in found),
            sum(each.is_win for each in found),
            max((each.ratio for each in found), default=0.0),
        )
        for measure, found in by_measure.items()
    ]
