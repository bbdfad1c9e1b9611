"""Full state sync over TCP (push/pull): join through seeds, sync periodically with a random member, and retry dead members.

A remote DEAD status is merged as SUSPECT, so that a live member can refute it. If there are seeds, the join timer runs whenever no other
member is reachable.
"""

import math
from collections.abc import Sequence

from roost.gossip.protocol.config import Address
from roost.gossip.protocol.context import NodeContext
from roost.gossip.protocol.events import ClusterJoined, SeedsUnreachable
from roost.gossip.protocol.membership.swim import RESEED, Swim
from roost.gossip.protocol.messages import (
    Alive,
    ColdPush,
    Left,
    MemberEntry,
    PushPull,
    PushPullReply,
    Status,
    StreamBody,
    Suspect,
)
from roost.gossip.protocol.rng import jittered, sample
from roost.gossip.protocol.state.anti_entropy import AntiEntropy
from roost.gossip.protocol.state.cold_state import deltas_after, lacking, versions_of
from roost.gossip.protocol.streams import PendingExchange, Purpose
from roost.gossip.protocol.timers import TimerKey

JOIN: TimerKey = ("join", 0)
PUSH_PULL: TimerKey = ("push_pull", 0)
RECONNECT: TimerKey = ("reconnect", 0)

_SEEDS_AT_ONCE = 8  # seeds contacted per attempt, chosen at random from a longer list
_TRIES_BEFORE_WARNING = 4  # about 7 s: longer than a cluster needs to form when all members start together
_MAX_SEEDS = 1_024
_EXTRA_EXCHANGE_S = 1.0  # minimum gap between extra push/pulls for cold states that do not fit in a datagram


def interval_scale(members: int, threshold: int) -> int:
    """Return the factor by which a large cluster lengthens the interval between full state syncs, to limit total traffic."""
    if members <= threshold:
        return 1
    return math.ceil(math.log2(members) - math.log2(threshold)) + 1


class PushPulls:
    """Starts and serves push/pull exchanges, in which two members sync their full state over TCP."""

    def __init__(self, context: NodeContext, swim: Swim, state: AntiEntropy) -> None:
        self._context = context
        self._parameters = context.config.swim
        self._me = context.identity
        self._members = context.members
        self._timers = context.timers
        self._swim = swim
        self._state = state
        self._seeds: tuple[Address, ...] = ()
        self._retry_s = self._parameters.join_retry_s
        self._tries = 0
        self._extra_after = -math.inf

    def start(self, now: float) -> None:
        self._timers.set(PUSH_PULL, now + self._context.rng.random() * self._parameters.push_pull_interval_s)
        self._timers.set(RECONNECT, now + jittered(self._parameters.reconnect_interval_s, self._context.rng))

    # --- starting exchanges ---

    def join(self, seeds: Sequence[Address], now: float) -> None:
        """Contact `seeds` until one responds. An empty list makes this node the first of its cluster."""
        self._seeds = tuple(seed for seed in dict.fromkeys(seeds) if seed != self._me.address)[:_MAX_SEEDS]
        self._retry_s, self._tries = self._parameters.join_retry_s, 0
        if self._seeds:
            self._timers.set(JOIN, now)

    def try_seeds(self, now: float) -> None:
        """Contact the seeds, and schedule the next attempt with exponential backoff."""
        rng = self._context.rng
        self._tries += 1
        if self._tries == _TRIES_BEFORE_WARNING:
            self._context.emit(SeedsUnreachable(self._seeds))
        for seed in sample(self._seeds, _SEEDS_AT_ONCE, rng):
            self._start_exchange(seed, Purpose.JOIN, now)
        self._timers.set(JOIN, now + jittered(self._retry_s, rng, 0.5))
        self._retry_s = min(self._parameters.max_join_retry_s, 2 * self._retry_s)

    def reseed(self, now: float) -> None:
        """Contact one seed, so that partitioned groups can merge. If no member is reachable, restart the join instead."""
        if not self._members.reachable_count:
            self.join(self._seeds, now)
            return
        self._timers.set(RESEED, now + jittered(self._swim.reseed_interval_s, self._context.rng))
        for seed in sample(self._unreached() or self._seeds, 1, self._context.rng):
            self._start_exchange(seed, Purpose.JOIN, now)

    def _unreached(self) -> tuple[Address, ...]:
        """Return the seed addresses that belong to no alive or suspect member. Seeds given as DNS names are always included."""
        reached = {member.address for member in self._members.reachable()}
        return tuple(seed for seed in self._seeds if seed not in reached)

    def exchange(self, now: float) -> None:
        """Run the periodic full state sync (push/pull) with a random member."""
        scale = interval_scale(self._swim.cluster_size, self._parameters.push_pull_threshold)
        self._timers.set(PUSH_PULL, now + jittered(self._parameters.push_pull_interval_s * scale, self._context.rng))
        for member in self._members.pick(1, self._context.rng):
            self._start_exchange(member.address, Purpose.PUSH_PULL, now)

    def exchange_with(self, address: Address, now: float) -> None:
        """Run an extra, rate-limited full state sync (push/pull) with the node at `address`."""
        if now >= self._extra_after:
            self._extra_after = now + _EXTRA_EXCHANGE_S
            self._start_exchange(address, Purpose.PUSH_PULL, now)

    def reconnect(self, now: float) -> None:
        """Occasionally try to sync with a dead member, to heal network partitions. The cluster as a whole tries each once per interval."""
        rng = self._context.rng
        self._timers.set(RECONNECT, now + jittered(self._parameters.reconnect_interval_s, rng))
        dead = self._members.dead()
        if dead and rng.random() * self._swim.cluster_size < len(dead):
            self._start_exchange(dead[rng.randrange(len(dead))].address, Purpose.PUSH_PULL, now)

    def _start_exchange(self, address: Address, purpose: Purpose, now: float) -> None:
        streams = self._context.streams
        request = streams.next_request()
        body = PushPull(request, self._member_entries(), self._state.records(), versions_of(self._state.cold))
        streams.submit(PendingExchange(request, purpose, address, body, self._parameters.stream_timeout_s), now)

    # --- requests and responses ---

    def handle_request(self, request: PushPull, sender: str, now: float) -> PushPullReply:
        """Serve a peer's full state sync: merge the peer's state and return this node's.

        If the peer has the same name as this node, merge nothing and return only this node's membership entry.
        """
        if sender == self._me.name:
            return PushPullReply(request.request, (self._me.entry(),), (), (), ())
        self._merge(request.members, sender, now)
        self._state.receive_records(request.hot, now)
        theirs = dict(request.cold)
        max_bytes = self._context.config.bounds.stream_bytes // 2
        cold = self._state.cold
        held = [(member_id, theirs.get(member_id, 0)) for member_id, _ in versions_of(cold)]
        deltas, _ = deltas_after(cold, held, max_bytes, self._context.outbox.frame_size)
        wanted = lacking(cold, theirs, self._context.members.member_ids)
        entries = (*self._member_entries(), *self._tombstone_entry(request.members, sender))
        return PushPullReply(request.request, entries, self._state.records(), deltas, wanted)

    def receive_reply(self, pending: PendingExchange, reply: PushPullReply, sender: str, now: float) -> None:
        """Merge the peer's response to a full state sync, and send the peer the updates to key-value state that it requests."""
        if sender == self._me.name:
            return  # a name conflict, which was already reported
        self._merge(reply.members, sender, now)
        self._state.receive_records(reply.hot, now)
        for delta in reply.deltas:
            self._state.receive_delta(delta)
        max_bytes = self._context.config.bounds.stream_bytes // 2
        deltas, _ = deltas_after(self._state.cold, reply.wanted, max_bytes, self._context.outbox.frame_size)
        if deltas:
            streams = self._context.streams
            request = streams.next_request()
            push: StreamBody = ColdPush(request, deltas)
            streams.submit(PendingExchange(request, Purpose.COLD_PUSH, pending.address, push, self._parameters.stream_timeout_s), now)
        if not self._members.reachable_count:
            return  # the responder is leaving or knows no live member, so keep trying the seeds
        if pending.purpose is Purpose.JOIN and self._timers.deadline(JOIN) is not None:
            self._timers.cancel(JOIN)
            self._context.emit(ClusterJoined(pending.address))
        if self._seeds and self._timers.deadline(JOIN) is None and self._timers.deadline(RESEED) is None:
            self._timers.set(RESEED, now + jittered(self._swim.reseed_interval_s, self._context.rng))

    def check_name_conflict(self, body: StreamBody) -> bool:
        """Check a message whose sender has this node's own name. Report a conflict and return True if it comes from another node."""
        if not isinstance(body, PushPull | PushPullReply):
            return False
        for entry in body.members:
            if entry.name == self._me.name and entry.address != self._me.address:
                self._swim.report_conflict(entry.name, entry.address, self._me.address)
                return True
        return False

    def _member_entries(self) -> tuple[MemberEntry, ...]:
        return (self._me.entry(), *(member.peer() for member in self._members))

    def _tombstone_entry(self, entries: Sequence[MemberEntry], sender: str) -> tuple[MemberEntry, ...]:
        """Build the entry that tells a removed member, `sender`, that it is considered gone, so that it can refute that and rejoin."""
        tombstone = self._members.tombstone(sender)
        if tombstone is None or self._members.get(sender) is not None:
            return ()
        epoch, _, incarnation, status = tombstone
        return tuple(MemberEntry(sender, entry.address, epoch, incarnation, Status(status)) for entry in entries if entry.name == sender)[
            :1
        ]

    def _merge(self, entries: Sequence[MemberEntry], sender: str, now: float) -> None:
        """Merge a peer's member table into ours. The peer's own entry goes first, in case our table fills up."""
        for entry in sorted(entries, key=lambda entry: entry.name != sender):
            self._merge_entry(entry, now)

    def _merge_entry(self, entry: MemberEntry, now: float) -> None:
        swim, me = self._swim, self._me
        accusation = Suspect(entry.name, entry.epoch, entry.incarnation, me.name)
        is_gone = entry.status in (Status.DEAD, Status.LEFT)
        if entry.name == me.name and entry.epoch > me.epoch and (is_gone or entry.address == me.address):
            swim.receive_update(Alive(entry.name, me.address, entry.epoch, entry.incarnation), now)  # a later epoch of this node
        elif entry.status is Status.ALIVE:
            swim.receive_update(Alive(entry.name, entry.address, entry.epoch, entry.incarnation), now)
        elif entry.status is Status.LEFT:
            swim.receive_update(Left(entry.name, entry.epoch, entry.incarnation), now, is_second_hand=True)
        elif entry.status is Status.DEAD and entry.name != me.name and self._members.get(entry.name) is None:
            self._context.counters.count("claims_unknown")
        else:
            if entry.status is Status.SUSPECT and entry.name != me.name:
                swim.receive_update(Alive(entry.name, entry.address, entry.epoch, entry.incarnation), now)
            swim.receive_update(accusation, now, is_second_hand=True)
