"""What generations left behind that were handed over, until whoever goes on with them has fetched it. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Generic, TypeVar

from roost.cluster.limits import MAX_STATE_BYTES
from roost.cluster.sizes import format_size

LEASE_S: Final = 10.0  # who goes on comes within a tenth of a second, or has to wait for a slot elsewhere; later it reads all again

StateT = TypeVar("StateT")


@dataclass(frozen=True, slots=True)
class StoredKvCache(Generic[StateT]):
    """`until`: when its lease ends, whether it is being fetched or not."""

    state: StateT
    size_bytes: int
    until: float


class KvStore(Generic[StateT]):
    """State: what is kept of each generation, and the bytes of states on their way in, which count, too.

    Invariants: all of it takes `limit_bytes` at most; nothing is found after its lease. Times are any monotonic clock's seconds.
    """

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._kept: dict[bytes, StoredKvCache[StateT]] = {}
        self.bytes = 0

    @property
    def room_bytes(self) -> int:
        """How large another state may be."""
        return min(MAX_STATE_BYTES, self._limit_bytes - self.bytes)

    def keep(self, generation_id: bytes, state: StateT, size_bytes: int, now: float) -> bool:
        """Takes the place of an older one of that generation. False if there is no room."""
        self.drop(generation_id)
        if not self.reserve(size_bytes):
            return False
        self._kept[generation_id] = StoredKvCache(state, size_bytes, now + LEASE_S)
        return True

    def find(self, generation_id: bytes, now: float) -> StoredKvCache[StateT] | None:
        """None if there is none, or no longer."""
        kept = self._kept.get(generation_id)
        return kept if kept is not None and now < kept.until else None

    def drop(self, generation_id: bytes) -> None:
        """It was fetched, or is not wanted."""
        kept = self._kept.pop(generation_id, None)
        if kept is not None:
            self.release(kept.size_bytes)

    def reserve(self, size_bytes: int) -> bool:
        """Room for a state that comes from elsewhere; False if there is none."""
        if size_bytes > self.room_bytes:
            return False
        self.bytes += size_bytes
        return True

    def release(self, size_bytes: int) -> None:
        """It has arrived where it belongs."""
        self.bytes -= size_bytes

    def forget(self, now: float) -> None:
        """Lets go of what nobody has fetched in time."""
        for generation_id in [each for each, kept in self._kept.items() if now >= kept.until]:
            self.drop(generation_id)

    def __len__(self) -> int:
        return len(self._kept)

    def __repr__(self) -> str:
        return f"<KeptStates {len(self._kept)} kept, {format_size(self.bytes)} of {format_size(self._limit_bytes)}>"
