"""Reject a request on arrival if it is not expected to start by its deadline. Stateless.

A request's `deadline_s` is the longest that it may wait: the client's timeout minus the expected run time. When in doubt, the request is
admitted, because a rejection is final. It is checked again when it leaves the queue, and at the worker.
"""

import math
from collections.abc import Iterable
from itertools import islice
from typing import Final

from roost.cluster.decision import PlacementRequest
from roost.cluster.errors import DeadlineImpossible
from roost.scheduler.cost.estimates import WaitEstimator
from roost.scheduler.state.candidate import Candidate, Estimate
from roost.scheduler.state.fleet import Fleet

GUESSED_LOAD_SHARE: Final = 0.25  # a load time that no worker has measured may be 4 times too high
UNCONFIRMED_LOAD_SHARE: Final = 0.05  # a first start, which compiles, may be 20 times longer than the next
SLOW_TOKEN_S: Final = 0.05  # few engines need longer per token, so `max_tokens` bounds a short request's run time
SAMPLED_REQUESTS: Final = 32  # the newest requests stand for the whole queue, which bounds the cost of a check


def check_worker_wait(request: PlacementRequest, candidate: Candidate, estimate: Estimate, estimates: WaitEstimator) -> None:
    """Raise DeadlineImpossible if the estimated wait on the chosen worker would make the request miss its deadline.

    The check is more lenient for a request with a very low `max_tokens`, because the requests ahead of it may be short too. The worker,
    which knows their lengths, checks the deadline again.
    """
    wait_s = estimates.certain_wait_s(estimate)
    is_generation = request.may_queue or bool(request.excluded)  # a client's first try or a retry, which the worker checks again
    if is_generation and estimate.load_s and not estimates.loads.is_load_confirmed(candidate, request.model):
        share = UNCONFIRMED_LOAD_SHARE if estimates.loads.is_load_measured(request.model) else GUESSED_LOAD_SHARE
        wait_s -= (1.0 - share) * (estimate.load_s - estimate.fetch_s - estimate.memory_s)
    elif is_generation and request.max_tokens and estimate.load_s is None:
        wait_s *= min(1.0, SLOW_TOKEN_S * request.max_tokens / estimates.services.by_model.get(request.model, math.inf) or 1.0)
    if request.deadline_s < wait_s:
        raise DeadlineImpossible(request.deadline_s, estimate.wait_s)


def check_queue_wait(
    request: PlacementRequest, ahead: int, newest_first: Iterable[PlacementRequest], fleet: Fleet, estimates: WaitEstimator
) -> None:
    """Raise DeadlineImpossible if the model's queue is too long for this request to start by its deadline.

    `ahead` counts the requests that would go first. `newest_first` yields the queued requests, to estimate their run times. The check
    optimistically assumes that every worker with a free slot loads the model too.
    """
    model, deadline_s = request.model, request.deadline_s
    holders, service_s = fleet.ready_on(model), estimates.services.by_model.get(model)
    if not (ahead and holders and service_s):
        return
    runs_s = [min(service_s, SLOW_TOKEN_S * each.max_tokens or service_s) for each in islice(newest_first, SAMPLED_REQUESTS)]
    run_s = sum(runs_s) / len(runs_s)
    slots = sum(holder.slots_for(model) for holder in holders.values())
    work_s = ahead * run_s
    if request.tenant is None and not request.priority:  # otherwise the request may pass other models' queues
        work_s += _competing_work_s(model, work_s + run_s, fleet, estimates)
    if work_s <= slots * deadline_s:
        return
    others = [*fleet.loading_on(model).values(), *fleet.loaders(model), *fleet.about_to_load(model)]
    added_s = math.fsum([_free_slot_s(each, model, deadline_s, estimates) for each in others])
    if work_s - added_s > slots * deadline_s:
        raise DeadlineImpossible(deadline_s, (work_s - added_s) / slots)


def _competing_work_s(model: str, own_s: float, fleet: Fleet, estimates: WaitEstimator) -> float:
    """Return the seconds of work that this model's workers do for other models' queues meanwhile. Each gets at most as much, `own_s`."""
    ours, shares_s = fleet.ready_on(model).keys(), []
    for other, queued in estimates.demand.queued_by_model.items():
        theirs, service_s = fleet.ready_on(other), estimates.services.by_model.get(other, 0.0)
        if other != model and theirs:
            shares_s.append(min(own_s, queued * service_s * len(ours & theirs.keys()) / len(theirs)))
    return math.fsum(shares_s)


def _free_slot_s(candidate: Candidate, model: str, within_s: float, estimates: WaitEstimator) -> float:
    """Estimate how much work the worker could do for the model in the next `within_s` seconds.

    The result is the number of usable slots multiplied by the seconds left after loading the model.
    """
    state = candidate.state
    slots = state.slots if candidate.has_or_loads(model) else max(0, state.slots - state.busy_slots)
    return slots * max(0.0, within_s - estimates.loads.full_load_s(candidate, model)) if slots else 0.0
