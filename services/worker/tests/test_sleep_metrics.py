"""The metrics of sleeping servers."""

from prometheus_client import CollectorRegistry

from roost.cluster.memory.pools import Footprint
from roost.cluster.models.tiers import Sleeper, StorageTier, StoredModel, WeightsPlace
from roost.worker.sleep_metrics import SleepMetrics


def test_gauges_add_up_the_sleepers_and_fall_to_zero_without_them():
    metrics = SleepMetrics(registry := CollectorRegistry())

    def gauges():
        taken = [registry.get_sample_value("roost_sleeper_bytes", {"resource": each}) for each in ("ram", "disk", "gpu")]
        return *taken, registry.get_sample_value("roost_sleepers", {"weights": "disk", "parked": "true"})

    metrics.update(
        {
            "two-gpus": StoredModel(StorageTier.ASLEEP, 26, 0, Footprint(2, 3, 20, (0, 1))),
            "parked": StoredModel(StorageTier.ASLEEP, 7, 0, Footprint(1, 0, 7, (0,)), Sleeper(WeightsPlace.DISK, 16, is_parked=True)),
            "downloaded": StoredModel(StorageTier.DISK, 100),
        }
    )
    assert gauges() == (27, 16, 6, 1)
    metrics.update({})
    assert gauges() == (0, 0, 0, 0)
