"""The workers that clients call directly while no scheduler is reachable."""

from roost.cluster.decision import Action, Decision
from roost.cluster.worker_state import CacheResult
from roost.flow.known_workers import STALE_AFTER, KnownWorkers


def decided(worker_id: str) -> Decision:
    return Decision("c-1", "r1", worker_id, f"{worker_id}:1", Action.COLD_START, 1.0, "free", 0.1, "least-loaded")


def test_known_workers_are_called_in_turn_and_dropped_on_exclusion_until_they_serve_again() -> None:
    known: KnownWorkers[Decision] = KnownWorkers()
    for worker_id in ("a", "b", "c"):
        known.record("m", decided(worker_id), CacheResult.HIT)

    def recalled(*excluded: str) -> str:
        decision = known.recall("m", excluded)
        return "" if decision is None else decision.worker_id

    assert [recalled() for _ in range(4)] == ["a", "b", "c", "a"]
    assert [recalled("b"), recalled(), recalled()] == ["c", "a", "c"]
    known.record("m", decided("b"), None)
    assert [recalled("a", "c"), recalled("b"), recalled()] == ["b", "", ""]
    assert known.recall("another", ()) is None


def test_a_worker_is_not_called_for_a_model_that_was_since_loaded_elsewhere() -> None:
    known: KnownWorkers[Decision] = KnownWorkers()
    for worker_id, found in (("a", CacheResult.HIT), ("b", CacheResult.COLD_START), ("c", CacheResult.HIT)):
        known.record("m", decided(worker_id), found)
    called = [known.recall("m", ()) for _ in range(3)]
    assert [None if each is None else each.worker_id for each in called] == ["b", "c", "b"]


def test_a_worker_is_not_called_for_a_model_that_only_others_have_served_recently() -> None:
    known: KnownWorkers[Decision] = KnownWorkers()
    for worker_id in ("a", "b", *["c"] * (STALE_AFTER - 1)):
        known.record("m", decided(worker_id), CacheResult.HIT)
    called = [known.recall("m", ()) for _ in range(3)]
    assert [None if each is None else each.worker_id for each in called] == ["b", "c", "b"]
