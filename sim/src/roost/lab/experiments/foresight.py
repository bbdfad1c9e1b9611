"""Experiment 6, foresight: compare rules that learn from past requests with an oracle that knows all future ones.

The rules decide how long to keep an idle model loaded, which model to evict, and how many replicas to run.
"""

from collections.abc import Callable, Mapping, Sequence
from statistics import fmean, geometric_mean
from typing import Final

from roost.lab.experiments.reporting.result import Chart, Curve, ExperimentResult, Figure, HypothesisResult, Table
from roost.lab.experiments.reporting.statistics import Verdict
from roost.lab.experiments.rules.keep_alive import (
    FixedKeepAlive,
    HoldingCost,
    HybridHistogram,
    LearnedKeepAlive,
    ModelArrivals,
    clairvoyant,
    clairvoyant_hits,
    evaluate_keep_alive,
    hits,
    least_recently_used,
)
from roost.lab.experiments.rules.replicas import MeanRule, PeakRule, ReplicaRule, clairvoyant_s, evaluate_autoscaling
from roost.lab.experiments.rules.workloads import WORKLOAD_KEYS, RuleWorkload
from roost.scheduler.forecast.idle_gaps import COLD_START_LOADS
from roost.worker.core.cache.eviction import EVICTIONS

NUMBER, TITLE = 6, "Foresight"
QUESTION = "How close does learning from request patterns get to a clairvoyant optimum?"
LOAD_S: Final = 1.35  # as in the other experiments
COLD_START_COST_S: Final = COLD_START_LOADS * LOAD_S
MAX_COST: Final = 1.45  # relative to the clairvoyant optimum
MIN_GAP_CLOSED: Final = 0.25  # share of the hit-rate gap between LRU and the clairvoyant optimum
CAPACITIES: Final = (2, 4, 8, 12, 16, 20)
SWEPT: Final = (0.1, 0.3, 1.0, 3.0, 10.0, 30.0)  # multiples of COLD_START_COST_S
KEEP_ALIVE_S: Final = 600.0  # a common default
SLOTS: Final = 8  # per replica
MAX_WITHOUT_SLOT: Final = 0.01
MAX_REPLICA_COST: Final = 1.35  # relative to the clairvoyant optimum
PEAK: Final = "recent peak"
LEARNED, PREWARMED, LRU, BELADY = "learned", "learned, with prewarming", "lru", "clairvoyant"

RuleEvaluator = Callable[[ModelArrivals, float], HoldingCost]
"""Evaluate a keep-alive rule, given the requests and the cost of a cold start in seconds."""
RULES: Final[Mapping[str, RuleEvaluator]] = {
    "fixed, 600 s": lambda arrivals, _: evaluate_keep_alive(arrivals, FixedKeepAlive(KEEP_ALIVE_S)),
    "hybrid histogram": lambda arrivals, _: evaluate_keep_alive(arrivals, HybridHistogram()),
    "LRU, best capacity": lambda arrivals, cold_start_s: min(CURVES["LRU"](arrivals), key=lambda kept: kept.cost_s(cold_start_s)),
    "break-even": lambda arrivals, cold_start_s: evaluate_keep_alive(arrivals, FixedKeepAlive(cold_start_s)),
    LEARNED: lambda arrivals, cold_start_s: evaluate_keep_alive(arrivals, LearnedKeepAlive(cold_start_s, prewarms=False)),
    PREWARMED: lambda arrivals, cold_start_s: evaluate_keep_alive(arrivals, LearnedKeepAlive(cold_start_s)),
}
CURVES: Final[Mapping[str, Callable[[ModelArrivals], list[HoldingCost]]]] = {
    "LRU": lambda arrivals: [least_recently_used(arrivals, capacity) for capacity in CAPACITIES],
    "fixed": lambda arrivals: [evaluate_keep_alive(arrivals, FixedKeepAlive(share * COLD_START_COST_S)) for share in SWEPT],
    "hybrid histogram": lambda arrivals: [evaluate_keep_alive(arrivals, HybridHistogram(8 * share * COLD_START_COST_S)) for share in SWEPT],
    PREWARMED: lambda arrivals: [evaluate_keep_alive(arrivals, LearnedKeepAlive(share * COLD_START_COST_S)) for share in SWEPT],
    BELADY: lambda arrivals: [clairvoyant(arrivals, share * COLD_START_COST_S) for share in SWEPT],
}
REPLICA_RULES: Final[Mapping[str, Callable[[], ReplicaRule]]] = {PEAK: lambda: PeakRule(COLD_START_COST_S), "recent mean": MeanRule}
# The keys in results.json that differ from the report's labels.
JSON_KEYS: Final = {
    "LRU, best capacity": "LRU, best room",
    PREWARMED: "learned, with loads ahead",
    PEAK: "the most at once of late",
    "recent mean": "the mean of late",
    **WORKLOAD_KEYS,
}
ReplicaResults = Mapping[str, Mapping[str, tuple[float, float]]]
"""By trace and rule: the share of requests without a free slot, and replica-seconds relative to the clairvoyant optimum."""
Costs = Mapping[str, Mapping[str, float]]
"""By workload and rule: cost relative to the clairvoyant optimum."""
HitRates = Mapping[str, Mapping[int, Mapping[str, float]]]
"""Hit rate by workload, cache capacity and eviction order."""

LIMITS = (
    "No cluster is simulated: requests take no time, all models have the same size, and each has 1 replica.",
    "For the replica rules, each request takes as long as it would with an 8B model on an idle H100.",
    "The clairvoyant keep-alive rule never prewarms, so a rule that does can beat it.",
    "The hybrid histogram omits the ARIMA part. It uses the paper's bins, which were designed for days of function calls.",
    "The two Azure traces name no models: their arrival times are real, and the models are assigned at random.",
)


def conclude(workloads: Sequence[RuleWorkload], progress: Callable[[str], None]) -> ExperimentResult:
    """Evaluate all keep-alive, eviction and replica rules on all workloads, and return verdicts, tables and figures. Deterministic."""
    costs: dict[str, dict[str, float]] = {}
    cold: dict[str, dict[str, float]] = {}
    found: dict[str, dict[int, dict[str, float]]] = {}
    for workload in workloads:
        progress(f"{workload.name}: {sum(map(len, workload.runs))} requests")
        costs[workload.name], cold[workload.name] = _costs(workload)
        found[workload.name] = {capacity: _hit_rates(workload, capacity) for capacity in CAPACITIES}
    recorded = [workload.name for workload in workloads if workload.is_recorded]
    replicas = {workload.name: _replica_results(workload) for workload in workloads if workload.is_recorded}
    return ExperimentResult(
        NUMBER,
        TITLE,
        QUESTION,
        (
            _finding_of_cost(costs),
            _finding_of_others(costs),
            _finding_of_prewarming(costs, cold),
            _finding_of_lru(found),
            _finding_of_gap_closed(found, recorded),
            _finding_of_replicas(replicas),
        ),
        (_table_of_costs(costs, cold), _table_of_hits(found), *([_table_of_replicas(replicas)] if replicas else ())),
        (_figure_of_keep_alive(workloads), _figure_of_hits(found)),
        LIMITS,
        _with_json_keys({"cost_by_clairvoyant": costs, "cold_start_share": cold, "hit_rate": found, "copies": replicas}),
        setting=_setting(workloads),
    )


def _with_json_keys(results: Mapping[str, object]) -> dict[str, object]:
    return {JSON_KEYS.get(key, key): _with_json_keys(value) if isinstance(value, dict) else value for key, value in results.items()}


def _setting(workloads: Sequence[RuleWorkload]) -> str:
    recorded = "; ".join(f"{workload.name}: {len(workload.runs[0]):,} requests" for workload in workloads if workload.is_recorded) or "none"
    return (
        f"Traces: {recorded}. A cold start costs as much as holding a model for {COLD_START_COST_S:.1f} s, "
        f"which is {COLD_START_LOADS:g} loads of "
        f"{LOAD_S:g} s. Runs start with empty caches, and the warm-up is included."
    )


# --- measurements ---


def _costs(workload: RuleWorkload) -> tuple[dict[str, float], dict[str, float]]:
    """Evaluate each rule for how long to keep idle models loaded. Return 2 dicts by rule: cost relative to the optimum, and cold start
    rate.
    """
    best = [clairvoyant(arrivals, COLD_START_COST_S) for arrivals in workload.runs]
    costs, cold = {}, {BELADY: fmean(kept.cold_starts / len(arrivals) for kept, arrivals in zip(best, workload.runs, strict=True))}
    for name, evaluate in RULES.items():
        kept = [evaluate(arrivals, COLD_START_COST_S) for arrivals in workload.runs]
        costs[name] = geometric_mean(
            one.cost_s(COLD_START_COST_S) / other.cost_s(COLD_START_COST_S) for one, other in zip(kept, best, strict=True)
        )
        cold[name] = fmean(one.cold_starts / len(arrivals) for one, arrivals in zip(kept, workload.runs, strict=True))
    return costs, cold


def _hit_rates(workload: RuleWorkload, capacity: int) -> dict[str, float]:
    """Return the model cache hit rate of each eviction policy, and of Belady's optimum, for a cache of `capacity` models."""
    shares = {name: fmean(hits(arrivals, capacity, make) / len(arrivals) for arrivals in workload.runs) for name, make in EVICTIONS.items()}
    return {**shares, BELADY: fmean(clairvoyant_hits(arrivals, capacity) / len(arrivals) for arrivals in workload.runs)}


def _replica_results(workload: RuleWorkload) -> dict[str, tuple[float, float]]:
    """Evaluate each autoscaling rule on a trace.

    Each result is a pair: the share of requests that found all replicas full, and the replica-seconds used relative to the optimum.
    """
    requests, best_s = (
        sum(map(len, workload.spans.values())),
        sum(clairvoyant_s(spans, SLOTS, COLD_START_COST_S) for spans in workload.spans.values()),
    )
    results = {
        name: [evaluate_autoscaling(spans, make(), SLOTS) for spans in workload.spans.values()] for name, make in REPLICA_RULES.items()
    }
    return {
        name: (sum(each.without_slot for each in costs) / requests, sum(each.held_s for each in costs) / best_s)
        for name, costs in results.items()
    }


def _gap_closed(shares: Mapping[str, float], order: str) -> float:
    """Return how close the eviction policy `order` gets to the optimal hit rate: 0.0 at LRU's hit rate, 1.0 at Belady's optimum."""
    whole = shares[BELADY] - shares[LRU]
    return (shares[order] - shares[LRU]) / whole if whole > 0 else 0.0


# --- findings ---


def _finding_of_cost(costs: Costs) -> HypothesisResult:
    worst = max(costs, key=lambda name: costs[name][PREWARMED])
    most = costs[worst][PREWARMED]
    return HypothesisResult(
        f"A keep-alive time learned from idle gaps costs at most {MAX_COST:g} times the clairvoyant optimum on every workload.",
        Verdict.of(holds=most <= MAX_COST),
        f"{min(each[PREWARMED] for each in costs.values()):.2f} to {most:.2f} times; highest on workload: {worst}.",
    )


def _finding_of_others(costs: Costs) -> HypothesisResult:
    others = [name for name in RULES if name not in {LEARNED, PREWARMED}]
    lost = [
        f"{name} ({rule} {rules[rule]:.2f}, learned {rules[PREWARMED]:.2f})"
        for name, rules in costs.items()
        for rule in others
        if rules[rule] < rules[PREWARMED]
    ]
    means = ", ".join(f"{rule} {geometric_mean(rules[rule] for rules in costs.values()):.2f}" for rule in (*others, PREWARMED))
    return HypothesisResult(
        "Neither a static rule nor the hybrid histogram costs less.",
        Verdict.of(holds=not lost),
        f"Means over the workloads: {means}. {'Beaten on: ' + '; '.join(lost) if lost else 'Never beaten'}.",
    )


def _finding_of_prewarming(costs: Costs, cold: Costs) -> HypothesisResult:
    changes = {name: rules[PREWARMED] / rules[LEARNED] - 1.0 for name, rules in costs.items()}
    best, worst = min(changes, key=changes.__getitem__), max(changes, key=changes.__getitem__)
    saved = 1.0 - cold[best][PREWARMED] / cold[best][LEARNED]
    return HypothesisResult(
        "Prewarming saves at least 10% of the cost on periodic workloads, and adds at most 2% on others.",
        Verdict.of(holds=changes[best] <= -0.1 and changes[worst] <= 0.02),
        f"Cost {changes[best]:+.1%} and {saved:.0%} fewer cold starts on workload: {best}; at worst {changes[worst]:+.1%}: {worst}.",
    )


def _finding_of_lru(found: HitRates) -> HypothesisResult:
    results = [
        (f"{name} with capacity {capacity}", shares) for name, capacities in found.items() for capacity, shares in capacities.items()
    ]
    behind = [where for where, shares in results if shares["adaptive"] < shares[LRU]]
    return HypothesisResult(
        "`--eviction adaptive` has at least the hit rate of `lru` at every cache capacity.",
        Verdict.of(holds=not behind),
        f"In {len(results) - len(behind)} of {len(results)} cases{': not at ' + '; '.join(behind) if behind else ''}.",
    )


def _finding_of_gap_closed(found: HitRates, recorded: Sequence[str]) -> HypothesisResult:
    gaps_closed = {name: fmean(_gap_closed(shares, "adaptive") for shares in capacities.values()) for name, capacities in found.items()}
    far = [name for name in recorded if gaps_closed[name] >= MIN_GAP_CLOSED]
    return HypothesisResult(
        "`adaptive` closes at least 25% of the gap between `lru` and the clairvoyant optimum on 2 of 3 traces.",
        Verdict.of(holds=3 * len(far) >= 2 * len(recorded)) if recorded else Verdict.OPEN,
        "Mean over the capacities: " + ", ".join(f"{name} {share:.0%}" for name, share in gaps_closed.items()) + ".",
    )


def _finding_of_replicas(replicas: ReplicaResults) -> HypothesisResult:
    found = [rules[PEAK] for rules in replicas.values()]
    parts = (f"{name} {rules[PEAK][0]:.2%} at {rules[PEAK][1]:.2f}" for name, rules in replicas.items())
    return HypothesisResult(
        "Sizing replicas for the recent peak leaves under 1 % of requests without a slot, at up to 1.35 times the optimal replica-seconds.",
        Verdict.of(holds=all(without < MAX_WITHOUT_SLOT and held <= MAX_REPLICA_COST for without, held in found))
        if found
        else Verdict.OPEN,
        "; ".join(parts) + "." if found else "No trace was given.",
    )


# --- tables and figures ---


def _table_of_costs(costs: Costs, cold: Costs) -> Table:
    rows = tuple(
        (name, *(f"{rules[rule]:.2f} ({cold[name][rule]:.1%})" for rule in RULES), f"1 ({cold[name][BELADY]:.1%})")
        for name, rules in costs.items()
    )
    return Table(
        "Memory and cold start cost relative to the clairvoyant optimum (cold start rate in brackets)",
        ("workload", *RULES, BELADY),
        rows,
    )


def _table_of_hits(found: HitRates) -> Table:
    rows = tuple(
        (name, str(capacity), *(f"{shares[order]:.3f}" for order in (*EVICTIONS, BELADY)), f"{_gap_closed(shares, 'adaptive'):+.0%}")
        for name, capacities in found.items()
        for capacity, shares in capacities.items()
    )
    return Table("Hit rate by cache capacity", ("workload", "capacity", *EVICTIONS, BELADY, "gap closed by adaptive"), rows)


def _table_of_replicas(replicas: ReplicaResults) -> Table:
    rows = tuple((name, *(f"{without:.2%} ({held:.2f})" for without, held in rules.values())) for name, rules in replicas.items())
    return Table(
        f"Requests without a free slot, with replicas of {SLOTS} slots (replica-seconds relative to the optimum in brackets)",
        ("workload", *REPLICA_RULES),
        rows,
    )


def _figure_of_keep_alive(workloads: Sequence[RuleWorkload]) -> Figure:
    shown = [
        *[workload for workload in workloads if workload.is_recorded][:1],
        *[workload for workload in workloads if not workload.is_recorded][-1:],
    ]
    return Figure(
        "keeping",
        "Each line sweeps one rule's keep-alive setting; lower and further left is better. The clairvoyant rule never prewarms.",
        tuple(Chart(workload.name, "models held on average", "share of cold starts", _curves(workload.runs[0])) for workload in shown),
    )


def _curves(arrivals: ModelArrivals) -> tuple[Curve, ...]:
    lasts_s = arrivals[-1][0] - arrivals[0][0]
    return tuple(
        Curve(name, tuple(each.held_s / lasts_s for each in kept), tuple(each.cold_starts / len(arrivals) for each in kept))
        for name, kept in ((name, points(arrivals)) for name, points in CURVES.items())
    )


def _figure_of_hits(found: HitRates) -> Figure:
    orders = ("cost-aware", "adaptive")
    capacities = tuple(map(float, CAPACITIES))
    charts = tuple(
        Chart(
            name,
            "models that fit",
            "hit rate",
            tuple(
                Curve(order, capacities, tuple(found[name][capacity][order] for capacity in CAPACITIES)) for order in (LRU, *orders, BELADY)
            ),
        )
        for name in dict.fromkeys((next(iter(found)), "bursty"))
        if name in found
    )
    return Figure("hits", "Hit rate of the worker's 3 eviction orders and of the clairvoyant optimum.", charts)
