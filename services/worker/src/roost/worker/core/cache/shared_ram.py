"""Tie a worker's model cache to the other workers of its machine: describe its claims on their RAM, and hold its share. No IO."""

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

from roost.cluster.memory.pools import Holding
from roost.cluster.names import BACKGROUND
from roost.worker.core.cache.evictor import Evictor
from roost.worker.core.cache.ram_division import HeldModel, RamClaims, Use, WaitingLoad, divide, is_silent
from roost.worker.core.cache.residency import Residency, Stage
from roost.worker.core.cache.sleep import needs_of
from roost.worker.core.cache.table import ResidencyTable

RESERVED: Final = "(LMCache)"  # no model can have this name


class RamPlace(NamedTuple):
    """A worker's place among those that share `total_bytes`. It keeps `reserved_bytes` for other things than models.

    `ram_id` is the same for all of them, and `number` is this worker's place in their ledger.
    """

    ram_id: str
    total_bytes: int
    number: int
    worker: str
    reserved_bytes: int = 0


class SharedRam:
    """Keeps the budget of `table` to the worker's share of the machine. A load gains `aging_s` in the line for each level of priority."""

    def __init__(self, place: RamPlace, table: ResidencyTable, evictor: Evictor, aging_s: float) -> None:
        self.place = place
        self.siblings: Sequence[RamClaims] = ()
        self._table = table
        self._evictor = evictor
        self._aging_s = aging_s
        self._read_at = -math.inf
        self._head: Residency | None = None
        self._head_since = 0.0

    @property
    def is_overcommitted(self) -> bool:
        """Whether the workers together claim more RAM than there is."""
        own_bytes = self.place.reserved_bytes + self._table.budget.used_host_bytes
        return own_bytes + sum(each.held_bytes for each in self.siblings) > self.place.total_bytes

    @property
    def is_contended(self) -> bool:
        """Whether models may have to give way for other workers."""
        return any(each.load is not None for each in self.siblings) or self.is_overcommitted

    def set_siblings(self, siblings: Sequence[RamClaims], now: float) -> None:
        """Take in the other workers' claims, which have just been read."""
        self.siblings = siblings
        self._read_at = now
        self._update_share(now)

    def line_up(self, head: Residency | None, now: float) -> None:
        """Put the worker's next load in the machine's line, where it keeps its place, or leave the line."""
        if head is not self._head:
            self._head = head
            self._head_since = now
        self._update_share(now)

    def _update_share(self, now: float) -> None:
        share = divide(self.place.total_bytes, self.claims(now), self.siblings).less(self.place.reserved_bytes)
        if self._read_at < self._head_since:  # another worker may just have freed the RAM
            share = share._replace(may_evict=False)
        self._table.budget.share = share

    def claims(self, now: float) -> RamClaims:
        """Return what the worker holds and waits for."""
        place = self.place
        models = [self._held(each, now) for each in self._table.resident.values() if each.holding.host_bytes]
        if place.reserved_bytes:
            models.append(HeldModel(RESERVED, place.reserved_bytes, Use.FIXED))
        return RamClaims(place.number, place.worker, now, tuple(models), self._load(now))

    def describe_fixed(self) -> list[str]:
        """Name what other workers hold that cannot give way, for an error."""
        described = []
        for each in self.siblings:
            if is_silent(each, self._read_at) and each.models:
                described.append(f"{each.worker} does not respond and holds {', '.join(str(model.name) for model in each.models)}")
            elif pinned := [str(model.name) for model in each.models if model.use is Use.FIXED]:
                described.append(f"{each.worker} has pinned {', '.join(pinned)}")
        return described

    def _load(self, now: float) -> WaitingLoad | None:
        head = self._head
        if head is None or head.stage is not Stage.WAITING:
            return None
        resident = self._table.resident.get(head.replica)
        is_loaded = resident is not None and resident.stage is Stage.READY  # it drains, and needs RAM only after that
        wanted = Holding(0) if is_loaded else needs_of(head, resident)
        place = self._head_since - head.urgency * self._aging_s
        in_place_of = [each.key for each in (*head.in_place_of, *head.idle_victims, *self._evictor.forced_out(wanted, head, now))]
        return WaitingLoad(head.replica.key, wanted.host_bytes, place, head.urgency, in_place_of)

    def _held(self, residency: Residency, now: float) -> HeldModel:
        return HeldModel(
            name=residency.replica.key,
            size_bytes=residency.holding.host_bytes,
            use=Use.LOADING if not residency.is_fixed and self._evictor.is_blocked(residency, now) else _use_of(residency),
            idle_since=residency.idle_since,
            priority=self._evictor.priority_of(residency, now),
            is_kept=self._evictor.is_kept(residency, now),
            is_protected=residency.is_in_use or self._evictor.is_protected(residency, now),
        )


def _use_of(residency: Residency) -> Use:
    if residency.is_fixed:
        return Use.FIXED
    if residency.stage is Stage.CLOSING:
        is_going_to_sleep = residency.awake is not None
        return Use.LOADING if is_going_to_sleep else Use.CLOSING
    if residency.urgency == BACKGROUND:
        return Use.IDLE
    if residency.stage is Stage.LOADING:
        return Use.LOADING
    return Use.DRAINING if residency.is_draining else Use.BUSY
