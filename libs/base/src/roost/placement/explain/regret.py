"""What another decider's choice would have cost more than our own, by our own view. Pure."""

from __future__ import annotations

from roost.placement.placer import Placer
from roost.placement.request import PlacementRequest


def regret_s(placer: Placer, request: PlacementRequest, ours: str, theirs: str) -> float | None:
    """Seconds by which the worker `theirs` is expected to cost more than `ours`, at the time of the placer's last call: the request's own
    wait for its first token, and what others are expected to wait because of it. 0.0 where theirs costs no more.

    None where one of them gets nothing new, as we know it: no number of seconds says what sending a request there would cost. Decisions do
    not notice that it was asked.
    """
    fleet, costs, _ = placer.ground
    workers = [fleet.get(name) for name in (ours, theirs)]
    prices = [costs.of(worker.aside(), request)[0].total_s for worker in workers if worker is not None]
    return max(0.0, prices[1] - prices[0]) if len(prices) == len(workers) else None
