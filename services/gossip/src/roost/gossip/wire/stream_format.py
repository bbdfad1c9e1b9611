"""Encode and decode the bodies of the gossip messages that are sent over TCP.

body = message kind (1 byte) | request number (4 bytes) | fields, where a list is an item count (4 bytes) followed by the items

The kinds are 1 (ping), 2 (ack), 3 and 4 (full state request and response), and 5 (requested records).
"""

import struct

from roost.gossip.protocol.messages import (
    ColdDelta,
    ColdPush,
    HotRecord,
    MemberEntry,
    PushPull,
    PushPullReply,
    Status,
    StreamAck,
    StreamBody,
    StreamPing,
)
from roost.gossip.protocol.state.anti_entropy import HOT_RECORD_BYTES
from roost.gossip.protocol.wire import Rejected
from roost.gossip.wire.frame_format import (
    address_bytes,
    delta_bytes,
    epoch_and_incarnation_bytes,
    name_bytes,
    pair_bytes,
    read_delta,
    read_pairs,
    read_records,
    record_bytes,
)
from roost.gossip.wire.reader import ByteReader

_MEMBER_BYTES = 22  # minimum encoded size
_DELTA_BYTES = 19  # minimum encoded size


def _member(member: MemberEntry) -> bytes:
    return (
        name_bytes(member.name)
        + address_bytes(member.address)
        + epoch_and_incarnation_bytes(member.epoch, member.incarnation)
        + bytes((member.status,))
    )


def _list(items: list[bytes]) -> bytes:
    return struct.pack(">I", len(items)) + b"".join(items)


def _hot_list(records: tuple[HotRecord, ...]) -> bytes:
    return struct.pack(">I", len(records)) + record_bytes(records)


def _pair_list(pairs: tuple[tuple[int, int], ...]) -> bytes:
    return struct.pack(">I", len(pairs)) + pair_bytes(pairs)


def encode_body(body: StreamBody) -> bytes:
    head = struct.pack(">I", body.request)
    match body:
        case StreamPing():
            return b"\x01" + head + name_bytes(body.target)
        case StreamAck():
            return b"\x02" + head
        case PushPull():
            return b"\x03" + head + _list([_member(member) for member in body.members]) + _hot_list(body.hot) + _pair_list(body.cold)
        case PushPullReply():
            members = _list([_member(member) for member in body.members])
            deltas = _list([delta_bytes(delta) for delta in body.deltas])
            return b"\x04" + head + members + _hot_list(body.hot) + deltas + _pair_list(body.wanted)
        case ColdPush():
            return b"\x05" + head + _list([delta_bytes(delta) for delta in body.deltas])


def _read_member(reader: ByteReader) -> MemberEntry:
    name, address, epoch, incarnation = reader.name(), reader.address(), reader.epoch(), reader.number(4)
    status = reader.number(1)
    if status > max(Status):
        raise Rejected("malformed")
    return MemberEntry(name, address, epoch, incarnation, Status(status))


def _read_members(reader: ByteReader) -> tuple[MemberEntry, ...]:
    return tuple([_read_member(reader) for _ in range(reader.count(4, _MEMBER_BYTES))])


def _read_deltas(reader: ByteReader) -> tuple[ColdDelta, ...]:
    return tuple([read_delta(reader) for _ in range(reader.count(4, _DELTA_BYTES))])


def _read_hot_list(reader: ByteReader) -> tuple[HotRecord, ...]:
    return read_records(reader, reader.count(4, HOT_RECORD_BYTES))


def _read_pair_list(reader: ByteReader) -> tuple[tuple[int, int], ...]:
    return read_pairs(reader, reader.count(4, 8))


def read_body(reader: ByteReader) -> StreamBody:
    kind, request = reader.number(1), reader.number(4)
    match kind:
        case 1:
            return StreamPing(request, reader.name())
        case 2:
            return StreamAck(request)
        case 3:
            return PushPull(request, _read_members(reader), _read_hot_list(reader), _read_pair_list(reader))
        case 4:
            members, hot = _read_members(reader), _read_hot_list(reader)
            return PushPullReply(request, members, hot, _read_deltas(reader), _read_pair_list(reader))
        case 5:
            return ColdPush(request, _read_deltas(reader))
        case _:
            raise Rejected("malformed")
