"""Predict a worker's memory use: where its pending loads will go, and when its busy models will free memory.

Every worker is a `FreeMemory`: a host pool, and a pool for each GPU that it has. Workers choose GPUs and victims with the same class.
"""

from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from operator import itemgetter
from typing import NamedTuple

from roost.cluster.memory.card_choice import MAX_ABSENT, CardPreference, card_preference
from roost.cluster.memory.pools import Footprint, FreeMemory, Holding
from roost.cluster.memory.victims import EvictionOrder
from roost.cluster.replica import Replica
from roost.cluster.tracking.worker_memory import empty_memory, holding_of, unused_memory
from roost.cluster.values import value
from roost.cluster.worker_state import CatalogueModel, ModelStatus, WorkerState
from roost.scheduler.cost.turns import TaskHold

_BY_TIME = itemgetter(0)


class Victim(NamedTuple):
    """A replica that a worker could evict, and what that would cost."""

    replica: Replica
    holding: Holding
    order: EvictionOrder  # as the worker sorts it
    is_protected: bool  # in use, within its minimum residency, or needed for `min_copies`
    cost_s: float
    evictable_in_s: float
    busy_slots: float  # mean slots that its demand keeps busy on this worker

    @property
    def size_bytes(self) -> int:
        return self.holding.size_bytes


@value
class Residents:
    """A cached summary of the models loaded on a worker, for predicting evictions."""

    as_of: float
    cheapest_first: list[Victim]  # the evictable replicas, by their cost per byte
    in_worker_order: list[Victim]  # the same, as the worker evicts them unless it is told otherwise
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
        self.forecasts: dict[tuple[Holding, bool], EvictionForecast] = {}  # by (memory needed, whether it is for an extra replica)
        self.busy_slots: float | None = None  # mean concurrent requests, including those for models about to load


class ExpectedMemory:
    """The predicted host and GPU memory use of a worker, once its pending model loads and their evictions have finished."""

    __slots__ = ("counted", "evicted", "free", "placed")

    def __init__(self, state: WorkerState, statuses: Collection[ModelStatus], *, has_waiting_loads: bool) -> None:
        # Models that are being evicted are not listed. Their memory is meant for the loads that wait.
        self.free = _unlisted_as_free(state, statuses) if has_waiting_loads else unused_memory(state)
        self.counted: set[Replica] = set()  # the models of all loads added so far
        self.placed: dict[Replica, Holding] = {}  # the memory of those that fit
        self.evicted: dict[Replica, Victim] = {}  # the models that they displace

    def add_load(self, replica: Replica, wanted: Holding, victims: Iterable[Victim]) -> None:
        """Update a worker's predicted memory use for a model that it is about to load.

        Models in `victims` are counted as evicted until the new model fits. If it cannot fit, the predicted use stays the same.
        """
        self.counted.add(replica)
        offered: list[Victim] = []
        eviction = self.free.eviction_for(wanted, self._holdings(victims, offered))
        if eviction is None:
            return
        for at in eviction.victims:
            victim = offered[at]
            self.free.give(self.placed.pop(victim.replica, victim.holding))
            self.evicted[victim.replica] = victim
        placed = self.placed[replica] = wanted.on(eviction.cards)
        self.free.give(placed, -1)

    def victims_for(self, wanted: Holding, victims: Iterable[Victim], shared_free_bytes: int | None = None) -> list[Victim] | None:
        """Return the models in `victims` to evict so that a new model (`wanted`) fits, or None if evicting all is not enough.

        `shared_free_bytes` is the free RAM of a machine that several workers share.
        """
        free = self.free
        if shared_free_bytes is not None and shared_free_bytes < free.host:
            free = free.copy()
            free.host = shared_free_bytes
        offered: list[Victim] = []
        eviction = free.eviction_for(wanted, self._holdings(victims, offered))
        return None if eviction is None else [offered[at] for at in eviction.victims]

    def victims_by_card(
        self, wanted: Holding, footprint: Footprint, victims: Sequence[Victim], shared_free_bytes: int | None
    ) -> dict[int, Sequence[Victim]]:
        """Return `victims_for` for each GPU that could take a model that needs one. `footprint` is that of `wanted`."""
        free = self.free
        on_card: dict[int, list[Victim]] = {}
        for victim in victims:
            held = self.placed.get(victim.replica, victim.holding).footprint
            for card in () if held is None else held.cards:
                on_card.setdefault(card, []).append(victim)
        has_ram = footprint.host_bytes <= free.host and (shared_free_bytes is None or footprint.host_bytes <= shared_free_bytes)
        found: dict[int, Sequence[Victim]] = {}
        for card, free_bytes in enumerate(free.cards):
            if card in footprint.avoided:
                continue
            # Other GPUs' models need no look, unless the RAM or the worker's total budget is short too.
            lacks_only_gpu = has_ram and wanted.size_bytes - free.total <= footprint.gpu_bytes - free_bytes
            offered = on_card.get(card, ()) if lacks_only_gpu else victims
            if (chosen := self.victims_for(wanted.on((card,)), offered, shared_free_bytes)) is not None:
                found[card] = chosen
        return found

    def _holdings(self, victims: Iterable[Victim], offered: list[Victim]) -> Iterator[Holding]:
        """Yield the memory used by each eviction candidate in `victims`, skipping models that are already due to be evicted.

        The matching models are appended to the output list `offered`, in the same order.
        """
        for victim in victims:
            if victim.replica not in self.evicted:
                offered.append(victim)
                yield self.placed.get(victim.replica, victim.holding)


class HeldMemory:
    """Predicts when a worker will have enough host and GPU memory to load another model. Idle models' memory counts as free.

    Model loads get a GPU's memory first come, first served. The models in `fetching` are still downloading, so they do not
    compete for memory yet.
    """

    __slots__ = ("_awaited", "_free", "_releases", "_start_s")

    def __init__(
        self,
        state: WorkerState,
        statuses: Collection[ModelStatus],
        holding_for: Callable[[Replica], Holding],
        load_s: Callable[[ModelStatus], float],
        service_s: float,
        fetching: Container[str] = (),
    ) -> None:
        self._free = empty_memory(state)
        self._releases: list[tuple[float, Holding]] = []  # seconds after the report, soonest first
        self._start_s = 0.0  # when the last waiting load gets its memory
        self._awaited: tuple[int, ...] = ()  # the GPUs whose memory those loads wait for
        waiting: list[tuple[float, Replica]] = []
        listed = 0
        for status in statuses:
            listed += status.size_bytes
            is_ready, is_busy = status.is_ready, status.in_flight or status.queued
            if (is_ready and not is_busy and not status.is_pinned) or status.name in fetching or status.gives_way:
                continue
            left_s = (0.0 if is_ready else load_s(status)) + (service_s if is_busy else 0.0)
            if not is_ready and not status.size_bytes:
                waiting.append((left_s, status.replica))
                continue
            held = holding_of(status)
            self._free.give(held, -1)
            if not status.is_pinned:
                self._releases.append((left_s, held))
        if state.memory_used_bytes > listed:
            for held in _unlisted(state, statuses):
                self._free.give(held, -1)
                self._releases.append((service_s, held))
        self._releases.sort(key=_BY_TIME)
        for left_s, name in sorted(waiting):
            self._add_waiting(holding_for(name), left_s)

    def _add_waiting(self, wanted: Holding, left_s: float) -> None:
        free, releases = self._free, self._releases
        while releases and not free.has_space_for(wanted):
            seconds, held = releases.pop(0)
            self._start_s = max(self._start_s, seconds)
            free.give(held)
            self._awaited += () if held.footprint is None else held.footprint.cards
        if (cards := free.gpus_for(wanted)) is not None:
            placed = wanted.on(cards)
            free.give(placed, -1)
            releases.append((left_s, placed))
            releases.sort(key=_BY_TIME)

    def seconds_until(self, wanted: Holding) -> float:
        """Return the seconds until the worker has memory for a new model. If it never will, return when its last busy model finishes."""
        if self._free.has_space_for(wanted):
            is_on_gpus = wanted.footprint is not None and wanted.footprint.gpus > 0
            may_pass = bool(self._awaited) and is_on_gpus and self._free.has_space_for(wanted.avoiding(self._awaited))
            return 0.0 if may_pass else self._start_s
        free, until_s = self._free.copy(), 0.0
        for until_s, held in self._releases:  # noqa: B007  # the last one is the result
            free.give(held)
            if free.has_space_for(wanted):
                break
        return max(self._start_s, until_s)


def preference_of(
    state: WorkerState, statuses: Collection[ModelStatus], catalogue: Mapping[str, CatalogueModel], sleepers: Collection[Replica]
) -> CardPreference:
    """Return how a worker chooses among its GPUs."""
    placed = [(each.footprint.cards, each) for each in statuses if each.footprint is not None]
    running = [(cards, max(each.in_flight + each.queued + each.background, not each.is_ready)) for cards, each in placed]
    held = {each.name for each in statuses} | {each.model for each in sleepers}
    listed = islice(catalogue.values(), MAX_ABSENT)
    absent = [each.footprint.gpu_sizes for each in listed if each.footprint is not None and each.name not in held and not each.base]
    footprints = [(state.stored[each.key].footprint, catalogue[each.model].footprint) for each in sleepers if each.model in catalogue]
    sleeping = [(asleep.cards, awake.gpu_bytes) for asleep, awake in footprints if asleep is not None and awake is not None]
    return card_preference([pool.capacity_bytes for pool in state.pools[1:]], running, sleeping, absent)


def _unlisted_as_free(state: WorkerState, statuses: Iterable[ModelStatus]) -> FreeMemory:
    """Return the memory that a worker will have free once it finishes unloading models.

    Only the models listed in its report count as using memory, because a model that is unloading is no longer listed.
    """
    free = empty_memory(state)
    for status in statuses:
        free.give(holding_of(status), -1)
    return free


def _unlisted(state: WorkerState, statuses: Iterable[ModelStatus]) -> list[Holding]:
    """Return the host memory, and the memory on each GPU, that is still used by models that the worker is unloading."""
    later, now = _unlisted_as_free(state, statuses), unused_memory(state)
    shares = [Holding(later.total - now.total, Footprint(0, 0, max(0, later.host - now.host)))]
    for card, free_bytes in enumerate(later.cards):
        if free_bytes > now.cards[card]:
            shares.append(Holding(0, Footprint(1, free_bytes - now.cards[card], 0, (card,))))
    return shares
