"""A worker's report with a model in every storage tier."""

from roost.cluster.models.tiers import FetchRates, Sleeper, StorageTier, StoredModel, WeightsPlace
from roost.cluster.worker_state import CatalogueModel, ModelPhase, ModelStatus, ModelTiming, WorkerState

GB = 10**9


def tiered_worker(node_id: str) -> WorkerState:
    return WorkerState(
        node_id,
        {
            "qwen3-8b": ModelStatus("qwen3-8b", ModelPhase.READY, 16 * GB),
            "llama-70b": ModelStatus("llama-70b", ModelPhase.LOADING, queued=1, ready_in_s=600.0),
        },
        epoch=1,
        sequence=1,
        memory_capacity_bytes=80 * GB,
        memory_used_bytes=25 * GB,
        queue_depth=1,
        queue_by_priority=(1,) + (0,) * 9,
        timings={"gemma-4b": ModelTiming(load_time_s=30.0, wake_time_s=1.5)},
        catalogue=(
            CatalogueModel("gemma-4b", "command", 9 * GB),
            CatalogueModel("llama-70b", "command", 40 * GB, download_bytes=40 * GB),
            CatalogueModel("qwen3-8b", "command", 16 * GB),
            CatalogueModel("smollm2", "command", GB, download_bytes=GB),
            CatalogueModel("sql", "command", 0, base="qwen3-8b"),
        ),
        stored={
            "gemma-4b": StoredModel(
                StorageTier.ASLEEP, 9 * GB, sleeper=Sleeper(WeightsPlace.PAGE_CACHE, 8 * GB, is_parked=True, wake_s=1.7)
            ),
            "llama-70b": StoredModel(StorageTier.FETCHING, 40 * GB, 10 * GB),
            "smollm2": StoredModel(StorageTier.DISK, GB),
            "sql": StoredModel(StorageTier.READY),
        },
        fetch_rates=FetchRates(hub_bytes_per_s=8e7),
    )


def many_sleepers(count: int, name: str = "model") -> dict[str, StoredModel]:
    """Return sleepers whose weights are in each place in turn. Every second one is parked."""
    stored = {}
    for number in range(count):
        place = list(WeightsPlace)[number % 3]
        file_bytes = 0 if place is WeightsPlace.RAM else 16 * GB
        sleeper = Sleeper(place, file_bytes, is_parked=number % 2 == 1, wake_s=(0.4, 0.8, 8.0)[number % 3] + number % 2)
        stored[f"{name}-{number:03}"] = StoredModel(StorageTier.ASLEEP, 4 * GB, sleeper=sleeper)
    return stored
