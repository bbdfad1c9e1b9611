"""Track how busy each worker is from gossiped records, and estimate each record's age without synchronized clocks.

Each member writes only its own record, and the highest version wins. A version is the time of writing on the member's own clock.
"""

import heapq
from operator import attrgetter

from roost.cluster.values import value
from roost.gossip.protocol.messages import HotRecord
from roost.gossip.protocol.state.versions import LOW_BITS, successor

TICK_S = 0.02  # 2**32 ticks are 2.7 years; a publisher writes at most once per tick
_MAX_QUEUE = 0xFFFF
_MAX_SLOTS = 0xFFFF
_DRAINING = 0x80
_PERCENT = 0x7F


@value
class Load:
    """How busy a worker is, in exact figures, before they are rounded for gossip. `gpu_utilization` is 0.0-1.0."""

    queue_depth: int = 0
    busy_slots: int = 0
    gpu_utilization: float = 0.0
    is_draining: bool = False

    def __post_init__(self) -> None:
        if self.queue_depth < 0 or self.busy_slots < 0:
            raise ValueError("queue_depth and busy_slots must be 0 or more")
        if not 0.0 <= self.gpu_utilization <= 1.0:  # also rejects NaN
            raise ValueError("gpu_utilization must be 0.0-1.0")


def quantise(load: Load, member_id: int, version: int) -> HotRecord:
    """Compress a worker's queue depth, busy slots and GPU utilization into a gossip record: whole percent, and counts up to 65,535."""
    gpu = round(load.gpu_utilization * 100) | (_DRAINING if load.is_draining else 0)
    return HotRecord(member_id, version, min(load.queue_depth, _MAX_QUEUE), min(load.busy_slots, _MAX_SLOTS), gpu)


def restore(record: HotRecord) -> Load:
    """Decode a worker's queue depth, busy slots and GPU utilization from a gossip record. Utilization is accurate to 0.5%."""
    percent = min(100, record.gpu & _PERCENT)
    return Load(record.queue_depth, record.busy_slots, percent / 100, bool(record.gpu & _DRAINING))


class ClockOffset:
    """Estimates a peer's clock offset plus network delay, as the recent minimum of (local receive time − peer's send time)."""

    __slots__ = ("_previous", "_smallest", "_started_at", "_window_s")

    def __init__(self, first: float, now: float, window_s: float) -> None:
        self._smallest = first
        self._previous = first
        self._started_at = now
        self._window_s = window_s

    def observe(self, difference: float, now: float) -> float:
        """Add a sample of (local receive time − peer's send time) in seconds, and return the updated clock offset estimate."""
        if now - self._started_at >= self._window_s:
            self._previous, self._smallest, self._started_at = self._smallest, difference, now
        elif difference < self._smallest:
            self._smallest = difference
        # `min` would double this method's time
        return self._smallest if self._smallest < self._previous else self._previous  # noqa: FURB136

    @property
    def value(self) -> float:
        return min(self._smallest, self._previous)


class HotEntry:
    """One worker's latest utilization record. `generated_at` estimates when the record was written, on the local clock."""

    __slots__ = ("generated_at", "offset", "record")

    def __init__(self, record: HotRecord, offset: ClockOffset) -> None:
        self.record = record
        self.offset = offset
        self.generated_at = record.version * TICK_S + offset.value


class HotTable:
    """The latest gossiped utilization record (queue depth, busy slots, GPU use) of each worker. The caller removes departed members."""

    def __init__(self, window_s: float) -> None:
        self._window_s = window_s
        self.entries: dict[int, HotEntry] = {}

    def merge(self, record: HotRecord, now: float) -> bool:
        """Store a worker's gossiped record if it is newer than the stored one. Return whether it was stored."""
        member_id, version = record.member_id, record.version
        entry = self.entries.get(member_id)
        if entry is not None and version <= entry.record.version:
            return False
        generated = version * TICK_S
        if entry is None:
            self.entries[member_id] = HotEntry(record, ClockOffset(now - generated, now, self._window_s))
            return True
        entry.record = record
        entry.generated_at = generated + entry.offset.observe(now - generated, now)
        return True

    def get(self, member_id: int) -> HotRecord | None:
        entry = self.entries.get(member_id)
        return None if entry is None else entry.record

    def age_s(self, member_id: int, now: float) -> float | None:
        """Return the age in seconds of a member's latest utilization record, or None if there is no record."""
        entry = self.entries.get(member_id)
        return None if entry is None else max(0.0, now - entry.generated_at)

    def freshest(self, count: int) -> list[HotEntry]:
        if len(self.entries) <= count:
            return list(self.entries.values())
        return heapq.nlargest(count, self.entries.values(), key=_GENERATED_AT)

    def forget(self, member_id: int) -> None:
        self.entries.pop(member_id, None)

    def __len__(self) -> int:
        return len(self.entries)


_GENERATED_AT = attrgetter("generated_at")


class HotPublisher:
    """Decides when to tell gossip peers how busy the local worker is.

    Updates go out on change, and at least every `heartbeat_s` seconds. A leaky bucket limits them to one per `gap_s` on average. They may
    run `ahead_s` ahead of that pace, so that a rare change goes out at once.
    """

    def __init__(self, member_id: int, began_at: float, *, gap_s: float, heartbeat_s: float, ahead_s: float = 0.0) -> None:
        self.member_id = member_id
        self._began_at = began_at
        self.gap_s = gap_s  # updated by the caller as the cluster grows
        self._heartbeat_s = heartbeat_s
        self.load: Load | None = None
        self._written: HotRecord | None = None
        self._written_at = began_at
        self._ahead_s = ahead_s
        self._paced_at = began_at  # when the last record would have been written at an even pace

    def set(self, load: Load) -> None:
        self.load = load

    def due_at(self) -> float | None:
        """Return when this node must next gossip how busy its worker is, or None if the worker has not reported yet."""
        if self.load is None:
            return None
        if self._written is None:
            return self._began_at
        if quantise(self.load, self.member_id, self._written.version) == self._written:
            return self._written_at + self._heartbeat_s
        return max(self._written_at + TICK_S, self._paced_at + self.gap_s - self._ahead_s)

    def write(self, now: float) -> HotRecord | None:
        """Return a new record of how busy the local worker is, or None if no update is due yet."""
        due_at = self.due_at()
        if due_at is None or self.load is None or due_at > now:
            return None
        version = int((now - self._began_at) / TICK_S) + 1
        if self._written is not None:
            version = max(version, self._written.version + 1)
        if version & LOW_BITS == 0:
            version = successor(version)
        self._paced_at = now if self._written is None else max(now, self._paced_at + self.gap_s)
        self._written = quantise(self.load, self.member_id, version)
        self._written_at = now
        return self._written
