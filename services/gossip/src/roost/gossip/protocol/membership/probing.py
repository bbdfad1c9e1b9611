"""Send, relay and respond to probes (SWIM section 3.1, with Lifeguard's local health awareness).

1. Ping the next member in round-robin order.
2. After the probe timeout, request indirect pings from other members and try a TCP ping.
3. If no ack has arrived at the end of the probe interval, mark the member as suspect.
"""

from collections.abc import Callable
from typing import Protocol

from roost.gossip.protocol.config import Address
from roost.gossip.protocol.context import NodeContext
from roost.gossip.protocol.membership.members import Member
from roost.gossip.protocol.membership.probe import LocalHealth, Probe, Prober
from roost.gossip.protocol.messages import Ack, Dead, Frame, IndirectPing, Nack, Ping, Status, StatusUpdate, StreamPing, Suspect
from roost.gossip.protocol.rng import sample
from roost.gossip.protocol.streams import PendingExchange, Purpose
from roost.gossip.protocol.timers import TimerKey

PROBE: TimerKey = ("probe", 0)

MAX_EXTRA_PROBES = 4  # extra probes start only while fewer than this many are pending; regular probes are not limited


class StateLayer(Protocol):
    """The interface through which the membership layer calls the state replication layer, so that membership can be tested alone."""

    def forget(self, member_id: int) -> None:
        """Drop the replicated state of the member with ID `member_id`, because that member died, left or restarted."""
        ...

    def own_load_frames(self) -> tuple[Frame, ...]:
        """Return gossip messages that say how busy the local worker is, to add to another packet, such as the reply to a ping."""
        ...


class Probing:
    """The SWIM failure detector."""

    def __init__(
        self,
        context: NodeContext,
        state: StateLayer,
        health: LocalHealth,
        accuse: Callable[[StatusUpdate, float], None],
        on_ack: Callable[[str], None],
    ) -> None:
        self._context = context
        self._swim = context.config.swim
        self._me = context.identity
        self._members = context.members
        self._timers = context.timers
        self._outbox = context.outbox
        self._state = state
        self._accuse = accuse
        self._on_ack = on_ack
        self.health = health
        self.prober = Prober(context.rng, context.config.bounds.relays)
        self._accused: dict[str, tuple[int, int]] = {}  # member name -> (epoch, incarnation) at its last failed probe

    def start(self, now: float) -> None:
        self._timers.set(PROBE, now + self._context.rng.random() * self._swim.probe_interval_s)

    def stop(self) -> None:
        self._timers.cancel(PROBE)
        for probe in list(self.prober.probes.values()):
            self._end(probe)

    def invalidate_probes(self) -> None:
        """Ignore the timeouts of all pending probes. This process stalled, so a missing ack does not mean that the target is down."""
        for probe in self.prober.probes.values():
            probe.is_void = True

    def update_ring(self, member: Member) -> None:
        """Add `member` to the round-robin list of members to probe if it is alive or suspect, and remove it otherwise."""
        ring = self.prober.ring
        is_in_ring = member.name in ring
        if member.is_gone and is_in_ring:
            ring.remove(member.name)
            self._accused.pop(member.name, None)
        elif not member.is_gone and not is_in_ring:
            ring.insert(member.name)

    # --- outgoing probes ---

    def begin_probe(self, now: float) -> None:
        """Ping the next member in the round-robin probe order, and schedule the next probe."""
        target = self._next_target()
        if target is not None:
            self._probe(target, now)
        self._timers.set(PROBE, now + self.health.scale(self._swim.probe_interval_s))  # set last, so it fires after this probe's verdict

    def probe_now(self, name: str, now: float) -> None:
        """Probe the member `name` immediately, outside the regular order, for example after it did not respond to a state exchange.

        This detects simultaneous failures in parallel. It is skipped if the member already failed a probe or this node is unhealthy.
        """
        member = self._members.get(name)
        if not self._swim.probes_on_missed_digest or self.health.score > 0 or member is None or member.is_gone or self._me.is_leaving:
            return
        if not self.has_failed(member) and len(self.prober.probes) < MAX_EXTRA_PROBES and not self.prober.is_probing(name):
            self._probe(member, now)

    def has_failed(self, member: Member) -> bool:
        """Return whether `member` did not respond to this node's ping, and has not announced since then that it is alive."""
        return self._accused.get(member.name) == (member.epoch, member.incarnation)

    def _next_target(self) -> Member | None:
        ring = self.prober.ring
        for _ in range(len(ring) + 1):
            name = ring.next()
            member = self._members.get(name) if name is not None else None
            if member is not None and not member.is_gone and not self.prober.is_probing(member.name):
                return member
        return None

    def _probe(self, target: Member, now: float) -> None:
        probe = self.prober.begin(target.name)
        self._timers.set(("probe_timeout", probe.sequence), now + self.health.scale(self._swim.probe_timeout_s))
        self._timers.set(("verdict", probe.sequence), now + self.health.scale(self._swim.probe_interval_s))
        self._outbox.put(target.address, *self._ping(target.name, probe.sequence))

    def probe_indirectly(self, sequence: int, now: float) -> None:
        """Handle a ping timeout: request that other members ping the target for this node, and try a TCP ping in parallel."""
        probe = self.prober.probes.get(sequence)
        target = self._members.get(probe.target) if probe is not None else None
        if probe is None or target is None or target.is_gone:
            return
        helpers = self._helpers()
        for helper in helpers:
            self._outbox.put(helper.address, IndirectPing(probe.sequence, target.name, target.address))
        probe.expected_nacks = len(helpers) if self._swim.is_lifeguard_enabled else 0
        probe.stream_request = self._context.streams.next_request()
        left_s = max(0.05, (self._timers.deadline(("verdict", sequence)) or now) - now)
        ping = StreamPing(probe.stream_request, target.name)
        self._context.streams.submit(PendingExchange(probe.stream_request, Purpose.PING, target.address, ping, left_s), now)

    def _helpers(self) -> list[Member]:
        """Pick alive members to relay an indirect ping. Members that are being probed are skipped, because they may be dead too."""
        eligible = [m for m in self._members.reachable() if m.status is Status.ALIVE and not self.prober.is_probing(m.name)]
        return sample(eligible, self._swim.indirect_probes, self._context.rng)

    def fail_probe(self, sequence: int, now: float) -> None:
        """End a probe that got no direct or indirect ack, and suspect its target."""
        probe = self.prober.probes.get(sequence)
        if probe is None:
            return
        self._end(probe)
        member = self._members.get(probe.target)
        if probe.is_void or member is None or member.is_gone:
            return
        self._context.counters.count("probes_failed")
        self.health.probe_failed(probe.expected_nacks, probe.nacks)
        self._accused[member.name] = (member.epoch, member.incarnation)
        self._accuse(Suspect(member.name, member.epoch, member.incarnation, self._me.name), now)

    def _on_probe_acked(self, probe: Probe) -> None:
        self._end(probe)
        self.health.probe_succeeded()
        self._on_ack(probe.target)

    def _end(self, probe: Probe) -> None:
        del self.prober.probes[probe.sequence]
        self._timers.cancel(("probe_timeout", probe.sequence))
        self._timers.cancel(("verdict", probe.sequence))

    def _ping(self, target: str, sequence: int) -> tuple[Frame, ...]:
        """Build the messages of a ping. If the target is suspected of having failed, tell it so, to let it refute that quickly."""
        accusation = self._accusation(target) if self._swim.is_lifeguard_enabled else None
        return (Ping(sequence, target),) if accusation is None else (Ping(sequence, target), accusation)

    def _accusation(self, name: str) -> StatusUpdate | None:
        """Build the message that tells the member `name` that this node considers it suspect or dead. Return None if it is neither."""
        member = self._members.get(name)
        if member is None or member.status in (Status.ALIVE, Status.LEFT):
            return None
        update = Suspect if member.status is Status.SUSPECT else Dead
        return update(name, member.epoch, member.incarnation, self._me.name)

    # --- incoming frames ---

    def receive_ping(self, frame: Ping, sender: str, address: Address) -> None:
        if frame.target != self._me.name:
            self._context.counters.count("pings_for_others")
            return
        accusation = self._accusation(sender)
        updates = () if accusation is None else (accusation,)
        self._outbox.put(address, Ack(frame.sequence), *self._state.own_load_frames(), *updates)

    def receive_indirect_ping(self, frame: IndirectPing, address: Address, now: float) -> None:
        sequence = self.prober.relay(address, frame.sequence)
        if sequence is None:
            self._context.counters.count("relays_full")
            return
        self._outbox.put(frame.address, *self._ping(frame.target, sequence))
        self._timers.set(("relay", sequence), now + self._swim.nack_share * self._swim.probe_timeout_s)

    def receive_ack(self, frame: Ack) -> None:
        relay = self.prober.relays.pop(frame.sequence, None)
        if relay is not None:
            self._timers.cancel(("relay", frame.sequence))
            self._outbox.put(relay.origin, Ack(relay.origin_sequence))
            return
        probe = self.prober.probes.get(frame.sequence)
        if probe is not None:
            self._on_probe_acked(probe)

    def receive_nack(self, frame: Nack) -> None:
        probe = self.prober.probes.get(frame.sequence)
        if probe is not None:
            probe.nacks = min(probe.nacks + 1, probe.expected_nacks)

    def receive_stream_ack(self, request: int) -> None:
        for probe in list(self.prober.probes.values()):
            if probe.stream_request == request:
                self._on_probe_acked(probe)

    def end_relay(self, sequence: int, now: float) -> None:
        """Handle the timeout of a ping relayed for another member: first send that member a nack, and on the second timeout give up."""
        relay = self.prober.relays.get(sequence)
        if relay is None:
            return
        if relay.is_nacked:
            del self.prober.relays[sequence]
            return
        relay.is_nacked = True
        self._timers.set(("relay", sequence), now + self._swim.probe_interval_s)
        if self._swim.is_lifeguard_enabled:
            self._outbox.put(relay.origin, Nack(relay.origin_sequence))
