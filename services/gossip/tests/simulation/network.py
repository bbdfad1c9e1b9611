"""A simulated network. The fate of a datagram or stream depends on the active faults and one seeded random generator."""

import random
from collections import Counter
from dataclasses import dataclass

from roost.gossip.protocol.config import Address


@dataclass(frozen=True, slots=True)
class NetworkConditions:
    """The faults of one tick."""

    loss: float = 0.0
    duplication: float = 0.0
    delay_s: float = 0.001
    jitter_s: float = 0.0
    has_streams: bool = True


class Network:
    """Decides when, how often and whether something arrives. `cut` holds the (source, target) pairs that do not reach each other."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self.conditions = NetworkConditions()
        self.cut: set[tuple[Address, Address]] = set()
        self.counts: Counter[str] = Counter()

    def datagram(self, source: Address, target: Address) -> list[float]:
        """Return the delay of each delivered copy of a datagram: 0, 1 or 2 copies."""
        self.counts["sent"] += 1
        if (source, target) in self.cut:
            self.counts["cut"] += 1
            return []
        conditions, rng = self.conditions, self._rng
        if conditions.loss and rng.random() < conditions.loss:
            self.counts["lost"] += 1
            return []
        delays = [self._delay()]
        if conditions.duplication and rng.random() < conditions.duplication:
            self.counts["duplicated"] += 1
            delays.append(self._delay())
        return delays

    def stream(self, source: Address, target: Address) -> float | None:
        """The delay of one message of a stream, retransmissions included; None if nothing gets through."""
        if (source, target) in self.cut or (target, source) in self.cut or not self.conditions.has_streams:
            self.counts["streams_cut"] += 1
            return None
        delay = 2 * self._delay()
        while self._rng.random() < self.conditions.loss:
            delay += 0.2
        return delay

    def _delay(self) -> float:
        jitter = self.conditions.jitter_s
        if jitter:
            self.counts["jittered"] += 1
            return self.conditions.delay_s + jitter * self._rng.random()
        return self.conditions.delay_s * (0.8 + 0.4 * self._rng.random())
