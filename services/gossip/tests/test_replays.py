"""Replay attack: every datagram of an encrypted cluster is recorded and resent to the same member after a restart, and to others."""

import random

import pytest

from roost.gossip.protocol.config import Address, StateParameters
from roost.gossip.protocol.node import Node

from .simulation.cluster import Cluster, Host
from .simulation.run import SWIM, sealing

WALL_S = 1_700_000_000.0


class Recorded(Cluster[bytes]):
    """`sent` has every datagram with its time, source and target."""

    def __init__(self, rng: random.Random) -> None:
        def codec(host: Host[bytes], rng: random.Random) -> object:
            return sealing(host, rng, skew_s=WALL_S - host.clock_offset_s, began_at=WALL_S + self.now)

        super().__init__(rng, codec, swim=SWIM, state=StateParameters())  # type: ignore[arg-type]
        self.sent: list[tuple[float, Address, Address, bytes]] = []

    def _deliver_later(self, delay: float, source: Address, target: Address, data: bytes) -> None:
        self.sent.append((self.now, source, target, data))
        super()._deliver_later(delay, source, target, data)


def taken(host: Host[bytes], recorded: list[tuple[float, Address, Address, bytes]], now: float) -> int:
    """Count the datagrams that the host's node accepts."""
    node = host.node
    assert node is not None
    before = rejections(node)
    for _, source, _, data in recorded:
        node.receive_datagram(data, source, host.clock(now))
    return len(recorded) - (rejections(node) - before)


def rejections(node: Node[bytes]) -> int:
    return sum(count for name, count in node.counters.all.items() if name.startswith("rejected_"))


@pytest.mark.parametrize("seed", range(3))
def test_no_member_accepts_a_replayed_datagram(seed: int) -> None:
    cluster = Recorded(random.Random(seed))
    hosts = [cluster.add_host(f"n{number}", (f"10.0.0.{number + 1}", 7946), clock_offset_s=100.0 * number) for number in range(4)]
    for host in hosts:
        cluster.boot(host, seeds=[hosts[0].address])
    cluster.run_until(15.0)
    victim, other = hosts[1], hosts[2]
    to_victim = [sent for sent in cluster.sent if sent[0] > 5.0 and sent[2] == victim.address and sent[1] != other.address]
    assert len(to_victim) > 20
    assert other.node is not None
    assert taken(other, to_victim, cluster.now) == 0, "what was sent to another member"
    assert taken(victim, to_victim, cluster.now) <= 1, "what it has taken itself; the last one may be on its way"
    cluster.crash(victim)
    cluster.run_until(17.0)
    cluster.boot(victim, seeds=[hosts[0].address])
    assert taken(victim, to_victim, cluster.now) == 0, "after its restart"
    cluster.run_until(25.0)
    assert victim.node is not None
    assert victim.node.members.reachable_count == 3, "and it is a member as before"
