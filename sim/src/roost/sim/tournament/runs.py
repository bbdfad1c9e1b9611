"""Run one policy in one regime and summarise the result."""

from __future__ import annotations

import gc
from dataclasses import asdict, dataclass
from statistics import fmean

from roost.sim.run import Run
from roost.sim.summary import jains_index, quantile
from roost.sim.tournament.regimes import Regime


@dataclass(frozen=True, slots=True)
class GameResult:
    """One run's request counts and TTFT statistics in seconds. `jain` is Jain's fairness index of the per-model mean TTFTs."""

    served: int
    failed: int
    mean: float
    p50: float
    p95: float
    p99: float
    worst: float
    loads: int
    jain: float


@dataclass(frozen=True, slots=True)
class Game:
    """The inputs that determine one tournament run."""

    regime: Regime
    policy: str
    seed: int
    plane: str = "central"

    @property
    def key(self) -> str:
        """The key under which this run's result is cached."""
        return repr((asdict(self.regime), self.policy, self.seed, self.plane))


def play(game: Game) -> GameResult:
    """Simulate the game and return its result."""
    run = game.regime.simulation(game.policy, game.seed, game.plane).run(duration_s=game.regime.duration_s)
    outcome = outcome_of(run)
    del run
    gc.collect()
    return outcome


def outcome_of(run: Run) -> GameResult:
    """Summarise a run. If no request was served, all times are infinite."""
    request_log, waits_s = run.ledger, sorted(run.ttfts)
    if not waits_s:
        never = float("inf")
        return GameResult(0, len(request_log), never, never, never, never, never, int(run.totals["loads"]), 0.0)
    by_model: dict[int, list[float]] = {}
    for number in request_log.served():
        by_model.setdefault(request_log.model[number], []).append(request_log.ttft_s[number])
    return GameResult(
        served=len(waits_s),
        failed=len(request_log) - len(waits_s),
        mean=fmean(waits_s),
        p50=quantile(waits_s, 0.5),
        p95=quantile(waits_s, 0.95),
        p99=quantile(waits_s, 0.99),
        worst=waits_s[-1],
        loads=int(run.totals["loads"]),
        jain=jains_index([fmean(each) for each in by_model.values()]),
    )
