"""A gossip member's slow-changing state, such as its loaded models, as versioned keys. Based on Scuttlebutt (van Renesse et al. 2008).

Only the member itself writes its keys, and each write gets the next version number. Peers fetch the changes since the version they have.

A deleted key stays as a tombstone for a while. `floor` is the version of the last purged tombstone. A peer whose copy is older may have
missed a deletion, so it gets the complete state instead, as in the chitchat library.
"""

import enum
from collections.abc import Callable, Container, Iterable, Mapping
from itertools import takewhile

from roost.gossip.protocol.messages import ColdDelta, ColdEntry, Frame
from roost.gossip.protocol.state.versions import successor

MAX_COLD_KEYS = 1_024  # per member; more models than fit in a worker's memory
MAX_COLD_KEY_BYTES = 520  # a prefix plus a model name of 128 4-byte characters
MAX_COLD_VALUE_BYTES = 512  # one entry always fits in a datagram, so deltas always make progress
MAX_COLD_BYTES = 64 * 1_024  # per member


class StateTooLarge(ValueError):
    """A write to a node's slow-changing ("cold") gossiped keys would exceed a limit on their size or number; nothing was written."""


class DeltaResult(enum.Enum):
    """The outcome of applying a batch of key changes from a peer to the local copy of a member's state."""

    APPLIED = "news"  # the values are part of metric labels
    STALE = "stale"
    GAP = "gap"
    OVERSIZED = "oversized"


def entry_bytes(entry: ColdEntry) -> int:
    return len(entry.key.encode()) + len(entry.value or b"")


class ColdState:
    """One gossip member's slow-changing state (such as its loaded models) as versioned keys. That member writes it; peers hold copies."""

    def __init__(self, member_id: int) -> None:
        self.member_id = member_id
        self.version = 0
        self.floor = 0
        self._entries: dict[str, ColdEntry] = {}  # ordered by version; no tombstone is at or below `floor`
        self._bytes = 0

    # --- reading ---

    def __getitem__(self, key: str) -> bytes | None:
        entry = self._entries.get(key)
        return None if entry is None else entry.value

    def items(self) -> dict[str, bytes]:
        """Return the keys and values, without tombstones."""
        return {entry.key: entry.value for entry in self._entries.values() if entry.value is not None}

    def entries(self) -> tuple[ColdEntry, ...]:
        return tuple(self._entries.values())

    @property
    def size_bytes(self) -> int:
        return self._bytes

    # --- writes by the member itself ---

    def write(self, changes: Mapping[str, bytes | None]) -> tuple[ColdEntry, ...]:
        """Set keys (None deletes) and return the changed entries. Raises StateTooLarge without changing anything."""
        wanted = {k: v for k, v in changes.items() if self[k] != v}
        self._check(wanted)
        written = []
        for key, value in wanted.items():
            self.version = successor(self.version)
            entry = ColdEntry(key, self.version, value)
            self._put(entry)
            written.append(entry)
        return tuple(written)

    def collect(self, tombstones: Mapping[str, int]) -> bool:
        """Purge the markers of deleted keys, and return whether any were purged. `tombstones` maps each key to its deletion's version."""
        due = [e for e in self._entries.values() if e.value is None and tombstones.get(e.key) == e.version]
        if not due:
            return False
        self.floor = max(entry.version for entry in due)
        self.version = successor(self.version)
        self._sweep()
        return True

    def _check(self, changes: Mapping[str, bytes | None]) -> None:
        for key, value in changes.items():
            if not key or len(key.encode()) > MAX_COLD_KEY_BYTES:
                raise StateTooLarge(f"a key must have 1-{MAX_COLD_KEY_BYTES} bytes (got {key[:40]!r})")
            if value is not None and len(value) > MAX_COLD_VALUE_BYTES:
                raise StateTooLarge(f"the value of {key[:40]!r} has {len(value)} bytes; at most {MAX_COLD_VALUE_BYTES} are allowed")
        if not self._fits_limits([ColdEntry(key, 0, value) for key, value in changes.items()]):
            raise StateTooLarge(f"more than {MAX_COLD_KEYS} keys or {MAX_COLD_BYTES} bytes, deleted keys included")

    # --- exchange ---

    def delta_after(self, held: int, max_bytes: int, size_of: Callable[[ColdDelta], int]) -> ColdDelta | None:
        """Return the key changes that a peer at version `held` lacks, up to `max_bytes`, or None if there are none or none fit.

        If the peer missed deletions whose tombstones are already purged, return all keys instead, or None if they do not fit.
        """
        if held >= self.version:
            return None
        if held < self.floor:
            complete = ColdDelta(self.member_id, 0, self.version, self.floor, True, self.entries())
            return complete if size_of(complete) <= max_bytes else None
        missing = list(takewhile(lambda entry: entry.version > held, reversed(self._entries.values())))[::-1]
        free_bytes = max_bytes - size_of(ColdDelta(self.member_id, held, 0, 0, False, ()))
        fitting = _prefix_that_fits(missing, free_bytes)
        if len(fitting) == len(missing):
            return ColdDelta(self.member_id, held, self.version, self.floor, held == 0, tuple(fitting)) if free_bytes >= 0 else None
        return ColdDelta(self.member_id, held, fitting[-1].version, self.floor, False, tuple(fitting)) if fitting else None

    def apply(self, delta: ColdDelta) -> DeltaResult:
        """Update this copy of a member's state with key changes from a peer, skipping those that it already has."""
        if delta.version <= self.version:
            return DeltaResult.STALE
        if delta.is_complete and self.version < max(delta.floor, 1):
            return self._replace(delta)
        if delta.after > self.version or self.version < delta.floor:
            return DeltaResult.GAP
        new_entries = [entry for entry in delta.entries if entry.version > self.version]
        if not self._fits_limits(new_entries):
            return DeltaResult.OVERSIZED
        for entry in new_entries:
            self._put(entry)
        self.version = delta.version
        if delta.floor > self.floor:
            self.floor = delta.floor
            self._sweep()
        return DeltaResult.APPLIED

    def _replace(self, delta: ColdDelta) -> DeltaResult:
        if len(delta.entries) > MAX_COLD_KEYS or sum(map(entry_bytes, delta.entries)) > MAX_COLD_BYTES:
            return DeltaResult.OVERSIZED
        self._entries = {entry.key: entry for entry in delta.entries}
        self._bytes = sum(map(entry_bytes, self._entries.values()))
        self.version = delta.version
        self.floor = delta.floor
        return DeltaResult.APPLIED

    def _fits_limits(self, new_entries: list[ColdEntry]) -> bool:
        keys = len(self._entries) + len({entry.key for entry in new_entries if entry.key not in self._entries})
        replaced = sum(entry_bytes(self._entries[e.key]) for e in new_entries if e.key in self._entries)
        return keys <= MAX_COLD_KEYS and self._bytes - replaced + sum(map(entry_bytes, new_entries)) <= MAX_COLD_BYTES

    def _put(self, entry: ColdEntry) -> None:
        old = self._entries.pop(entry.key, None)
        self._bytes += entry_bytes(entry) - (entry_bytes(old) if old is not None else 0)
        self._entries[entry.key] = entry

    def _sweep(self) -> None:
        for entry in [e for e in self._entries.values() if e.value is None and e.version <= self.floor]:
            del self._entries[entry.key]
            self._bytes -= entry_bytes(entry)


def _prefix_that_fits(entries: list[ColdEntry], max_bytes: int) -> list[ColdEntry]:
    fitting: list[ColdEntry] = []
    for entry in entries:
        max_bytes -= ENTRY_OVERHEAD_BYTES + entry_bytes(entry)
        if max_bytes < 0:
            break
        fitting.append(entry)
    return fitting


ENTRY_OVERHEAD_BYTES = 8  # key length (2), version (4), value length or tombstone (2)


ColdStates = Mapping[int, ColdState]
"""Each gossip member's key-value state, by member ID."""


def versions_of(states: ColdStates) -> tuple[tuple[int, int], ...]:
    """Return (member ID, version of its gossiped keys) for each member that has written any, so that a peer can see what is outdated."""
    return tuple((member_id, state.version) for member_id, state in states.items() if state.version)


def lacking(states: ColdStates, theirs: Mapping[int, int], known: Container[int]) -> tuple[tuple[int, int], ...]:
    """Find the `known` members for which a peer has newer key-value state, so that this node can request it.

    `theirs` holds the peer's versions by member ID. Return (member ID, local version) pairs.
    """
    held = {member_id: states[member_id].version if member_id in states else 0 for member_id in theirs if member_id in known}
    return tuple((member_id, version) for member_id, version in held.items() if theirs[member_id] > version)


def deltas_after(
    states: ColdStates, held: Iterable[tuple[int, int]], max_bytes: int, frame_size: Callable[[Frame], int]
) -> tuple[tuple[ColdDelta, ...], bool]:
    """Collect the key-value changes that a peer lacks, up to `max_bytes`. `held` lists the peer's version for each member.

    Also return whether some member's changes exceed `max_bytes` on their own, and so need a sync over TCP.
    """
    deltas: list[ColdDelta] = []
    is_stream_needed = False
    left = max_bytes
    for member_id, version in held:
        state = states.get(member_id)
        delta = None if state is None else state.delta_after(version, left, frame_size)
        if delta is not None:
            deltas.append(delta)
            left -= frame_size(delta)
        elif state is not None and left == max_bytes and version < state.version:
            is_stream_needed = True
    return tuple(deltas), is_stream_needed
