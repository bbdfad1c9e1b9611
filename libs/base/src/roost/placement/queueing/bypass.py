"""Who of a line is bound next: its first, unless one who has just come may pass at no more than the usual wait for the others.

One line for several workers has far shorter longest waits than a queue at each, and a longer median: in separate queues some are lucky,
and here everybody waits for the whole line. So a part of what pooling gains at the tail is given back. By Little's law a line of n
requests, of which λ come each second, takes n / λ. As long as its first has not waited for that, the newest goes before it, if it has
waited half as long at most: a crowd that came at once is served in order. The mean wait is the same in any order.

Nobody is passed by another priority or tenant, nor after `aging_s`, nor after a third of the time that it may wait. Nobody is where the
model has one worker, and there is nothing to give back; nor where slots are to spare, and the median does not wait anyway.

Behaves badly in a burst, whose rate shows late: a line then counts as slower than it is, and p95 and p99 are up to a third longer.
"""

from __future__ import annotations

import math

from roost.placement.placer import Placer
from roost.placement.queueing.model_queue import ModelQueue, Ticket
from roost.placement.state.occupancy import has_slots_to_spare

FRESH = 0.5  # of the first's wait
PASSED_WITHIN = 1 / 3  # of the time that a request may wait


class QueueBypass:
    """Has no state of its own. `longest_wait_s`: after which requests are refused."""

    def __init__(self, placer: Placer, *, aging_s: float, longest_wait_s: float) -> None:
        self._placer = placer
        self._within_s = min(aging_s, PASSED_WITHIN * longest_wait_s)

    def next_of(self, line: ModelQueue, now: float) -> Ticket | None:
        """None where nobody waits."""
        first = line.first(now)
        if first is None or (newest := line.newest_of_equals()) is None or newest is first:
            return first
        request, waited_s = first.request, now - first.since
        if now - newest.since >= FRESH * waited_s or waited_s >= min(self._within_s, PASSED_WITHIN * (request.deadline_s or math.inf)):
            return first
        holders = self._placer.fleet.ready_on(request.model)
        if len(holders) <= 1 or has_slots_to_spare(next(iter(holders.values())), more=1):
            return first
        return newest if waited_s * self._placer.demand.rate(request.model, now) < len(line.tickets) else first

    def __repr__(self) -> str:
        return f"<Passing within {self._within_s:g} s>"
