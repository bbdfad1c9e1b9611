"""Group a worker's models by where their weights are (downloading, sleep mode, adapter, disk), for status output and metrics."""

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from roost.cluster.models.tiers import StorageTier, StoredModel, WeightsPlace
from roost.cluster.replica import ModelOrReplica, as_replica

# In display order. In a worker's stored models, only adapters are READY. The moment of going to sleep is not shown.
TIER_LABELS: Final = {
    StorageTier.FETCHING: "fetching",
    StorageTier.ASLEEP: "asleep",
    StorageTier.READY: "adapter",
    StorageTier.DISK: "disk",
}
PLACE_LABELS: Final = {WeightsPlace.RAM: "in RAM", WeightsPlace.PAGE_CACHE: "in the page cache", WeightsPlace.DISK: "on disk"}


class TierUse(NamedTuple):
    """The models, sorted by name, that a worker holds in one storage tier, such as on disk or in sleep mode."""

    tier: StorageTier
    models: Mapping[ModelOrReplica, StoredModel]

    @property
    def label(self) -> str:
        """Where these models' weights are, as named in status output and metrics: fetching, asleep, adapter or disk."""
        return TIER_LABELS[self.tier]

    @property
    def size_bytes(self) -> int:
        """The total bytes of these models: the memory held if they are in sleep mode, or else their file sizes once fully downloaded."""
        return sum(model.size_bytes for model in self.models.values())


def tier_uses(stored: Mapping[ModelOrReplica, StoredModel]) -> tuple[TierUse, ...]:
    """Group a worker's models by where their weights are (such as on disk or in sleep mode), in display order. Omits empty groups."""
    grouped: dict[StorageTier, dict[ModelOrReplica, StoredModel]] = {}
    for name in sorted(stored, key=as_replica):
        grouped.setdefault(stored[name].tier, {})[name] = stored[name]
    return tuple(TierUse(tier, grouped[tier]) for tier in TIER_LABELS if tier in grouped)


def fetched_share(model: StoredModel) -> float | None:
    """Return the share of a model's download that has arrived, 0.0-1.0, or None if its size is unknown."""
    return min(1.0, model.done_bytes / model.size_bytes) if model.size_bytes else None


def sleepers_by_place(stored: Mapping[ModelOrReplica, StoredModel]) -> dict[WeightsPlace, dict[ModelOrReplica, StoredModel]]:
    """Group the sleepers by where their weights are, the fastest place first. Omits empty groups."""
    grouped: dict[WeightsPlace, dict[ModelOrReplica, StoredModel]] = {place: {} for place in WeightsPlace}
    for name, model in stored.items():
        if model.tier is StorageTier.ASLEEP:
            grouped[model.sleeper.weights_in][name] = model
    return {place: models for place, models in grouped.items() if models}


def wake_text(sleepers: Collection[StoredModel]) -> str:
    """Format the range of the expected wake times, such as "0.8-1.7 s". Return "" if none is reported."""
    times = [each.sleeper.wake_s for each in sleepers if each.sleeper.wake_s]
    if not times:
        return ""
    least, most = f"{min(times):.1f}", f"{max(times):.1f}"
    return f"{least} s" if least == most else f"{least}-{most} s"
