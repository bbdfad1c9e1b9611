import shutil
import threading

from hang_timeout import HANG_TIMEOUT_S

from roost.worker import machine_metrics
from roost.worker.machine_metrics import MachineMetrics


def disks(metrics):
    return [sample for family in metrics.collect() for sample in family.samples if sample.name == "roost_disk_free_bytes"]


def test_workers_on_one_disk_give_it_one_label(tmp_path, monkeypatch):
    monkeypatch.setattr(machine_metrics, "DISK_TIMEOUT_S", HANG_TIMEOUT_S)
    [first], [second] = (disks(MachineMetrics(tmp_path / name, None)) for name in "ab")
    assert first.labels == second.labels
    assert first.value > 0


def test_a_hung_mount_blocks_no_scrape_and_takes_one_thread(tmp_path, monkeypatch):
    released = threading.Event()
    usage = shutil.disk_usage(tmp_path)
    monkeypatch.setattr(machine_metrics, "DISK_TIMEOUT_S", 0)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: released.wait() and usage)
    metrics = MachineMetrics(tmp_path, None)
    try:
        assert disks(metrics) == []
        sampler = metrics._sampler
        assert disks(metrics) == []
        assert metrics._sampler is sampler
    finally:
        released.set()
    sampler.join()
    assert disks(metrics)[0].value == usage.free
