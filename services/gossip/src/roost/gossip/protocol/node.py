"""One gossip member as a state machine that does no IO. Packets and the time go in; packets, timers and events come out.

`next_timer()` is always later than the `now` of the last `handle_timer`. Every datagram fits the size limit. After `leave` completes, the
node does nothing more.
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence

from roost.cluster.rng import Rng
from roost.gossip.protocol.config import Address, Config
from roost.gossip.protocol.context import Identity, NodeContext, Outbox
from roost.gossip.protocol.counters import Counters
from roost.gossip.protocol.events import Datagram, EpochRaised, Event, StreamRequest
from roost.gossip.protocol.membership.members import Members
from roost.gossip.protocol.membership.probing import PROBE
from roost.gossip.protocol.membership.rumours import Rumours
from roost.gossip.protocol.membership.swim import GOSSIP, LEAVE, PRUNE, RESEED, Swim
from roost.gossip.protocol.messages import (
    Ack,
    Alive,
    ColdDelta,
    ColdPush,
    Dead,
    Digest,
    Frame,
    HotRecords,
    IndirectPing,
    Left,
    MemberEntry,
    Nack,
    Packet,
    Ping,
    PushPull,
    PushPullReply,
    Status,
    StreamAck,
    StreamBody,
    StreamMessage,
    StreamPing,
    Suspect,
    Want,
)
from roost.gossip.protocol.push_pull import JOIN, PUSH_PULL, RECONNECT, PushPulls
from roost.gossip.protocol.state.anti_entropy import COLLECT, DIGEST_TIMEOUT, HOT, STATE, AntiEntropy
from roost.gossip.protocol.state.hot_state import Load, restore
from roost.gossip.protocol.state.rate_limit import RateLimiter
from roost.gossip.protocol.streams import Streams
from roost.gossip.protocol.timers import TimerKey, Timers
from roost.gossip.protocol.wire import Codec, Rejected

EPOCH_JITTER = 1_000  # range of the random epoch increase; epochs are milliseconds, so the clock catches up within 1 s


class Node[D]:
    """A member of the gossip cluster. `D` is the codec's encoded type: bytes, or packet objects in simulations."""

    def __init__(self, config: Config, rng: Rng, *, codec: Codec[D], now: float) -> None:
        self.config = config
        self._rng = rng
        self._codec = codec
        self.identity = Identity(config.name, config.address, config.epoch)
        self.counters = Counters()
        self._events: deque[Event] = deque()
        self.timers = Timers()
        self.rumours = Rumours(config.bounds.rumours, codec.frame_size)
        self.members = Members(config.bounds, tombstone_s=config.swim.tombstone_s)
        payload_bytes = codec.payload_bytes(config.name)
        self._overhead = config.bounds.datagram_bytes - payload_bytes
        self.outbox = Outbox(
            payload_bytes=payload_bytes,
            capacity=config.bounds.outbox_frames,
            frame_size=codec.frame_size,
            rumours=self.rumours,
            counters=self.counters,
        )
        self._streams = Streams(config.bounds.streams, self.timers, self.counters)
        context = NodeContext(config, rng, self.identity, self.members, self.timers, self.outbox, self._streams, self.counters, self._emit)
        self.rate_limiter = RateLimiter(config.state, now)
        self.state = AntiEntropy(context, self.rate_limiter, self._probe_now, now)
        self.swim = Swim(context, self.rumours, self.state, self._raise_epoch)
        self._push_pulls = PushPulls(context, self.swim, self.state)
        self._on_timer = self._timer_table()
        self.swim.start(now)
        self.state.start(now)
        self._push_pulls.start(now)

    # --- commands ---

    def join(self, seeds: Sequence[Address], now: float) -> None:
        """Join the cluster through the members at the `seeds` addresses, retrying until one responds. No seeds starts a new cluster."""
        if not self.identity.is_leaving:
            self._push_pulls.join(seeds, now)

    def leave(self, now: float) -> None:
        """Start leaving the cluster. LeaveCompleted is emitted within a bounded time, provided that timers are handled."""
        if not self.identity.is_leaving:
            self.swim.leave(now)

    def publish_load(self, load: Load, now: float) -> None:
        """Gossip how busy the local worker is. Changes are rate-limited, and an unchanged value is repeated every 5 s."""
        if not self.identity.has_left:
            self.state.publish_load(load, now)

    def publish_keys(self, changes: Mapping[str, bytes | None], now: float) -> None:
        """Set or delete (None) keys of this node's gossiped state. Over a size limit, raises StateTooLarge and changes nothing."""
        if not self.identity.has_left:
            self.state.publish_keys(changes, now)

    # --- input ---

    def receive_datagram(self, data: D, addr: Address, now: float) -> None:
        """Process one datagram. Invalid ones are dropped and counted."""
        if self.identity.has_left:
            return
        self.counters.count("datagrams_in")
        try:
            packet = self._codec.decode(data, now)
        except Rejected as rejected:
            self.counters.count(f"rejected_{rejected.reason}")
            return
        if packet.sender == self.identity.name:
            self.counters.count("packets_of_my_name")
            return
        self.members.recipients.learn(addr, packet.sender)
        self._observe_sender(packet.sender, packet.epoch, addr, now)
        for frame in packet.frames:
            self._receive_frame(frame, packet, addr, now)

    def receive_stream(self, data: D, now: float) -> D | None:
        """Process a request from a TCP stream. Return the response, or None if the request is invalid."""
        if self.identity.has_left:
            return None
        message = self._decode_stream(data, now)
        if message is None:
            return None
        body = message.body
        if isinstance(body, PushPull):
            return self._encode_stream(self._push_pulls.handle_request(body, message.sender, now), now, message.sender)
        if isinstance(body, StreamPing) and body.target == self.identity.name:
            return self._encode_stream(StreamAck(body.request), now, message.sender)
        if isinstance(body, ColdPush):
            for delta in body.deltas:
                self.state.receive_delta(delta)
            return self._encode_stream(StreamAck(body.request), now, message.sender)
        self.counters.count("streams_unexpected")
        return None

    def receive_stream_reply(self, request: int, data: D, now: float) -> None:
        """Process the response to the StreamRequest numbered `request`."""
        pending = self._streams.complete(request)
        message = self._decode_stream(data, now) if pending is not None and not self.identity.has_left else None
        if pending is None or message is None:
            return
        body = message.body
        if body.request != request:
            self.counters.count("streams_unexpected")
        elif isinstance(body, PushPullReply) and isinstance(pending.body, PushPull):
            self._push_pulls.receive_reply(pending, body, message.sender, now)
        elif isinstance(body, StreamAck) and isinstance(pending.body, StreamPing) and message.sender == pending.body.target:
            self.swim.probing.receive_stream_ack(request)

    def stream_failed(self, request: int) -> None:
        """Record that the StreamRequest numbered `request` failed or timed out."""
        if self._streams.complete(request) is not None:
            self.counters.count("streams_failed")

    def handle_timer(self, now: float) -> None:
        """Run all due timers. Pass in received packets first, so that unread acks do not cause false suspicions."""
        due = self.timers.next()
        if due is None or due > now:
            return
        if now - due > self.config.swim.late_s:
            self.swim.postpone(now - due)
        while (key := self.timers.pop_due(now)) is not None:
            self._on_timer[key[0]](key, now)

    # --- output ---

    def datagrams_to_send(self, now: float) -> list[Datagram[D]]:
        """Return the datagrams to send now, and empty the outbox."""
        if self.outbox.is_empty:
            return []
        datagrams: list[Datagram[D]] = []
        silent, limit = (self.swim.silent_addresses(), self.swim.rumour_limit) if len(self.rumours) else (set(), 0)
        for batch in self.outbox.flush(limit, silent):
            size = batch.size_bytes + self._overhead
            self.rate_limiter.spend(size)
            self.counters.count("datagrams_out")
            self.counters.count("bytes_out", size)
            packet = Packet(self.identity.name, self.identity.epoch, batch.frames)
            datagrams.append(Datagram(batch.address, self._codec.encode(packet, now, self.members.recipients.name_at(batch.address))))
        return datagrams

    def stream_requests(self, now: float) -> list[StreamRequest[D]]:
        """Return the requests to send over new TCP connections now."""
        return [
            StreamRequest(
                pending.request,
                pending.address,
                self._encode_stream(pending.body, now, self.members.recipients.name_at(pending.address)),
                pending.timeout_s,
            )
            for pending in self._streams.drain()
        ]

    def next_event(self) -> Event | None:
        return self._events.popleft() if self._events else None

    def next_timer(self) -> float | None:
        """Return when `handle_timer` must be called next, or None if no timer is set."""
        return self.timers.next()

    # --- queries ---

    def peers(self) -> tuple[MemberEntry, ...]:
        """Return all other known members, including those that are dead or have left."""
        return tuple(member.peer() for member in self.members)

    def load_of(self, name: str, now: float) -> tuple[Load, float] | None:
        """Return how busy a member's worker last was, and the age of that information in seconds. Return None if unknown."""
        member_id = self._member_id(name)
        record = None if member_id is None else self.state.hot.get(member_id)
        age_s = None if member_id is None else self.state.hot.age_s(member_id, now)
        return None if record is None or age_s is None else (restore(record), age_s)

    def keys_of(self, name: str) -> Mapping[str, bytes]:
        """Return a member's last known slow-changing key-value state (resident models, addresses, ...), or an empty mapping."""
        member_id = self._member_id(name)
        state = None if member_id is None else self.state.cold.get(member_id)
        return {} if state is None else state.items()

    def _member_id(self, name: str) -> int | None:
        if name == self.identity.name:
            return self.identity.member_id
        member = self.members.get(name)
        return None if member is None else member.member_id

    # --- internals ---

    def _timer_table(self) -> Mapping[str, Callable[[TimerKey, float], None]]:
        swim, state, push_pulls = self.swim, self.state, self._push_pulls
        probing = swim.probing
        return {
            PROBE[0]: lambda _, now: probing.begin_probe(now),
            "probe_timeout": lambda key, now: probing.probe_indirectly(int(key[1]), now),
            "verdict": lambda key, now: probing.fail_probe(int(key[1]), now),
            GOSSIP[0]: lambda _, now: swim.gossip(now),
            PRUNE[0]: lambda _, now: swim.prune(now),
            LEAVE[0]: lambda _, __: swim.complete_leave(),
            "suspicion": lambda key, now: swim.expire_suspicion(str(key[1]), now),
            "relay": lambda key, now: probing.end_relay(int(key[1]), now),
            "stream": lambda key, _: self.stream_failed(int(key[1])),
            STATE[0]: lambda _, now: state.round(now),
            DIGEST_TIMEOUT[0]: lambda _, now: state.probe_unresponsive(now),
            HOT[0]: lambda _, now: state.write_load(now),
            COLLECT[0]: lambda _, now: state.collect_tombstones(now),
            JOIN[0]: lambda _, now: push_pulls.try_seeds(now),
            RESEED[0]: lambda _, now: push_pulls.reseed(now),
            PUSH_PULL[0]: lambda _, now: push_pulls.exchange(now),
            RECONNECT[0]: lambda _, now: push_pulls.reconnect(now),
        }

    def _observe_sender(self, sender: str, epoch: int, addr: Address, now: float) -> None:
        """Record that a packet's sender is responsive, and detect from its restart counter (`epoch`) whether it has restarted.

        A restarted sender is marked alive. If its address changed, this node syncs its full state with the sender instead.
        """
        self.state.record_response(sender)
        member = self.members.get(sender)
        if member is None or epoch <= member.epoch:
            return
        if addr == member.address:
            self.swim.receive_update(Alive(sender, addr, epoch, 0), now)
        elif not self.swim.is_conflicting(sender, addr):
            self._push_pulls.exchange_with(addr, now)

    def _receive_frame(self, frame: Frame, packet: Packet, addr: Address, now: float) -> None:
        match frame:
            case HotRecords():
                self.state.receive_records(frame.records, now)
            case Digest():
                self._exchange_if(self.state.receive_digest(frame, addr, now), packet.sender, now)
            case Want():
                self._exchange_if(self.state.receive_want(frame, addr, now), packet.sender, now)
            case ColdDelta():
                self.state.receive_delta(frame)
            case Ack():
                self.swim.probing.receive_ack(frame)
            case Ping():
                self.swim.probing.receive_ping(frame, packet.sender, addr)
            case IndirectPing():
                self.swim.probing.receive_indirect_ping(frame, addr, now)
            case Nack():
                self.swim.probing.receive_nack(frame)
            case Alive() | Suspect() | Dead() | Left():
                self.swim.receive_update(frame, now)

    def _exchange_if(self, is_needed: bool, sender: str, now: float) -> None:  # noqa: FBT001 - clear from the function's name
        if is_needed and (member := self.members.get(sender)) is not None and member.status is not Status.LEFT:
            self._push_pulls.exchange_with(member.address, now)

    def _probe_now(self, name: str, now: float) -> None:
        self.swim.probing.probe_now(name, now)

    def _raise_epoch(self, after: int, now: float) -> None:
        """Increase this node's epoch (the number that identifies one run of it) above `after`, so that peers treat it as restarted.

        This is needed if peers know a conflicting epoch for its name, or if its member ID collided with another's. The increase is random,
        so that an earlier process with this name is unlikely to have used the same epoch.
        """
        old_id = self.identity.member_id
        self.identity.start_epoch(after + 1 + int(self._rng.random() * EPOCH_JITTER))
        self.state.change_member_id(old_id, now)
        self.rumours.add(self.identity.alive())
        self._emit(EpochRaised(self.identity.epoch))

    def _emit(self, event: Event) -> None:
        if len(self._events) >= self.config.bounds.events:
            self._events.popleft()
            self.counters.count("events_lost")
        self._events.append(event)

    def _encode_stream(self, body: StreamBody, now: float, to: str) -> D:
        return self._codec.encode_stream(StreamMessage(self.identity.name, self.identity.epoch, body), now, to)

    def _decode_stream(self, data: D, now: float) -> StreamMessage | None:
        try:
            message = self._codec.decode_stream(data, now)
        except Rejected as rejected:
            self.counters.count(f"rejected_{rejected.reason}")
            return None
        if message.sender != self.identity.name:
            return message
        self.counters.count("packets_of_my_name")
        return message if self._push_pulls.check_name_conflict(message.body) else None

    def __repr__(self) -> str:
        return f"<Node {self.identity} {self.members} {self.swim.health} {self.rumours} next {self.timers.next()}>"
