"""Replicate every worker's state to all gossip members, within a bandwidth budget. Each gossip round has 3 steps.

1. Send a digest (the version held of each member's state) to a few random members. If it does not fit in a packet, push the freshest
   records instead, and send one member a digest of a sample of members.
2. Each receiver responds with its newer data, and with a request (Want) for the data it lacks.
3. The sender responds to the Want.

Every state packet reserves space for membership frames. State is held only for this node and for alive or suspect members. Records of
unknown members are dropped and counted.
"""

from collections.abc import Callable, Iterable, Mapping

from roost.gossip.protocol.config import Address
from roost.gossip.protocol.context import NodeContext
from roost.gossip.protocol.events import ColdChanged, HotChanged
from roost.gossip.protocol.messages import ColdDelta, Digest, Frame, HotRecord, HotRecords, Want
from roost.gossip.protocol.state.cold_state import ColdState, DeltaResult, deltas_after
from roost.gossip.protocol.state.digests import DIGEST_ENTRY_BYTES, Difference, MemberVersions, Versions
from roost.gossip.protocol.state.hot_state import HotPublisher, HotTable, Load
from roost.gossip.protocol.state.rate_limit import RateLimiter
from roost.gossip.protocol.state.versions import expand, is_newer
from roost.gossip.protocol.timers import TimerKey

STATE: TimerKey = ("state", 0)
DIGEST_TIMEOUT: TimerKey = ("digest_timeout", 0)
HOT: TimerKey = ("hot", 0)
COLLECT: TimerKey = ("collect", 0)

HOT_RECORD_BYTES = 13
_FRAME_BYTES = 8  # upper bound on the header size of a column frame
_WANT_SHARE = 4  # a Want takes at most a quarter of a reply


class AntiEntropy:
    """Keeps this node's copy of every worker's state up to date, by comparing version numbers with random peers."""

    def __init__(self, context: NodeContext, rate_limiter: RateLimiter, probe_now: Callable[[str, float], None], now: float) -> None:
        self._context = context
        self._parameters = context.config.state
        self._me = context.identity
        self._members = context.members
        self._timers = context.timers
        self._outbox = context.outbox
        self._probe_now = probe_now
        self.rate_limiter = rate_limiter
        self.hot = HotTable(self._parameters.clock_window_s)
        self.cold: dict[int, ColdState] = {self._me.member_id: ColdState(self._me.member_id)}
        self._versions = Versions(())
        self._versions_generation: int | None = None  # the member table generation that `_versions` was built for; None forces a rebuild
        self._publisher = self._new_publisher(now)
        self._deleted: dict[str, tuple[int, float]] = {}  # this node's tombstones: key -> (version, written at)
        self._awaiting_response: dict[str, float] = {}
        self._cursor = 0
        self._payload_bytes = context.outbox.payload_bytes - self._parameters.membership_reserve_bytes

    def start(self, now: float) -> None:
        if self._parameters.is_enabled:
            self._timers.set(STATE, now + self._context.rng.random() * self._parameters.interval_s)

    # --- local state ---

    def publish_load(self, load: Load, now: float) -> None:
        self._publisher.set(load)
        self.write_load(now)

    def write_load(self, now: float) -> None:
        """Gossip how busy the local worker is (queue depth, busy slots, GPU use) as a new version, if an update is due."""
        self._publisher.gap_s = self._parameters.publish_gap_s(len(self._members.member_ids) + 1)
        record = self._publisher.write(now)
        if record is not None:
            self.hot.merge(record, now)
            self._versions.set_hot(record.member_id, record.version)
            self._push_now(now, *self.own_load_frames())
        due_at = self._publisher.due_at()
        if due_at is not None:
            self._timers.set(HOT, due_at)

    def _push_now(self, now: float, *frames: Frame) -> None:
        """Send new local state to several members now, without waiting for the next gossip round. This saves half a round of delay."""
        parameters = self._parameters
        if parameters.is_enabled:
            count = (
                parameters.push_fanout(len(self._members.member_ids) + 1)
                if self.rate_limiter.has_budget_left(now)
                else parameters.min_push_fanout
            )
            for member in self._members.pick(count, self._context.rng):
                self._outbox.put(member.address, *frames)

    def publish_keys(self, changes: Mapping[str, bytes | None], now: float) -> None:
        """Set or delete (None) keys of this node's gossiped state. Over a size limit, raises StateTooLarge and changes nothing."""
        held = self.own_cold.version
        for entry in self.own_cold.write(changes):
            if entry.value is None:
                self._deleted[entry.key] = (entry.version, now)
            else:
                self._deleted.pop(entry.key, None)
        if self._deleted and self._timers.deadline(COLLECT) is None:
            self._timers.set(COLLECT, now + self._parameters.tombstone_s)
        self._versions.set_cold(self._me.member_id, self.own_cold.version)
        delta = self.own_cold.delta_after(held, self._payload_bytes, self._outbox.frame_size)
        if delta is not None and self.rate_limiter.has_budget(now):
            self._push_now(now, delta)

    def collect_tombstones(self, now: float) -> None:
        """Drop the expired deletion markers (tombstones) from this node's own gossiped keys."""
        due = {key: v for key, (v, written_at) in self._deleted.items() if written_at + self._parameters.tombstone_s <= now}
        self.own_cold.collect(due)
        self._versions.set_cold(self._me.member_id, self.own_cold.version)
        for key in due:
            del self._deleted[key]
        if self._deleted:
            self._timers.set(COLLECT, min(at for _, at in self._deleted.values()) + self._parameters.tombstone_s)

    def change_member_id(self, old_id: int, now: float) -> None:
        """Publish this node's state again after its member ID has changed, because peers store the state by that ID."""
        keys = self.cold.pop(old_id).items()
        self.hot.forget(old_id)
        self._deleted.clear()
        self.cold[self._me.member_id] = ColdState(self._me.member_id)
        self.own_cold.write(keys)
        self._versions_generation = None
        load = self._publisher.load
        self._publisher = self._new_publisher(now)
        if load is not None:
            self.publish_load(load, now)

    @property
    def own_cold(self) -> ColdState:
        return self.cold[self._me.member_id]

    def _new_publisher(self, now: float) -> HotPublisher:
        parameters = self._parameters
        return HotPublisher(
            self._me.member_id, now, gap_s=parameters.min_publish_s, heartbeat_s=parameters.heartbeat_s, ahead_s=parameters.publish_ahead_s
        )

    # --- called by the membership layer ---

    def forget(self, member_id: int) -> None:
        self.hot.forget(member_id)
        self.cold.pop(member_id, None)
        self._versions_generation = None

    def own_load_frames(self) -> tuple[Frame, ...]:
        record = self.hot.get(self._me.member_id)
        return () if record is None else (HotRecords((record,)),)

    # --- rounds ---

    def round(self, now: float) -> None:
        """Run one gossip round: exchange state versions with a few random members, so that each side can fetch what it lacks."""
        self.rate_limiter.adjust(now)
        self._timers.set(STATE, now + self.rate_limiter.interval_s)
        self.probe_unresponsive(now)
        if not self.rate_limiter.has_budget(now):
            self._context.counters.count("rounds_over_budget")
            return
        targets = self._members.pick(self.rate_limiter.fanout, self._context.rng)
        if not targets:
            return
        own, versions = self.own_load_frames(), self._held_versions()
        if len(versions) * DIGEST_ENTRY_BYTES + HOT_RECORD_BYTES + 2 * _FRAME_BYTES <= self._payload_bytes:
            digest_targets, frames = targets, (*own, versions.digest())
        else:
            count = min(self._parameters.push_records, self._records_in(self._payload_bytes))
            freshest = HotRecords(tuple([entry.record for entry in self.hot.freshest(count)]))
            for target in targets:
                self._outbox.put(target.address, freshest)
            digest_targets, frames = self._members.pick(1, self._context.rng), (*own, self._sample(versions))
        for target in digest_targets:
            self._outbox.put(target.address, *frames)
            self._awaiting_response.setdefault(target.name, now)
        self._timers.set(DIGEST_TIMEOUT, now + self._parameters.digest_timeout_s)

    def record_response(self, name: str) -> None:
        """Record that the member `name` replied to this node's gossip, so that it gets no extra liveness probe."""
        if self._awaiting_response.pop(name, None) is not None and not self._awaiting_response:
            self._timers.cancel(DIGEST_TIMEOUT)  # all members responded, so the timer is not needed

    def probe_unresponsive(self, now: float) -> None:
        """Start a liveness probe of each member that was sent a version summary (digest) and has not responded in time."""
        silent = [name for name, sent_at in self._awaiting_response.items() if sent_at + self._parameters.digest_timeout_s <= now]
        for name in silent:
            del self._awaiting_response[name]
            self._probe_now(name, now)

    def _sample(self, versions: Versions) -> Digest:
        """List this node's version of the next few members' state, to send to a peer. Successive calls cycle through all members."""
        count = min(self._parameters.sampled_members, (self._payload_bytes - HOT_RECORD_BYTES - 2 * _FRAME_BYTES) // DIGEST_ENTRY_BYTES)
        self._cursor += count
        return versions.sample(self._cursor - count, count)

    def _held_versions(self) -> Versions:
        if self._versions_generation != self._members.generation:
            self._versions_generation = self._members.generation
            self._versions = Versions(self._versions_of_member(member_id) for member_id in {self._me.member_id, *self._members.member_ids})
        return self._versions

    def _versions_of_member(self, member_id: int) -> MemberVersions:
        record, keys = self.hot.get(member_id), self.cold.get(member_id)
        return member_id, 0 if record is None else record.version, 0 if keys is None else keys.version

    def _records_in(self, free_bytes: int) -> int:
        return max(0, (free_bytes - _FRAME_BYTES) // HOT_RECORD_BYTES)

    # --- receiving ---

    def receive_digest(self, digest: Digest, address: Address, now: float) -> bool:
        """Reply to a peer's list of state versions: send what the peer lacks, and request what this node lacks.

        Return True if some data is too large for UDP and needs a sync over TCP.
        """
        if not self.rate_limiter.has_budget(now):
            self._context.counters.count("replies_over_budget")
            # A minimal reply, so that the sender does not probe this node.
            self._outbox.put(address, *(self.own_load_frames() or (HotRecords(()),)))
            return False
        hot, cold = self._held_versions().differences(digest)
        newer, lacking = self._compare_hot(hot)
        ahead, behind = self._compare_cold(cold)
        want_bytes = self._payload_bytes // _WANT_SHARE
        want = Want(tuple(lacking[: want_bytes // 8]), tuple(behind[: want_bytes // 16]))
        free_bytes = self._payload_bytes - 4 * len(want.hot) - 8 * len(want.cold) - 2 * _FRAME_BYTES - HOT_RECORD_BYTES
        outgoing = newer[: self._records_in(free_bytes)]
        own = self.hot.get(self._me.member_id)
        if own is not None and own not in outgoing:
            outgoing.append(own)
        frames: list[Frame] = [HotRecords(tuple(outgoing))]  # sent even if empty, because the sender waits for a response
        if want.hot or want.cold:
            frames.append(want)
        deltas, is_stream_needed = deltas_after(self.cold, ahead, self._payload_bytes, self._outbox.frame_size)
        self._outbox.put(address, *frames, *deltas)
        return is_stream_needed

    def receive_want(self, want: Want, address: Address, now: float) -> bool:
        """Send the worker state that a peer requested. Return True if some of it is too large for UDP and needs a sync over TCP."""
        if not self.rate_limiter.has_budget(now):
            self._context.counters.count("replies_over_budget")
            return False
        records = [entry.record for member_id in want.hot if (entry := self.hot.entries.get(member_id)) is not None]
        deltas, is_stream_needed = deltas_after(self.cold, want.cold, self._payload_bytes, self._outbox.frame_size)
        outgoing = (HotRecords(tuple(records[: self._records_in(self._payload_bytes)])),) if records else ()
        if outgoing or deltas:
            self._outbox.put(address, *outgoing, *deltas)
        return is_stream_needed

    def receive_records(self, records: Iterable[HotRecord], now: float) -> None:
        member_ids = self._members.member_ids
        changed: list[str] = []
        for record in records:
            name = member_ids.get(record.member_id)
            if name is not None:
                if self.hot.merge(record, now):
                    self._versions.set_hot(record.member_id, record.version)
                    changed.append(name)
            elif (own := self.hot.get(record.member_id)) is None or record.version > own.version:
                self._context.counters.count("records_of_strangers")
        if changed:
            self._context.emit(HotChanged(tuple(changed)))

    def receive_delta(self, delta: ColdDelta) -> None:
        name = self._members.member_ids.get(delta.member_id)
        if name is None:
            self._context.counters.count("deltas_of_strangers")
            return
        state = self.cold.get(delta.member_id) or ColdState(delta.member_id)
        applied = state.apply(delta)
        self._context.counters.count(f"deltas_{applied.value}")
        if applied is DeltaResult.APPLIED:
            self.cold[delta.member_id] = state
            self._versions.set_cold(delta.member_id, state.version)
            self._context.emit(ColdChanged(name))

    def _compare_hot(self, differences: list[Difference]) -> tuple[list[HotRecord], list[int]]:
        """Work out which workers' utilization data to exchange with a gossip peer.

        Return the records that are newer on this node, and the IDs of the members for which the peer has newer ones.
        """
        entries, member_ids = self.hot.entries, self._members.member_ids
        newer: list[HotRecord] = []
        lacking: list[int] = []
        for member_id, mine, theirs in differences:
            if is_newer(mine, theirs):
                newer.append(entries[member_id].record)
            elif member_id in member_ids:
                lacking.append(member_id)
        return newer, lacking

    def _compare_cold(self, differences: list[Difference]) -> tuple[list[tuple[int, int]], list[tuple[int, int]]]:
        """Compare the version of each member's key-value state with the version that a peer holds.

        Return (member, peer's version) pairs where this node is ahead, and (member, local version) pairs where this node is behind.
        """
        ahead: list[tuple[int, int]] = []
        behind: list[tuple[int, int]] = []
        for member_id, mine, theirs in differences:
            version = self.cold[member_id].version if member_id in self.cold else 0
            if is_newer(mine, theirs):
                ahead.append((member_id, expand(theirs, version)))
            elif member_id in self._members.member_ids:
                behind.append((member_id, version))
        return ahead, behind

    def records(self) -> tuple[HotRecord, ...]:
        """Return the latest utilization record of every worker, for a full state sync over TCP."""
        return tuple(entry.record for entry in self.hot.entries.values())
