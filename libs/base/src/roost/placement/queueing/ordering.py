"""Which line is tried first for a slot, of those of one tenant: that of the highest priority, which grows with waiting.

Among equal priorities it is the one that has waited longest for the length of its answers: highest response ratio next (Brinch Hansen,
1971). A short answer that goes first holds a long one up for a moment, and would else wait for all of it. Answers that differ by no more
than ALIKE are served by their arrival, and haste is worth less than one priority: a line that has waited for `aging_s` is passed by no
younger one of its priority, and no line passes a higher priority sooner than by aging.
"""

from __future__ import annotations

from collections.abc import Sequence

from roost.placement.cost.service_times import ServiceTimes
from roost.placement.queueing.model_queue import ModelQueue, Ticket
from roost.placement.queueing.priority_queue import TOP_PRIORITY

ALIKE = 2.0  # times as long: means of twenty answers differ by as much among some dozens of models that are the same
MOST_HASTE = 0.999  # priorities


def urgency(priority: int, aged: float, shorter: float) -> float:
    """The priority of one who has waited for `aged` times `aging_s`, for answers so many times `shorter` than the longest."""
    return min(TOP_PRIORITY, priority + max(aged, min(MOST_HASTE, aged * shorter / ALIKE)))


def in_order(lines: Sequence[ModelQueue], services: ServiceTimes, aging_s: float, now: float) -> Sequence[ModelQueue]:
    """First to be tried first. Answers that nobody has measured count as the longest."""
    if len(lines) <= 1:
        return lines
    firsts = [(first, services.usual_s(first.request.model), line) for line in lines if (first := line.first(now)) is not None]
    longest_s = max([service_s or 0.0 for _, service_s, _ in firsts])

    def place(entry: tuple[Ticket, float | None, ModelQueue]) -> tuple[float, float]:
        first, service_s, _ = entry
        return -urgency(first.request.own_priority, (now - first.since) / aging_s, longest_s / service_s if service_s else 1.0), first.since

    return [line for _, _, line in sorted(firsts, key=place)]
