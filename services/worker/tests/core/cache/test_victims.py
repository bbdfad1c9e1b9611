"""Cost-aware choice of eviction victims."""

from roost.cluster.replica import Replica
from roost.worker.core.cache.model_cache import ModelCache
from roost.worker.core.cache.residency import Close
from roost.worker.core.cache.victims import CostAware


def loaded(cache: ModelCache, name: str, now: float, size: int = 40) -> None:
    lease = cache.acquire(Replica(name), size, now).lease
    cache.loaded(lease.residency, 1, now)
    cache.release(lease, now)


def request_model(cache: ModelCache, name: str, times: int, now: float) -> None:
    for _ in range(times):
        cache.release(cache.acquire(Replica(name), 40, now).lease, now)


def evicted(cache: ModelCache, name: str, now: float, size: int = 40) -> list[str]:
    effects = cache.acquire(Replica(name), size, now).effects
    return [effect.residency.model for effect in effects if isinstance(effect, Close)]


def test_a_popular_model_stays_although_it_was_used_less_recently() -> None:
    cache = ModelCache(100, victims=CostAware(lambda name: 1.0))
    loaded(cache, "often", 0.0)
    loaded(cache, "seldom", 0.0)
    request_model(cache, "often", 20, 1.0)
    request_model(cache, "seldom", 1, 9.0)
    assert evicted(cache, "new", 10.0) == ["seldom"]


def test_of_two_equally_popular_models_the_faster_loading_one_is_evicted() -> None:
    cache = ModelCache(100, victims=CostAware({"slow": 9.0, "fast": 1.0, "new": 1.0}.__getitem__))
    loaded(cache, "fast", 0.0)
    loaded(cache, "slow", 0.0)
    request_model(cache, "slow", 3, 1.0)
    request_model(cache, "fast", 3, 2.0)
    assert evicted(cache, "new", 20.0) == ["fast"]


def test_a_large_model_is_evicted_before_a_small_one_with_the_same_cost() -> None:
    cache = ModelCache(100, victims=CostAware(lambda name: 1.0))
    loaded(cache, "small", 0.0, size=20)
    loaded(cache, "large", 0.0, size=80)
    assert evicted(cache, "new", 9.0, size=20) == ["large"]


def test_a_newly_loaded_model_stays_if_another_can_be_evicted() -> None:
    cache = ModelCache(100, victims=CostAware(lambda name: 10.0))
    loaded(cache, "old", 0.0)
    request_model(cache, "old", 9, 99.0)
    loaded(cache, "young", 100.0)
    assert evicted(cache, "new", 101.0) == ["old"]
