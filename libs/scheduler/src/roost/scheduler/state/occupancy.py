"""Count a worker's free request slots and queued requests, from its last report and the requests assigned to it since."""

from roost.scheduler.state.candidate import Candidate

SCARCE_FROM = 0.75  # requests per slot; below this, a briefly idle slot costs no throughput


def ahead_and_free(candidate: Candidate, priority: int) -> tuple[int, int]:
    """Return how many requests would be ahead of a new request of this priority on the worker, and how many request slots are free."""
    state, reserved = candidate.state, candidate.reserved
    at_or_above = reserved.at_or_above(priority) if priority else reserved.count
    waiting = sum(state.queue_by_priority[priority:]) if state.queue_by_priority else state.queue_depth
    if candidate.awaiting_fetch:
        waiting = max(0, waiting - candidate.awaiting_fetch)
    free = state.slots - state.busy_slots - (reserved.count - at_or_above)  # lower priorities already on their way take slots too
    # A worker that reports a queue while nothing runs or loads evidently does not report its slot usage.
    if free <= 0 or (state.queue_depth and not state.busy_slots and len(candidate.statuses) == len(candidate.ready)):
        free = 0
    return waiting + at_or_above, free


def count_blocked(candidate: Candidate) -> int:
    """Count the queued requests that cannot use a free slot, because their model is loading or at its concurrency limit."""
    blocked = candidate.blocked_requests
    if blocked is None:
        blocked = 0
        if candidate.state.queue_depth:
            for status in candidate.statuses:
                is_blocked = not status.is_ready or 0 < status.max_parallel <= status.in_flight
                if status.queued and is_blocked and status.name not in candidate.fetching:
                    blocked += status.queued
        candidate.cache_blocked_requests(blocked)
    return blocked


def ahead_in_turns(candidate: Candidate, model: str) -> int:
    """Return the most requests of its own priority that would start before a new one, since the worker's models take turns.

    Gossip does not say whose the queued requests are. A model with one caller has none of them.
    """
    status, reserved = candidate.state.models[model], candidate.reserved
    own = status.queued + reserved.by_model.get(model, 0)
    if status.in_flight and not status.is_lone:
        own += unattributed_queue(candidate)
    others = [each for each in candidate.statuses if each is not status]
    busy = sum([bool(each.queued or each.in_flight or reserved.count_for(each.replica)) for each in others])
    return own + (own + 1) * max(1, busy)


def unattributed_queue(candidate: Candidate) -> int:
    """Count the requests queued on the worker whose model is unknown, because gossip reports only the total queue depth."""
    state = candidate.state
    return state.queue_depth and max(0, state.queue_depth - sum([status.queued for status in candidate.statuses]))


def are_slots_plentiful(candidate: Candidate) -> bool:
    """Return whether this worker and the others that serve the same models have, on average, plenty of free request slots."""
    return candidate.group.outstanding < SCARCE_FROM * candidate.state.slots * len(candidate.group.members)
