"""What a worker's report and the reservations since say of its slots and its queue, without any estimate."""

from __future__ import annotations

from roost.placement.state.candidate import Candidate

SCARCE_FROM = 0.75  # requests for each slot, below which a slot's idle moment is no loss


def ahead_and_free(candidate: Candidate, priority: int) -> tuple[int, int]:
    """Waiting and reserved requests that are served before a new one of this priority; slots that are idle and stay so until it comes.

    A reserved request of a lower priority gets there first, and takes one. Where requests wait while nothing runs and nothing loads, the
    worker is a simple reporter that counts no slots: none is idle.
    """
    state, reserved = candidate.state, candidate.reserved
    at_or_above = reserved.at_or_above(priority) if priority else reserved.count
    waiting = sum(state.queue_by_priority[priority:]) if state.queue_by_priority else state.queue_depth
    free = state.slots - state.busy_slots - (reserved.count - at_or_above)
    if free <= 0 or (state.queue_depth and not state.busy_slots and len(state.models) == len(candidate.ready)):
        free = 0
    return waiting + at_or_above, free


def held_up_requests(candidate: Candidate) -> int:
    """Waiting requests that a slot cannot serve yet, because their model is loading or runs all it can: a ready model's request passes."""
    held_up = candidate.held_up
    if held_up is None:
        held_up = 0
        if candidate.state.queue_depth:
            for status in candidate.state.models.values():
                if status.queued and (not status.is_ready or 0 < status.max_parallel <= status.in_flight):
                    held_up += status.queued
        candidate.keep_held_up(held_up)
    return held_up


def untold_queue(candidate: Candidate) -> int:
    """Waiting requests of which the report does not say for which model: gossip tells how long a queue is, and not whose."""
    state = candidate.state
    return state.queue_depth and max(0, state.queue_depth - sum([status.queued for status in state.models.values()]))


def has_slots_to_spare(candidate: Candidate, more: int = 0) -> bool:
    """Whether the workers of its group have little to do, with so many `more` requests, if they have as many slots as it has."""
    return candidate.group.outstanding + more < SCARCE_FROM * candidate.state.slots * len(candidate.group.members)


def idle_slots(candidate: Candidate) -> int:
    """Of the workers of its group, if they have as many slots as it has; less than none where more requests than slots are there."""
    return candidate.state.slots * len(candidate.group.members) - candidate.group.outstanding
