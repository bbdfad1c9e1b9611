"""Encode and decode frames (the messages in a gossip datagram), and compute their sizes without encoding them.

    frame   = kind (1 byte) | length (2 bytes) | body
    address = 4 | IPv4 4 | port 2,   or   6 | IPv6 16 | port 2

In the bodies, the number after a field is its size in bytes:

    1, 2  ping, indirect ping  sequence 4, target (indirect: also its address)
    3, 4  ack, nack            sequence 4
    5     alive                name, address, epoch 8, incarnation 4
    6, 7  suspect, dead        name, epoch 8, incarnation 4, accuser
    8     left                 name, epoch 8, incarnation 4
    9     loads                count 2; columns: owner 4, version 4, queue 2, busy 2, utilisation percent and drain flag 1
    10    digest               count 2; columns: owner 4, load version 2, records version 2 (low bits)
    11    want                 counts 2 + 2; owners 4; (owner 4, version held 4)
    12    records              owner, after, version, floor 4 each; complete 1; count 2;
                               (key length 2, key, version 4, value length 2 or 0xffff if deleted, value)

An `owner` is the CRC-32 of a member's name and epoch. A digest may list owners in any order, but ascending is fastest. A load's `version`
is a timestamp, in 20 ms ticks of the sender's clock. The values of `records` are the *Record messages of gossip.proto.

Frames of an unknown kind are skipped, so that versions can be mixed. Integers are big-endian, and records are stored in columns. Decoding a
malformed frame raises Rejected and nothing else.
"""

import ipaddress
import itertools
import struct
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache

from roost.gossip.protocol.config import Address
from roost.gossip.protocol.messages import (
    Ack,
    Alive,
    ColdDelta,
    ColdEntry,
    Dead,
    Digest,
    Frame,
    HotRecord,
    HotRecords,
    IndirectPing,
    Left,
    Nack,
    Ping,
    Suspect,
    Want,
)
from roost.gossip.protocol.state.anti_entropy import HOT_RECORD_BYTES
from roost.gossip.protocol.state.cold_state import ENTRY_OVERHEAD_BYTES, MAX_COLD_KEY_BYTES, MAX_COLD_VALUE_BYTES, entry_bytes
from roost.gossip.protocol.state.digests import DIGEST_ENTRY_BYTES, entries_in
from roost.gossip.protocol.wire import Rejected
from roost.gossip.wire.reader import ByteReader

_FRAME_HEAD = struct.Struct(">BH")
_ONE_RECORD = struct.Struct(">IIHHB")
_WANTED = struct.Struct(">HH")
_TOMBSTONE = 0xFFFF  # sent as the value length of a deleted key
_new_tuple = tuple.__new__  # 3 times faster than the NamedTuple constructor


@lru_cache(maxsize=1_024)
def columns(kinds: str, n: int) -> struct.Struct:
    """Return a cached `struct.Struct` for `n` records that are stored column by column. For example, ("IH", 3) gives ">3I3H"."""
    return struct.Struct(">" + "".join([f"{n}{kind}" for kind in kinds]))


def name_size(name: str) -> int:
    return 1 + len(name)  # names are ASCII


def _address_size(address: Address) -> int:
    return 19 if ":" in address[0] else 7


def _delta_size(delta: ColdDelta) -> int:
    return 19 + sum(ENTRY_OVERHEAD_BYTES + entry_bytes(entry) for entry in delta.entries)


_BODY_SIZE: Mapping[type[Frame], Callable[..., int]] = {
    Ping: lambda f: 4 + name_size(f.target),
    IndirectPing: lambda f: 4 + name_size(f.target) + _address_size(f.address),
    Ack: lambda _: 4,
    Nack: lambda _: 4,
    Alive: lambda f: 12 + name_size(f.name) + _address_size(f.address),
    Suspect: lambda f: 12 + name_size(f.name) + name_size(f.accuser),
    Dead: lambda f: 12 + name_size(f.name) + name_size(f.accuser),
    Left: lambda f: 12 + name_size(f.name),
    HotRecords: lambda f: 2 + HOT_RECORD_BYTES * len(f.records),
    Digest: lambda f: 2 + DIGEST_ENTRY_BYTES * entries_in(f),
    Want: lambda f: 4 + 4 * len(f.hot) + 8 * len(f.cold),
    ColdDelta: _delta_size,
}


def frame_size(frame: Frame) -> int:
    """Return the encoded size of `frame` in bytes, including its header."""
    return _FRAME_HEAD.size + _BODY_SIZE[type(frame)](frame)


def name_bytes(name: str) -> bytes:
    encoded = name.encode()
    return bytes((len(encoded),)) + encoded


def address_bytes(address: Address) -> bytes:
    packed = ipaddress.ip_address(address[0]).packed
    return (b"\x04" if len(packed) == 4 else b"\x06") + packed + address[1].to_bytes(2, "big")


def epoch_and_incarnation_bytes(epoch: int, incarnation: int) -> bytes:
    return struct.pack(">QI", epoch, incarnation)


def record_bytes(records: tuple[HotRecord, ...]) -> bytes:
    n = len(records)
    if n < 2:  # half of all packets carry only the sender's own record
        return _ONE_RECORD.pack(*records[0]) if n else b""
    member_ids, versions, queues, slots, gpus = zip(*records, strict=True)
    return columns("IIHHB", n).pack(*member_ids, *versions, *queues, *slots, *gpus)


def _hot_records(frame: HotRecords) -> bytes:
    return struct.pack(">H", len(frame.records)) + record_bytes(frame.records)


def _digest(frame: Digest) -> bytes:
    return entries_in(frame).to_bytes(2) + frame.member_ids + frame.hot + frame.cold


def pair_bytes(pairs: Iterable[tuple[int, int]]) -> bytes:
    return b"".join(struct.pack(">II", member_id, version) for member_id, version in pairs)


def _want(frame: Want) -> bytes:
    n = len(frame.hot)
    return _WANTED.pack(n, len(frame.cold)) + columns("I", n).pack(*frame.hot) + (pair_bytes(frame.cold) if frame.cold else b"")


def _entry(entry: ColdEntry) -> bytes:
    key = entry.key.encode()
    length = _TOMBSTONE if entry.value is None else len(entry.value)
    return struct.pack(">H", len(key)) + key + struct.pack(">IH", entry.version, length) + (entry.value or b"")


def delta_bytes(delta: ColdDelta) -> bytes:
    head = struct.pack(">IIIIBH", delta.member_id, delta.after, delta.version, delta.floor, delta.is_complete, len(delta.entries))
    return head + b"".join(map(_entry, delta.entries))


def _accusation(frame: Suspect | Dead) -> bytes:
    return name_bytes(frame.name) + epoch_and_incarnation_bytes(frame.epoch, frame.incarnation) + name_bytes(frame.accuser)


def _sequence(frame: Ack | Nack) -> bytes:
    return struct.pack(">I", frame.sequence)


_FRAME_WRITERS: Mapping[type[Frame], tuple[int, Callable[..., bytes]]] = {
    Ping: (1, lambda f: struct.pack(">I", f.sequence) + name_bytes(f.target)),
    IndirectPing: (2, lambda f: struct.pack(">I", f.sequence) + name_bytes(f.target) + address_bytes(f.address)),
    Ack: (3, _sequence),
    Nack: (4, _sequence),
    Alive: (5, lambda f: name_bytes(f.name) + address_bytes(f.address) + epoch_and_incarnation_bytes(f.epoch, f.incarnation)),
    Suspect: (6, _accusation),
    Dead: (7, _accusation),
    Left: (8, lambda f: name_bytes(f.name) + epoch_and_incarnation_bytes(f.epoch, f.incarnation)),
    HotRecords: (9, _hot_records),
    Digest: (10, _digest),
    Want: (11, _want),
    ColdDelta: (12, delta_bytes),
}


def encode_frame(frame: Frame) -> bytes:
    kind, write = _FRAME_WRITERS[type(frame)]
    body = write(frame)
    return _FRAME_HEAD.pack(kind, len(body)) + body


def read_records(reader: ByteReader, n: int) -> tuple[HotRecord, ...]:
    if n == 1:
        return (_new_tuple(HotRecord, reader.packed(_ONE_RECORD)),)
    flat = reader.packed(columns("IIHHB", n))
    rows = zip(flat[:n], flat[n : 2 * n], flat[2 * n : 3 * n], flat[3 * n : 4 * n], flat[4 * n :], strict=True)
    return tuple(map(_new_tuple, itertools.repeat(HotRecord), rows))


def _read_digest(reader: ByteReader) -> Digest:
    n = reader.count(2, DIGEST_ENTRY_BYTES)
    return Digest(reader.take(4 * n), reader.take(2 * n), reader.take(2 * n))


def read_pairs(reader: ByteReader, n: int) -> tuple[tuple[int, int], ...]:
    flat = reader.packed(columns("I", 2 * n))
    return tuple(zip(flat[::2], flat[1::2], strict=True))


def _read_want(reader: ByteReader) -> Want:
    hot, cold = reader.packed(_WANTED)
    if 4 * hot + 8 * cold > reader.remaining:
        raise Rejected("malformed")
    return Want(reader.packed(columns("I", hot)), read_pairs(reader, cold) if cold else ())


def _read_entry(reader: ByteReader) -> ColdEntry:
    try:
        key = reader.take(reader.number(2)).decode()
    except UnicodeDecodeError:
        raise Rejected("malformed") from None
    version, length = reader.unpack(">IH")
    value = None if length == _TOMBSTONE else reader.take(length)
    if not key or len(key.encode()) > MAX_COLD_KEY_BYTES or len(value or b"") > MAX_COLD_VALUE_BYTES:
        raise Rejected("malformed")
    return ColdEntry(key, version, value)


def read_delta(reader: ByteReader) -> ColdDelta:
    member_id, after, version, floor = reader.unpack(">IIII")
    is_complete = reader.flag()
    entries = tuple([_read_entry(reader) for _ in range(reader.count(2, ENTRY_OVERHEAD_BYTES))])
    versions = [after, *(entry.version for entry in entries)]
    is_ordered = all(a < b for a, b in itertools.pairwise(versions))
    has_each_key_once = len({entry.key for entry in entries}) == len(entries)
    if not is_ordered or not has_each_key_once or versions[-1] > version or (is_complete and (after or floor > version)):
        raise Rejected("malformed")
    return ColdDelta(member_id, after, version, floor, is_complete, entries)


_FRAME_READERS: Mapping[int, Callable[[ByteReader], Frame]] = {
    1: lambda reader: Ping(reader.number(4), reader.name()),
    2: lambda reader: IndirectPing(reader.number(4), reader.name(), reader.address()),
    3: lambda reader: Ack(reader.number(4)),
    4: lambda reader: Nack(reader.number(4)),
    5: lambda reader: Alive(reader.name(), reader.address(), reader.epoch(), reader.number(4)),
    6: lambda reader: Suspect(reader.name(), reader.epoch(), reader.number(4), reader.name()),
    7: lambda reader: Dead(reader.name(), reader.epoch(), reader.number(4), reader.name()),
    8: lambda reader: Left(reader.name(), reader.epoch(), reader.number(4)),
    9: lambda reader: HotRecords(read_records(reader, reader.count(2, HOT_RECORD_BYTES))),
    10: _read_digest,
    11: _read_want,
    12: read_delta,
}


def read_frames(reader: ByteReader) -> tuple[Frame, ...]:
    frames: list[Frame] = []
    while reader.remaining:
        kind, length = reader.packed(_FRAME_HEAD)
        body = reader.within(length)
        read = _FRAME_READERS.get(kind)
        if read is None:
            continue  # a frame kind from a newer version
        frames.append(read(body))
        body.end()
    return tuple(frames)
