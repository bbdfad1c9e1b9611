"""Grouping a worker's stored models by where their weights are."""

from roost.cluster.models.tier_use import tier_uses
from roost.cluster.models.tiers import StorageTier, StoredModel
from roost.cluster.replica import Replica


def test_a_further_replica_is_listed_after_its_first_among_other_models():
    asleep = StoredModel(StorageTier.ASLEEP, 1)
    (use,) = tier_uses({Replica("a", 2): asleep, "b": asleep, "a": asleep})
    assert list(use.models) == ["a", Replica("a", 2), "b"]
