"""The gossip state machine's outputs: events, and the UDP datagrams and TCP requests that its caller must send."""

import enum
from dataclasses import dataclass

from roost.cluster.values import value
from roost.gossip.protocol.config import Address
from roost.gossip.protocol.messages import MemberEntry


class MemberTransition(enum.Enum):
    """How the status of a gossip cluster member changed: it joined, was suspected, died, and so on."""

    JOINED = "joined"
    RESTARTED = "restarted"  # a new epoch
    RECOVERED = "recovered"  # a suspicion or a death was refuted
    SUSPECTED = "suspected"
    DIED = "died"
    LEFT = "left"


@dataclass(frozen=True, slots=True)
class MemberChanged:
    """Another member's status changed (alive, suspect, dead, left), or the member restarted."""

    transition: MemberTransition
    member: MemberEntry


@dataclass(frozen=True, slots=True)
class NameConflict:
    """Two live nodes use the same name. The node that had it first keeps it. Emitted once per competing node."""

    name: str
    holder: Address
    claimant: Address


@dataclass(frozen=True, slots=True)
class EpochRaised:
    """An event: this node increased its restart counter (epoch), so that peers treat it as a new process.

    Either peers knew a higher epoch for its name, or its 32-bit member ID collided with another's.
    """

    epoch: int


@dataclass(frozen=True, slots=True)
class ClusterJoined:
    """A seed responded, and this node joined the cluster."""

    seed: Address


@dataclass(frozen=True, slots=True)
class SeedsUnreachable:
    """No seed has responded for several seconds. The node keeps retrying."""

    seeds: tuple[Address, ...]


@value
class HotChanged:
    """An event: gossip delivered a new queue depth, busy slot count or GPU utilization for these workers."""

    names: tuple[str, ...]


@value
class ColdChanged:
    """An event: the slow-changing ("cold") key-value state of the member `name`, such as its loaded models, has changed."""

    name: str


@dataclass(frozen=True, slots=True)
class LeaveCompleted:
    """The leave message has been broadcast, and the process may exit."""


Event = MemberChanged | NameConflict | EpochRaised | ClusterJoined | SeedsUnreachable | HotChanged | ColdChanged | LeaveCompleted


@value
class Datagram[D]:
    """A UDP packet that the gossip state machine asks its caller to send immediately."""

    address: Address
    data: D


@value
class StreamRequest[D]:
    """A gossip request that the node asks its caller to send over a new TCP connection.

    Pass the response to `Node.receive_stream_reply`, or call `Node.stream_failed`. Resolve a DNS name in `address` anew each time.
    """

    request: int
    address: Address
    data: D
    timeout_s: float
