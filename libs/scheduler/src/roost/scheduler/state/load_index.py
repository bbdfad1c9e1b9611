"""An index that finds the least busy worker without scanning all workers.

A worker that becomes less busy is re-sorted at once. One that becomes busier is re-sorted only when a lookup finds it at the front, so
assigning a request needs no update. A lookup takes amortized O(log n), however many models a worker holds. A worker's state report takes
O(1) per index that contains the worker.
"""

from collections.abc import Callable, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from heapq import heapify, heappop, heappush, heapreplace, nsmallest

from roost.cluster.rng import Rng
from roost.scheduler.state.candidate import Candidate

_SLACK = 64  # empty buckets tolerated before a rebuild


@dataclass(eq=False, slots=True)
class _IndexEntry:
    """A worker's place in the index: its stored sort key, the list (bucket) of workers with that key, and its position in that list."""

    candidate: Candidate
    key: float
    bucket: list[_IndexEntry]
    at: int


class LoadIndex:
    """A min-heap that finds the least busy worker, as scored by the function `key_of`. Workers with equal scores share a bucket.

    Invariants: each worker is in exactly one bucket, and each bucket is in the heap once. A worker's stored score may be stale, but never
    exceeds its current score. Counting empty ones, there are at most `2 * workers + _SLACK` buckets.
    """

    __slots__ = ("_buckets", "_entries", "_heap", "_key_of")

    def __init__(self, key_of: Callable[[Candidate], float]) -> None:
        self._key_of = key_of
        self._buckets: dict[float, list[_IndexEntry]] = {}
        self._heap: list[float] = []
        self._entries: dict[Candidate, _IndexEntry] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def add(self, candidate: Candidate) -> None:
        entry = _IndexEntry(candidate, 0.0, [], 0)
        self._insert(entry, self._key_of(candidate))
        self._entries[candidate] = entry

    def remove(self, candidate: Candidate) -> None:
        _unlink(self._entries.pop(candidate))

    def decrease_key(self, candidate: Candidate) -> None:
        """Move a worker forward in the index if it has become less busy. Workers that become busier are moved later, during lookups."""
        true_key = self._key_of(candidate)
        entry = self._entries[candidate]
        if true_key < entry.key:
            _unlink(entry)
            self._insert(entry, true_key)

    def min_key(self) -> float | None:
        """Return a lower bound on the load of the least busy worker, or None if the index has no workers."""
        while self._heap:
            key = self._heap[0]
            if self._buckets[key]:
                return key
            heappop(self._heap)
            del self._buckets[key]
        return None

    def bucket_size(self, key: float) -> int:
        """Count the workers that are tied at the load score `key`. Stored scores may be out of date."""
        return len(self._buckets[key])

    def pick_min(self, rng: Rng) -> Candidate | None:
        """Return the least loaded worker, breaking ties at random; None if the index is empty."""
        key_of, heap, buckets = self._key_of, self._heap, self._buckets
        while heap:
            key = heap[0]
            bucket = buckets[key]
            size = len(bucket)
            if not size:
                heappop(heap)
                del buckets[key]
                continue
            entry = bucket[int(rng.random() * size) if size > 1 else 0]
            true_key = key_of(entry.candidate)
            if true_key == key:
                return entry.candidate
            if size == 1 and true_key not in buckets:  # common case, a bucket of one: re-key the bucket itself
                heapreplace(heap, true_key)
                del buckets[key]
                buckets[true_key] = bucket
                entry.key = true_key
                continue
            _unlink(entry)
            self._insert(entry, true_key)
            heap, buckets = self._heap, self._buckets  # `_insert` may have rebuilt them
        return None

    def near_min(self, count: int) -> list[Candidate]:
        """Return up to `count` lightly loaded workers. They may not be the very least busy, because the index is updated lazily."""
        found: list[Candidate] = []
        for key in self._heap[:count]:
            for entry in self._buckets[key]:
                found.append(entry.candidate)
                if len(found) == count:
                    return found
        return found

    def lightest(self, count: int, rng: Rng) -> list[Candidate]:
        """Return up to `count` of the least busy workers by their stored scores, with a random choice among those that tie."""
        found: list[Candidate] = []
        for key in nsmallest(count, [key for key in self._heap if self._buckets[key]]):
            bucket = self._buckets[key]
            wanted = count - len(found)
            first = int(rng.random() * len(bucket)) if len(bucket) > 1 else 0
            found += [bucket[(first + at) % len(bucket)].candidate for at in range(min(wanted, len(bucket)))]
            if len(found) == count:
                break
        return found

    def draw(self, key: float, position: int) -> Candidate | None:
        """Return the worker at `position` in the list of workers whose load score is `key`.

        If that worker's score is out of date, re-index the worker and return None, so that the caller can pick again.
        """
        entry = self._buckets[key][position]
        true_key = self._key_of(entry.candidate)
        if true_key == key:
            return entry.candidate
        _unlink(entry)
        self._insert(entry, true_key)
        return None

    def _insert(self, entry: _IndexEntry, key: float) -> None:
        bucket = self._buckets.get(key)
        if bucket is None:
            if len(self._heap) > 2 * len(self._entries) + _SLACK:
                self._rebuild()
            bucket = self._buckets[key] = []
            heappush(self._heap, key)
        entry.key, entry.bucket, entry.at = key, bucket, len(bucket)
        bucket.append(entry)

    def _rebuild(self) -> None:
        self._buckets = {key: bucket for key, bucket in self._buckets.items() if bucket}
        self._heap = list(self._buckets)
        heapify(self._heap)


def _unlink(entry: _IndexEntry) -> None:
    """Remove a worker from its bucket (the list of workers with equal load) in O(1), by moving the last one into its place."""
    last = entry.bucket.pop()
    if last is not entry:
        entry.bucket[entry.at] = last
        last.at = entry.at


def pick_min(indexes: Sequence[LoadIndex], rng: Rng, excluded: AbstractSet[str] = frozenset()) -> Candidate | None:
    """Return the least busy worker in any of `indexes` that is not `excluded`, or None. Ties are broken uniformly at random."""
    if len(indexes) == 1 and not excluded:
        return indexes[0].pick_min(rng)
    removed: list[tuple[LoadIndex, Candidate]] = []
    found: Candidate | None = None
    while found is None:
        key, first = _min_key_indexes(indexes)
        if key is None:
            break
        index, position = _random_position(first, key, rng)
        found = index.draw(key, position)
        if found is not None and found.node_id in excluded:
            index.remove(found)
            removed.append((index, found))
            found = None
    for index, candidate in removed:
        index.add(candidate)
    return found


def _min_key_indexes(indexes: Sequence[LoadIndex]) -> tuple[float | None, list[LoadIndex]]:
    """Search several worker indexes for the least busy workers. Return their stored load score and the indexes that contain them."""
    keys = [index.min_key() for index in indexes]
    smallest = min((key for key in keys if key is not None), default=None)
    return smallest, [index for index, key in zip(indexes, keys, strict=True) if key == smallest]


def _random_position(indexes: Sequence[LoadIndex], key: float, rng: Rng) -> tuple[LoadIndex, int]:
    """Pick a random worker among those tied at the load score `key`, across several indexes.

    Return the index that holds the worker, and the worker's position among the tied workers there.
    """
    position = int(rng.random() * sum(index.bucket_size(key) for index in indexes))
    for index in indexes:
        if position < index.bucket_size(key):
            return index, position
        position -= index.bucket_size(key)
    raise AssertionError("position exceeds the total bucket size")
