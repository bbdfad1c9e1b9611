"""Order one tenant's model queues for a free slot: by aged priority, then by highest response ratio next (Brinch Hansen, 1971).

The response ratio favors short requests, which delay a long request only briefly. Service times within a factor of SIMILAR_RATIO are served
in arrival order. The boost is below 1 priority level. A queue that has waited `aging_s` is therefore never passed by a younger one of its
priority, and only aging passes a higher priority.
"""

from __future__ import annotations

from collections.abc import Sequence

from roost.placement.cost.service_times import ServiceTimes
from roost.placement.queueing.model_queue import ModelQueue, Ticket
from roost.placement.queueing.priority_queue import TOP_PRIORITY

SIMILAR_RATIO = 2.0  # among dozens of identical models, means of 20 samples differ by this factor
MAX_BOOST = 0.999  # in priority levels


def urgency(priority: int, aged: float, shorter: float) -> float:
    """Return the effective priority after waiting `aged` times `aging_s`. `shorter` is the longest service time divided by this one."""
    return min(TOP_PRIORITY, priority + max(aged, min(MAX_BOOST, aged * shorter / SIMILAR_RATIO)))


def order_queues(queues: Sequence[ModelQueue], services: ServiceTimes, aging_s: float, now: float) -> Sequence[ModelQueue]:
    """Sort the queues into the order in which to try them. An unmeasured service time counts as the longest."""
    if len(queues) <= 1:
        return queues
    firsts = [(first, services.pooled_s(first.request.model), queue) for queue in queues if (first := queue.first(now)) is not None]
    longest_s = max([service_s or 0.0 for _, service_s, _ in firsts])

    def sort_key(entry: tuple[Ticket, float | None, ModelQueue]) -> tuple[float, float]:
        first, service_s, _ = entry
        return -urgency(
            first.request.priority_within_tenant, (now - first.since) / aging_s, longest_s / service_s if service_s else 1.0
        ), first.since

    return [queue for _, _, queue in sorted(firsts, key=sort_key)]
