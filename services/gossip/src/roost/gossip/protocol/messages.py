"""The gossip protocol's messages as immutable values. `roost.gossip.wire` encodes them.

A datagram carries a `Packet` of frames. A TCP stream carries one `StreamMessage` in each direction.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import NamedTuple

from roost.cluster.values import value
from roost.gossip.protocol.config import Address


class Status(enum.IntEnum):
    """A member's status. LEFT is final within an epoch; otherwise the larger value wins within one incarnation."""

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
    """A request to ping `target` for the sender. The helper responds with an Ack, or with a Nack at 80% of the probe timeout."""

    sequence: int
    target: str
    address: Address


@value
class Ack:
    """The response to a successful direct or indirect ping."""

    sequence: int


@dataclass(frozen=True, slots=True)
class Nack:
    """A helper's response that the target of an indirect ping has not responded yet."""

    sequence: int


@dataclass(frozen=True, slots=True)
class Alive:
    """A claim that `name` is alive at `address` in `epoch`. It originates from that member."""

    name: str
    address: Address
    epoch: int
    incarnation: int


@dataclass(frozen=True, slots=True)
class Suspect:
    """A claim that `name` failed a probe by `accuser`."""

    name: str
    epoch: int
    incarnation: int
    accuser: str


@dataclass(frozen=True, slots=True)
class Dead:
    """A claim that the suspicion of `name` timed out at `accuser`."""

    name: str
    epoch: int
    incarnation: int
    accuser: str


@dataclass(frozen=True, slots=True)
class Left:
    """A claim that `name` left the cluster gracefully. Final for this epoch."""

    name: str
    epoch: int
    incarnation: int


Claim = Alive | Suspect | Dead | Left

# --- state ----------------------------------------------------------------------------------------


class HotRecord(NamedTuple):
    """A worker's quantised load, 13 bytes on the wire. A NamedTuple for speed, because thousands are built per second.

    `owner` is a hash of the member's name and epoch. `version` is the time of writing, in ticks of the owner's clock since its epoch began.
    `gpu` is the utilisation in percent, plus 128 if the worker is draining.
    """

    owner: int
    version: int
    queue_depth: int
    busy_slots: int
    gpu: int


@value
class HotRecords:
    """Load records of many owners, in columns on the wire."""

    records: tuple[HotRecord, ...]


@value
class Digest:
    """The versions that the sender holds: the low 16 bits of each owner's hot and cold version (serial numbers, RFC 1982).

    The fields are big-endian wire columns, with 4 bytes per owner and 2 per version. See `state.digests`.
    """

    owners: bytes
    hot: bytes
    cold: bytes


@value
class Want:
    """A response to a digest that requests newer data: the owners whose load records are missing, and the exact cold versions held."""

    hot: tuple[int, ...]
    cold: tuple[tuple[int, int], ...]  # (owner, version held)


@value
class ColdEntry:
    """One key at one version; value None is a tombstone."""

    key: str
    version: int
    value: bytes | None


@value
class ColdDelta:
    """The changes to one owner's keys after version `after` and up to `version`, oldest first.

    Tombstones up to `floor` have been collected, so a receiver below it needs the complete state, which `is_complete` marks.
    """

    owner: int
    after: int
    version: int
    floor: int
    is_complete: bool
    entries: tuple[ColdEntry, ...]


Frame = Ping | IndirectPing | Ack | Nack | Alive | Suspect | Dead | Left | HotRecords | Digest | Want | ColdDelta


@value
class Packet:
    """One datagram."""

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
    """The response to a StreamPing or a ColdPush."""

    request: int


@dataclass(frozen=True, slots=True)
class MemberEntry:
    """One row of a member table."""

    name: str
    address: Address
    epoch: int
    incarnation: int
    status: Status


@dataclass(frozen=True, slots=True)
class PushPull:
    """A full state sync request: the sender's members, load records and exact cold versions."""

    request: int
    members: tuple[MemberEntry, ...]
    hot: tuple[HotRecord, ...]
    cold: tuple[tuple[int, int], ...]


@dataclass(frozen=True, slots=True)
class PushPullReply:
    """The response to a PushPull: members, load records, the cold deltas that the requester lacks, and the cold versions to update."""

    request: int
    members: tuple[MemberEntry, ...]
    hot: tuple[HotRecord, ...]
    deltas: tuple[ColdDelta, ...]
    wanted: tuple[tuple[int, int], ...]


@dataclass(frozen=True, slots=True)
class ColdPush:
    """The third message of a push/pull: the cold deltas that the responder requested."""

    request: int
    deltas: tuple[ColdDelta, ...]


StreamBody = StreamPing | StreamAck | PushPull | PushPullReply | ColdPush


@dataclass(frozen=True, slots=True)
class StreamMessage:
    """One message of a stream."""

    sender: str
    epoch: int
    body: StreamBody
