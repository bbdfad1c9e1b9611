"""The gossip protocol's messages as immutable values. `roost.gossip.wire` encodes them.

A datagram carries a `Packet` of frames. A TCP stream carries one `StreamMessage` in each direction.
"""

import enum
from dataclasses import dataclass
from typing import NamedTuple

from roost.cluster.values import value
from roost.gossip.protocol.config import Address


class Status(enum.IntEnum):
    """A gossip member's status.

    Of two updates with the same SWIM incarnation number, the higher status wins. LEFT is final until the member restarts.
    """

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


# --- membership -----------------------------------------------------------------------------------


@value
class Ping:
    """A direct probe. Only the node named `target` responds."""

    sequence: int
    target: str


@dataclass(frozen=True, slots=True)
class IndirectPing:
    """A request that the receiver ping `target` for the sender. The receiver replies with Ack, or Nack at 80% of the probe timeout."""

    sequence: int
    target: str
    address: Address


@value
class Ack:
    """The response to a successful direct or indirect ping."""

    sequence: int


@dataclass(frozen=True, slots=True)
class Nack:
    """The reply to an IndirectPing when the member that was pinged on the requester's behalf has not responded yet."""

    sequence: int


@dataclass(frozen=True, slots=True)
class Alive:
    """A member's own announcement that it is alive at `address`. `epoch` increases each time the member restarts."""

    name: str
    address: Address
    epoch: int
    incarnation: int


@dataclass(frozen=True, slots=True)
class Suspect:
    """A gossiped message that the member `name` did not respond to a probe by the member `accuser`."""

    name: str
    epoch: int
    incarnation: int
    accuser: str


@dataclass(frozen=True, slots=True)
class Dead:
    """A gossiped message that the member `accuser` declared the member `name` dead, after suspecting it for the full timeout."""

    name: str
    epoch: int
    incarnation: int
    accuser: str


@dataclass(frozen=True, slots=True)
class Left:
    """A gossiped message that the member `name` left the cluster gracefully. It holds until that member restarts."""

    name: str
    epoch: int
    incarnation: int


StatusUpdate = Alive | Suspect | Dead | Left

# --- state ----------------------------------------------------------------------------------------


class HotRecord(NamedTuple):
    """How busy a worker is, as a 13-byte gossip record. It is a NamedTuple for speed, because thousands are built per second."""

    member_id: int
    version: int  # the time of writing, in clock ticks since the member started
    queue_depth: int
    busy_slots: int
    gpu: int  # utilization in percent, plus 128 if the worker is draining


@value
class HotRecords:
    """A gossip message that says how busy many workers are. On the wire, the values are grouped by field instead of by worker."""

    records: tuple[HotRecord, ...]


@value
class Digest:
    """A gossip message that lists which version of each member's state the sender has, so that the receiver can send what is newer."""

    member_ids: bytes  # a packed big-endian array, 4 bytes per member
    hot: bytes  # the version of each member's `HotRecord`: its low 2 bytes
    cold: bytes  # the version of each member's key-value state: its low 2 bytes


@value
class Want:
    """A gossip message that asks a peer for its newer state of some members."""

    hot: tuple[int, ...]  # the IDs of the members whose `HotRecord` is requested
    cold: tuple[tuple[int, int], ...]  # (member ID, the version of its key-value state that the sender has)


@value
class ColdEntry:
    """One key of a member's slow-changing gossiped state, at one version. A value of None marks a deleted key (a tombstone)."""

    key: str
    version: int
    value: bytes | None


@value
class ColdDelta:
    """A gossip message with the changes to one member's key-value state, from version `after` (exclusive) to `version`."""

    member_id: int
    after: int
    version: int
    floor: int  # tombstones up to this version were purged, so a receiver that is further behind needs all keys
    is_complete: bool  # `entries` has all of the member's keys
    entries: tuple[ColdEntry, ...]  # oldest first


Frame = Ping | IndirectPing | Ack | Nack | Alive | Suspect | Dead | Left | HotRecords | Digest | Want | ColdDelta


@value
class Packet:
    """The decoded content of one gossip datagram: its sender and its messages (frames)."""

    sender: str
    epoch: int
    frames: tuple[Frame, ...]


# --- streams --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class StreamPing:
    """A probe over TCP, for networks that drop UDP."""

    request: int
    target: str


@dataclass(frozen=True, slots=True)
class StreamAck:
    """The acknowledgement of a TCP ping (StreamPing), or of state that was pushed over TCP (ColdPush)."""

    request: int


@dataclass(frozen=True, slots=True)
class MemberEntry:
    """What a gossip node knows about one cluster member, as sent in a full state sync and given in events."""

    name: str
    address: Address
    epoch: int
    incarnation: int
    status: Status


@dataclass(frozen=True, slots=True)
class PushPull:
    """The first message of a full state sync between 2 gossip members over TCP. It describes what the sender already knows."""

    request: int
    members: tuple[MemberEntry, ...]
    hot: tuple[HotRecord, ...]
    cold: tuple[tuple[int, int], ...]


@dataclass(frozen=True, slots=True)
class PushPullReply:
    """The second message of a full state sync over TCP: the responder's state, and a request for the data that it lacks (`wanted`)."""

    request: int
    members: tuple[MemberEntry, ...]
    hot: tuple[HotRecord, ...]
    deltas: tuple[ColdDelta, ...]
    wanted: tuple[tuple[int, int], ...]


@dataclass(frozen=True, slots=True)
class ColdPush:
    """The third and last message of a full state sync over TCP: the key changes that the responder requested."""

    request: int
    deltas: tuple[ColdDelta, ...]


StreamBody = StreamPing | StreamAck | PushPull | PushPullReply | ColdPush


@dataclass(frozen=True, slots=True)
class StreamMessage:
    """One gossip message on a TCP connection, which carries one request and one response."""

    sender: str
    epoch: int
    body: StreamBody
