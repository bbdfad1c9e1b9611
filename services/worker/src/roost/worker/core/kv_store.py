"""Hold the KV caches of migrating generations until their next worker fetches them."""

from dataclasses import dataclass
from typing import Final

from roost.cluster.limits import MAX_STATE_BYTES

KV_TTL_S: Final = 10.0  # the next worker normally fetches within 0.1 s; after the lease it repeats the prefill


@dataclass(frozen=True, slots=True)
class StoredKvCache[StateT]:
    """A KV cache that waits for another worker to fetch it. It expires at time `until`, even during a transfer."""

    state: StateT
    size_bytes: int
    until: float


class KvStore[StateT]:
    """Stores outgoing KV caches by generation id, and reserves memory for incoming ones.

    Together they never exceed `limit_bytes`. Expired entries are never returned. Times are monotonic seconds.
    """

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._entries: dict[bytes, StoredKvCache[StateT]] = {}
        self.bytes = 0

    @property
    def free_bytes(self) -> int:
        """The size of the largest KV cache that still fits."""
        return min(MAX_STATE_BYTES, self._limit_bytes - self.bytes)

    def put(self, generation_id: bytes, state: StateT, size_bytes: int, now: float) -> bool:
        """Store a generation's KV cache, replacing any older one. Return False if it does not fit."""
        self.drop(generation_id)
        if not self.reserve(size_bytes):
            return False
        self._entries[generation_id] = StoredKvCache(state, size_bytes, now + KV_TTL_S)
        return True

    def find(self, generation_id: bytes, now: float) -> StoredKvCache[StateT] | None:
        """Return the generation's KV cache, or None if it is missing or expired."""
        entry = self._entries.get(generation_id)
        return entry if entry is not None and now < entry.until else None

    def drop(self, generation_id: bytes) -> None:
        """Remove the generation's KV cache, if any, and free its bytes."""
        entry = self._entries.pop(generation_id, None)
        if entry is not None:
            self.release(entry.size_bytes)

    def reserve(self, size_bytes: int) -> bool:
        """Reserve memory for an incoming KV cache. Return False if it does not fit."""
        if size_bytes > self.free_bytes:
            return False
        self.bytes += size_bytes
        return True

    def release(self, size_bytes: int) -> None:
        """Release memory taken by `reserve`."""
        self.bytes -= size_bytes

    def expire(self, now: float) -> None:
        """Drop the KV caches that are past their expiry time."""
        for generation_id in [each for each, entry in self._entries.items() if now >= entry.until]:
            self.drop(generation_id)

    def __len__(self) -> int:
        return len(self._entries)
