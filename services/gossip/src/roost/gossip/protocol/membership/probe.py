"""Data structures for SWIM failure detection: the order in which peers are pinged, the pending pings, and this node's own health."""

from dataclasses import dataclass

from roost.cluster.rng import Rng
from roost.gossip.protocol.config import Address
from roost.gossip.protocol.rng import shuffle


class LocalHealth:
    """A score of how likely it is that this node is slow, rather than its peers (the Lifeguard extension to SWIM, section IV-A).

    The score ranges from 0 (healthy) to `maximum`. The probe interval and timeout are multiplied by score + 1.
    """

    def __init__(self, maximum: int) -> None:
        self._maximum = maximum
        self.score = 0

    def probe_succeeded(self) -> None:
        self._move(-1)

    def probe_failed(self, expected_nacks: int, nacks: int) -> None:
        """Lengthen this node's ping timeouts if a failed probe suggests that the fault lies with this node, not with the target.

        Peers asked to ping the target send a nack if they fail too. Timeouts grow by one step per missing nack, or by one step if no peer
        was asked.
        """
        self._move(max(0, expected_nacks - nacks) if expected_nacks > 0 else 1)

    def refuted(self) -> None:
        """Lengthen this node's ping timeouts by one step: a peer wrongly suspected this node of failing, so it may be overloaded."""
        self._move(1)

    def was_late(self) -> None:
        """Lengthen this node's ping timeouts by one step, because its timers fired late and it may be overloaded."""
        self._move(1)

    def scale(self, seconds: float) -> float:
        return seconds * (self.score + 1)

    def _move(self, by: int) -> None:
        self.score = min(self._maximum, max(0, self.score + by))

    def __repr__(self) -> str:
        return f"<LocalHealth {self.score}/{self._maximum}>"


class ProbeRing:
    """The order in which this node pings its gossip peers: shuffled round-robin, with new peers inserted at random positions.

    Each of n peers is probed within 2n - 1 rounds (SWIM, section 4.3).
    """

    def __init__(self, rng: Rng) -> None:
        self._rng = rng
        self._names: list[str] = []
        self._position = 0

    def insert(self, name: str) -> None:
        position = self._rng.randrange(len(self._names) + 1)
        self._names.insert(position, name)
        if position < self._position:
            self._position += 1

    def remove(self, name: str) -> None:
        position = self._names.index(name)
        del self._names[position]
        if position < self._position:
            self._position -= 1

    def next(self) -> str | None:
        if self._position >= len(self._names):
            shuffle(self._names, self._rng)
            self._position = 0
        if not self._names:
            return None
        self._position += 1
        return self._names[self._position - 1]

    def __contains__(self, name: str) -> bool:
        return name in self._names

    def __len__(self) -> int:
        return len(self._names)


@dataclass(slots=True)
class Probe:
    """A liveness check of a gossip peer (a SWIM probe) that awaits its ack."""

    sequence: int
    target: str
    expected_nacks: int = 0
    nacks: int = 0
    stream_request: int = 0  # the id of the fallback ping over TCP, if one was sent
    is_void: bool = False  # this node stalled, so a timeout proves nothing


@dataclass(slots=True)
class Relay:
    """A ping that this node sends for the gossip peer at `origin`, which could not reach the target itself."""

    origin: Address
    origin_sequence: int
    is_nacked: bool = False


class Prober:
    """Tracks a gossip node's unanswered pings, including those sent on behalf of other members, and which peer to ping next."""

    def __init__(self, rng: Rng, capacity: int) -> None:
        self.ring = ProbeRing(rng)
        self.probes: dict[int, Probe] = {}  # by sequence number
        self.relays: dict[int, Relay] = {}
        self._capacity = capacity
        self._sequence = rng.randrange(2**32)  # random start, so that late acks to a previous process match nothing

    def next_sequence(self) -> int:
        self._sequence = (self._sequence + 1) & 0xFFFF_FFFF
        return self._sequence

    def begin(self, target: str) -> Probe:
        probe = Probe(self.next_sequence(), target)
        self.probes[probe.sequence] = probe
        return probe

    def is_probing(self, name: str) -> bool:
        """Return whether this node's liveness check of the gossip peer `name` still awaits an ack."""
        return any(probe.target == name for probe in self.probes.values())

    def relay(self, origin: Address, origin_sequence: int) -> int | None:
        """Register a ping to send on behalf of the peer at `origin`. Return its sequence number, or None if too many are pending."""
        if len(self.relays) >= self._capacity:
            return None
        sequence = self.next_sequence()
        self.relays[sequence] = Relay(origin, origin_sequence)
        return sequence
