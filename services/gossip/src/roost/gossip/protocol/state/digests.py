"""Build and compare digests: summaries of which version of each member's state a node holds. Versions are kept in wire format.

Members are sorted by ID. Nodes with the same members therefore have the same ID column and can compare versions as bytes, with no work for
members that match. Other digests are compared member by member, with the same result.
"""

import struct
from array import array
from collections.abc import Iterable, Sequence
from itertools import compress, repeat
from typing import Final

from roost.gossip.protocol.messages import Digest
from roost.gossip.protocol.state.versions import low

DIGEST_ENTRY_BYTES: Final = 8

MemberVersions = tuple[int, int, int]
"""(member ID, version of its utilization record, version of its key-value state). A missing version is 0."""
Difference = tuple[int, int, int]
"""A member whose state a peer has at another version: (member ID, local version, peer's version). Versions are cut to 16 bits."""


def digest_of(entries: Iterable[MemberVersions]) -> Digest:
    """Build the gossip message that tells a peer which version of each member's state this node has. The order is kept."""
    listed = list(entries)
    return Digest(
        struct.pack(f">{len(listed)}I", *[entry[0] for entry in listed]),
        struct.pack(f">{len(listed)}H", *[low(entry[1]) for entry in listed]),
        struct.pack(f">{len(listed)}H", *[low(entry[2]) for entry in listed]),
    )


def entries_in(digest: Digest) -> int:
    return len(digest.hot) // 2


class Versions:
    """The version of each member's state that this node has, kept in wire format for fast comparison with a peer's versions.

    Each member has a "hot" version for its worker's utilization, and a "cold" version for its key-value state. Build a new instance when
    membership changes.
    """

    def __init__(self, entries: Iterable[MemberVersions]) -> None:
        ordered = sorted(entries)
        whole = digest_of(ordered)
        self._member_ids = [entry[0] for entry in ordered]
        self._indexes = {member_id: index for index, member_id in enumerate(self._member_ids)}
        self._column = whole.member_ids
        self._hot = bytearray(whole.hot)
        self._cold = bytearray(whole.cold)

    def set_hot(self, member_id: int, version: int) -> None:
        self._set(self._hot, member_id, version)

    def set_cold(self, member_id: int, version: int) -> None:
        self._set(self._cold, member_id, version)

    def _set(self, column: bytearray, member_id: int, version: int) -> None:
        index = self._indexes.get(member_id)
        if index is not None:
            column[2 * index] = low(version) >> 8
            column[2 * index + 1] = version & 0xFF

    def digest(self) -> Digest:
        """Build the gossip message that tells a peer which version of each member's state this node has."""
        return Digest(self._column, bytes(self._hot), bytes(self._cold))

    def sample(self, first: int, count: int) -> Digest:
        """List this node's version of the state of up to `count` members, for when the full list does not fit in a gossip packet.

        The list starts at member index `first` and wraps around.
        """
        whole, first, count = self.digest(), first % len(self), min(count, len(self))
        return Digest(
            _wrapping_slice(whole.member_ids, 4 * first, 4 * count),
            *(_wrapping_slice(c, 2 * first, 2 * count) for c in (whole.hot, whole.cold)),
        )

    def differences(self, theirs: Digest) -> tuple[list[Difference], list[Difference]]:
        """Find the members whose state a peer holds at a different version than this node does.

        Return 2 lists in the peer's order: one for the workers' utilization records, and one for their key-value state.
        """
        member_ids: Sequence[int] = self._member_ids
        hot, cold = bytes(self._hot), bytes(self._cold)
        if theirs.member_ids != self._column:
            member_ids = struct.unpack(f">{entries_in(theirs)}I", theirs.member_ids)
            indexes = list(map(self._indexes.get, member_ids, repeat(len(self))))
            hot, cold = _gathered(hot, indexes), _gathered(cold, indexes)
        return _differences(member_ids, hot, theirs.hot), _differences(member_ids, cold, theirs.cold)

    def __len__(self) -> int:
        return len(self._member_ids)


def _wrapping_slice(column: bytes, start: int, size: int) -> bytes:
    return (column + column)[start : start + size]


def _gathered(column: bytes, indexes: list[int]) -> bytes:
    """Reorder this node's per-member state versions to match a peer's member order, given as `indexes`.

    `column` packs the versions as 16-bit numbers. The index just past its end stands for an unknown member, and gives version 0.
    """
    return array("H", map(array("H", column + b"\0\0").__getitem__, indexes)).tobytes()


def _differences(member_ids: Sequence[int], mine: bytes, theirs: bytes) -> list[Difference]:
    if mine == theirs:
        return []
    differs = array("H", (int.from_bytes(mine) ^ int.from_bytes(theirs)).to_bytes(len(mine)))
    return [(member_ids[index], _at(mine, index), _at(theirs, index)) for index in compress(range(len(member_ids)), differs)]


def _at(column: bytes, index: int) -> int:
    return column[2 * index] << 8 | column[2 * index + 1]
