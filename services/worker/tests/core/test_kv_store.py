"""KV caches that a worker retains after migrating a generation."""

from roost.cluster.limits import MAX_STATE_BYTES
from roost.worker.core.kv_store import KV_TTL_S, KvStore

G, H = b"g" * 16, b"h" * 16


def test_a_kv_cache_is_found_until_it_expires() -> None:
    kept: KvStore[str] = KvStore(100)
    assert kept.put(G, "state", 60, 5.0)
    found = kept.find(G, 5.0 + KV_TTL_S * 0.99)
    assert found is not None
    assert (found.state, found.until) == ("state", 5.0 + KV_TTL_S)
    assert kept.find(G, 5.0 + KV_TTL_S) is None
    assert kept.find(H, 5.0) is None
    kept.expire(5.0 + KV_TTL_S)
    assert (len(kept), kept.bytes) == (0, 0)


def test_retained_and_in_transit_kv_caches_share_one_budget() -> None:
    kept: KvStore[str] = KvStore(100)
    assert kept.put(G, "state", 60, 0.0)
    assert not kept.put(H, "too large", 41, 0.0)
    assert kept.reserve(40)
    assert not kept.reserve(1)
    kept.drop(G)
    kept.release(40)
    kept.drop(G)
    assert (kept.free_bytes, kept.bytes) == (100, 0)


def test_a_newer_kv_cache_of_a_generation_replaces_the_older_one() -> None:
    kept: KvStore[str] = KvStore(100)
    assert kept.put(G, "first", 80, 0.0)
    assert kept.put(G, "second", 90, 1.0)
    found = kept.find(G, 1.0)
    assert found is not None
    assert found.state == "second"
    assert kept.bytes == 90


def test_no_kv_cache_exceeds_the_transfer_limit() -> None:
    assert KvStore[str](MAX_STATE_BYTES * 10).free_bytes == MAX_STATE_BYTES
