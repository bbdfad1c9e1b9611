"""Compare 3 ways to choose a group's model in the simulator: by expected wait (Roost), the first loaded one, and spilling at N requests.

`bench_groups.py [--seeds 3]`. Eight groups each prefer a model of their own and share a substitute that needs no load, as at a provider.
Memory holds 5 of the preferred models. All ways load a preferred model by Roost's rule, so only the choice differs.
Each way is run at the setting whose share of substituted requests is nearest to that of "first loaded", which has no setting.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from random import Random
from statistics import fmean
from typing import NamedTuple
from unittest.mock import patch

from roost.cluster.models.groups import ModelGroup
from roost.placement.groups import GroupRouter
from roost.placement.request import PlacementRequest
from roost.sim import Reports, Simulation
from roost.sim.request_log import OPEN, RequestLog
from roost.sim.summary import quantile
from roost.sim.workers.models import equal_models
from roost.sim.workload import Ask
from roost.worker.core.published_speeds import BANDWIDTH_BY_TIER, DEFAULT_TIER

GROUPS, WORKERS, SLOTS = 8, 5, 16
SERVICE_S, LOAD_S, DURATION_S = 12.0, 60.0, 900.0
RATE = 3.5  # requests per second: 53% of all slots
BOUNDS_S = (1.0, 5.0, 20.0)
SPILLS = (4, 8, 12, 16, 24)
SUBSTITUTE = "provider"
BUSY_S = 1e6  # a wait beyond every bound

Wait = Callable[[GroupRouter, PlacementRequest, RequestLog], float]


class Result(NamedTuple):
    """The share of requests that the substitute served, and the waits of all."""

    substituted: float
    mean_s: float
    p95_s: float


def first_loaded(router: GroupRouter, request: PlacementRequest, _: RequestLog) -> float:
    return 0.0 if request.model == SUBSTITUTE or router._placer.fleet.has_ready(request.model) else BUSY_S  # noqa: SLF001


def spill_at(limit: int) -> Wait:
    def wait_s(router: GroupRouter, request: PlacementRequest, log: RequestLog) -> float:
        model = log.models.index(request.model)
        on_workers = sum(log.result[number] == OPEN for number in range(len(log)) if log.model[number] == model)
        queued = router._placer.demand.queued(request.model)  # noqa: SLF001
        return 0.0 if request.model == SUBSTITUTE or on_workers + queued < limit else BUSY_S

    return wait_s


def requests(rate: float, seed: int) -> Iterator[Ask]:
    """Yield requests for the groups, with Zipf popularity."""
    rng, at_s = Random(seed), 0.0
    while (at_s := at_s + rng.expovariate(rate)) < DURATION_S:
        [group] = rng.choices(range(GROUPS), [1 / (rank + 1) for rank in range(GROUPS)])
        yield Ask(at_s, GROUPS + 1 + group, service_s=rng.expovariate(1 / SERVICE_S))


def run(rate: float, seeds: int, bound_s: float = 5.0, wait: Wait | None = None) -> Result:
    *preferred, last = equal_models(GROUPS + 1, SLOTS)
    time_scale = LOAD_S * BANDWIDTH_BY_TIER[DEFAULT_TIER] / last.size_bytes
    preferred = [replace(spec, options={"time_scale": time_scale}) for spec in preferred]
    groups = {f"group-{spec.name}": ModelGroup((spec.name, SUBSTITUTE), bound_s) for spec in preferred}
    results, logs = [], list[RequestLog]()
    with ExitStack() as stack:
        if wait is not None:
            stack.enter_context(patch.object(GroupRouter, "_wait_s", lambda router, request, *_: wait(router, request, logs[-1])))
            stack.enter_context(patch.object(GroupRouter, "better_model", return_value=None))
        for seed in range(seeds):
            simulation = Simulation(
                workers=WORKERS,
                slots=SLOTS,
                models=(*preferred, replace(last, name=SUBSTITUTE, size_bytes=1, options={"time_scale": 0.001})),
                memory_bytes=preferred[0].size_bytes + 1,
                groups=groups,
                trace=requests(rate, seed),
                service="trace",
                warm=False,
                reports=Reports(),
                may_queue=True,
                seed=seed,
            )
            logs.append(simulation.ledger)
            log = simulation.run().ledger
            served = list(log.served())
            waits_s = sorted(log.wait_s[number] for number in served)
            results.append(Result(fmean(log.model[number] == GROUPS for number in served), fmean(waits_s), quantile(waits_s, 0.95)))
    return Result(*map(fmean, zip(*results, strict=True)))


def nearest(results: Sequence[tuple[str, Result]], share: float) -> tuple[str, Result]:
    return min(results, key=lambda each: abs(each[1].substituted - share))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--rate", type=float, action="append", help="requests per second; repeatable")
    parser.add_argument("--all", action="store_true", help="print every setting")
    options = parser.parse_args()
    for rate in options.rate or [RATE]:
        loaded = run(rate, options.seeds, wait=first_loaded)
        by_wait = [(f"expected wait within {bound_s:g} s", run(rate, options.seeds, bound_s)) for bound_s in BOUNDS_S]
        spills = [(f"spill at {limit}", run(rate, options.seeds, wait=spill_at(limit))) for limit in SPILLS]
        shown = [*by_wait, *spills] if options.all else [nearest(each, loaded.substituted) for each in (by_wait, spills)]
        print(f"{rate:g} requests/s")
        for name, result in (("first loaded", loaded), *shown):
            print(f"  {name}: {result.substituted:.1%} substituted, mean wait {result.mean_s:.2f} s, p95 {result.p95_s:.2f} s", flush=True)


if __name__ == "__main__":
    main()
