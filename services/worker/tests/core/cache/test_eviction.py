"""The adaptive eviction policy."""

from collections.abc import Sequence
from random import Random

import pytest

from roost.cluster.replica import Replica
from roost.cluster.worker_state import CacheResult
from roost.worker.core.cache.eviction import EVICTIONS
from roost.worker.core.cache.model_cache import ModelCache
from roost.worker.core.cache.residency import Close

CAPACITY = 4
Arrivals = Sequence[tuple[float, str]]


def hits(eviction: str, arrivals: Arrivals) -> int:
    """Count cache hits for equal-sized models, of which CAPACITY fit in memory. Loads are instant."""
    cache, found = ModelCache(CAPACITY, victims=EVICTIONS[eviction](lambda _: 1.0, CAPACITY)), 0
    for now, model in arrivals:
        acquired = cache.acquire(Replica(model), 1, now)
        for effect in acquired.effects:
            if isinstance(effect, Close):
                cache.closed(effect.residency, now)
        if acquired.result is CacheResult.HIT:
            found += 1
        else:
            cache.loaded(acquired.lease.residency, 1, now)
        cache.release(acquired.lease, now)
    return found


def some_popular(every_s: float) -> Arrivals:
    """Generate requests for 12 models with Zipf popularity, one every `every_s` seconds."""
    rng, names = Random(1), [f"m{number}" for number in range(12)]
    weights = [1 / (1 + place) for place in range(12)]
    return [(number * every_s, rng.choices(names, weights)[0]) for number in range(2_000)]


def shifting_working_set() -> Arrivals:
    """Generate a shifting working set: 4 models are in use, and every 10 requests a new model replaces one of them."""
    rng = Random(1)
    return [(number * 1.0, f"m{number // 10 + rng.randrange(CAPACITY)}") for number in range(2_000)]


@pytest.mark.parametrize("every_s", [0.5, 5.0, 60.0], ids=["every half second", "every 5 s", "every minute"])
def test_popular_models_are_detected_at_any_request_rate(every_s: float) -> None:
    arrivals = some_popular(every_s)
    assert hits("adaptive", arrivals) > 1.1 * hits("lru", arrivals)


def test_lru_leads_when_recency_is_the_best_predictor() -> None:
    arrivals = shifting_working_set()
    assert hits("adaptive", arrivals) >= hits("lru", arrivals) > hits("cost-aware", arrivals)


def test_a_model_larger_than_the_free_memory_evicts_several_models() -> None:
    victims = EVICTIONS["adaptive"](lambda _: 1.0, 4)
    for number, (name, size) in enumerate([("a", 1), ("b", 1), ("c", 4), ("a", 1), ("huge", 9), ("b", 1)]):
        victims.used(name, size, float(number))
    assert "1 models" in repr(victims)
