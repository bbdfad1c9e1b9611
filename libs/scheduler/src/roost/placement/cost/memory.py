"""Estimate when a worker will have free memory for another model, given the models that are loading or in use."""

from collections.abc import Callable, Container
from typing import NamedTuple

from roost.cluster.memory.pools import Holding
from roost.cluster.replica import Replica
from roost.cluster.values import value
from roost.cluster.worker_state import ModelStatus, WorkerState
from roost.placement.cost.turns import TaskHold


class Victim(NamedTuple):
    """A model that a worker could evict. Instances sort in eviction order."""

    is_protected: bool  # in use, within its minimum residency, or needed for `min_copies`
    cost_per_byte: float
    replica: Replica
    size_bytes: int
    cost_s: float
    evictable_in_s: float
    busy_slots: float  # mean slots that its demand keeps busy on this worker


@value
class Residents:
    """A cached summary of the models loaded on a worker, for predicting evictions."""

    as_of: float
    victims: tuple[Victim, ...]  # the evictable models, in eviction order
    busy_slots: float  # mean concurrent requests, estimated from request rates
    surplus: tuple[Replica, ...]  # idle models whose other replicas can carry their traffic, least used first


class EvictionForecast(NamedTuple):
    """The predicted effect of evicting models for a load: the wait for memory, the delay to other requests, and the slots freed.

    `unload_s` is how long the evicted models then take to release their memory, for example by going to sleep. `own_s` is the part of
    `eviction_s` that falls on the waiting user's own later requests. `holds` are the tasks that the evictions would interrupt.
    """

    memory_s: float
    eviction_s: float
    freed_slots: float
    unload_s: float = 0.0
    own_s: float = 0.0
    holds: tuple[TaskHold, ...] = ()


class EvictionCache:
    """Cached eviction costs for one worker, valid until it reports again or is assigned another request."""

    __slots__ = ("as_of", "busy_slots", "forecasts")

    def __init__(self, as_of: float) -> None:
        self.as_of = as_of
        self.forecasts: dict[tuple[int | Holding, bool], EvictionForecast] = {}  # by (memory needed, whether it is for an extra replica)
        self.busy_slots: float | None = None  # mean concurrent requests, including those for models about to load


@value
class HeldMemory:
    """How much of a worker's memory a new model can use, now and later. `free_bytes` is usable now, and includes idle models' memory.

    `releases` lists when busy models can be evicted, soonest first, as (seconds after the worker's last report, bytes freed). Pinned (never
    evicted) models are not listed.
    """

    free_bytes: int
    releases: tuple[tuple[float, int], ...]

    def seconds_until(self, size_bytes: int) -> float:
        """Return the seconds until the worker has `size_bytes` free or, if it never will, until its last busy model can be evicted."""
        missing_bytes = size_bytes - self.free_bytes
        if missing_bytes <= 0:
            return 0.0
        for seconds, released_bytes in self.releases:
            missing_bytes -= released_bytes
            if missing_bytes <= 0:
                return seconds
        return self.releases[-1][0] if self.releases else 0.0


def held_memory(
    state: WorkerState,
    *,
    size_of: Callable[[str], int],
    load_s: Callable[[ModelStatus], float],
    service_s: float,
    fetching: Container[str] = (),
) -> HeldMemory:
    """Compute how much of a worker's memory is free for a new model now, and when its busy models could release more.

    A model chosen for eviction takes no new requests. It therefore frees its memory after any remaining load time plus one request's
    duration, `service_s`.

    The callbacks `size_of` and `load_s` give a model's size and remaining load time. The models in `fetching` are still downloading and
    hold no memory.
    """
    free = state.memory_capacity_bytes
    listed = 0
    releases: list[tuple[float, int]] = []
    for status in state.models.values():
        size = status.size_bytes
        listed += size
        if not status.is_ready:
            if status.name in fetching or status.gives_way:
                continue
            size = size or size_of(status.name)
        elif not (status.in_flight or status.queued or status.is_pinned):
            continue
        free -= size
        if not status.is_pinned:
            left_s = 0.0 if status.is_ready else load_s(status)
            releases.append((left_s + (service_s if status.in_flight or status.queued else 0.0), size))
    unlisted = state.memory_used_bytes - listed
    if unlisted > 0:  # models being unloaded, which reports do not list
        free -= unlisted
        releases.append((service_s, unlisted))
    return HeldMemory(free, tuple(sorted(releases)))
