"""Measure regret: the extra delay that another scheduler's choice of worker causes, compared with this scheduler's choice."""

from roost.cluster.request import PlacementRequest
from roost.placement.placer import Placer


def regret_s(placer: Placer, request: PlacementRequest, ours: str, theirs: str) -> float | None:
    """Return the extra seconds of delay from sending the request to worker `theirs` instead of worker `ours`; at least 0.0.

    Delay to other requests counts too. Return None if either worker is unavailable. The call does not affect later decisions.
    """
    fleet, costs, _ = placer.plan_context
    workers = [fleet.get(name) for name in (ours, theirs)]
    prices = [costs.of(worker.detached_copy(), request)[0].total_s for worker in workers if worker is not None]
    return max(0.0, prices[1] - prices[0]) if len(prices) == len(workers) else None
