"""The index of least loaded workers, compared with a full scan."""

import random
from collections import Counter

from hypothesis import given, settings
from hypothesis import strategies as st
from placement_cases import worker

from roost.cluster.view import ClusterView
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.load_index import LoadIndex, pick_min
from roost.scheduler.state.reservations import ReservationTotals


def candidates(count: int) -> list[Candidate]:
    view = ClusterView()
    return [Candidate(view.apply(worker(f"w{n}"), 0.0, is_streamed=True).entry, ReservationTotals()) for n in range(count)]


def queue_depth(candidate: Candidate) -> float:
    return candidate.queue_depth


@settings(max_examples=80)
@given(seed=st.integers(0, 2**32))
def test_the_least_loaded_worker_matches_a_full_scan(seed: int) -> None:
    rng = random.Random(seed)
    all_workers = candidates(12)
    indexes = [LoadIndex(queue_depth) for _ in range(rng.choice([1, 3]))]
    filed: dict[Candidate, LoadIndex] = {}
    for _ in range(200):
        candidate = rng.choice(all_workers)
        if candidate not in filed:
            filed[candidate] = rng.choice(indexes)
            filed[candidate].add(candidate)
        elif rng.random() < 0.1:
            filed.pop(candidate).remove(candidate)
        else:
            before = candidate.queue_depth
            candidate.queue_depth = rng.randrange(8)
            if candidate.queue_depth < before:
                filed[candidate].decrease_key(candidate)
        excluded = {rng.choice(all_workers).node_id for _ in range(rng.randrange(3))}
        allowed = [candidate for candidate in filed if candidate.node_id not in excluded]
        found = pick_min(indexes, rng, excluded)
        if allowed:
            assert found is not None
            assert found.node_id not in excluded
            assert found.queue_depth == min(candidate.queue_depth for candidate in allowed)
        else:
            assert found is None
    assert sum(len(index) for index in indexes) == len(filed)


def test_ties_across_indexes_are_equally_likely_even_if_some_entries_are_indexed_too_low() -> None:
    rng = random.Random(3)
    counts: Counter[str] = Counter()
    for _ in range(2_000):
        all_workers = candidates(6)
        small, large = LoadIndex(queue_depth), LoadIndex(queue_depth)
        for number, candidate in enumerate(all_workers):
            (small if number == 0 else large).add(candidate)
        all_workers[5].queue_depth = 1  # busier, without updating the index
        found = pick_min([small, large], rng, {"w4"})
        assert found is not None
        counts[found.node_id] += 1
    assert set(counts) == {"w0", "w1", "w2", "w3"}
    assert all(abs(count - 500) < 100 for count in counts.values()), counts


def test_empty_keys_are_removed() -> None:
    index = LoadIndex(queue_depth)
    (low, high) = candidates(2)
    index.add(low)
    high.queue_depth = 1_000_000
    index.add(high)
    for key in range(999_999, 990_000, -1):
        high.queue_depth = key
        index.decrease_key(high)
    assert len(index._heap) < 200
    assert len(index._buckets) == len(index._heap)
