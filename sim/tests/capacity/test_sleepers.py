"""`roost capacity` for servers that sleep."""

import pytest

from roost.client.results import ClusterState, ModelSnapshot, WorkerSnapshot
from roost.cluster.errors import InvalidField
from roost.cluster.memory.pools import HOST, Footprint, MemoryPool
from roost.cluster.worker_state import CatalogueModel, Liveness, WorkerState
from roost.lab.capacity.changes import ClusterChange, parse_change, replay
from roost.lab.capacity.history import history_of
from roost.sim import Physics
from roost.v1.records_pb2 import ModelEvent, RecordedRequest

GB = 10**9
NAMES = "abcdef"


def history(*, has_slept=True, has_gpu=True, file_bytes=20 * GB):
    """Six models of 20 GB take turns on one GPU, in a machine with 100 GB of RAM."""
    footprint = Footprint(1, 22 * GB, 0) if has_gpu else None
    models = [CatalogueModel(name, "command", 22 * GB, load_time_s=50.0, footprint=footprint, file_bytes=file_bytes) for name in NAMES]
    pools = (MemoryPool(HOST, 60 * GB), MemoryPool("gpu0", 24 * GB)) if has_gpu else ()
    worker = WorkerState("w", {}, memory_capacity_bytes=84 * GB, pools=pools)
    snapshots = tuple(ModelSnapshot(each, (), ()) for each in models)
    state = ClusterState(1.0, 0, 1, 0.0, 0, (WorkerSnapshot(worker, Liveness.LIVE, 0.0, 0),), snapshots, 0, 0, 0, "expected-wait", None, 1)
    requests = [
        RecordedRequest(at=1000.0 + 70 * number, model=NAMES[number % 6], worker="w", outcome="ok", decode_s=1.0) for number in range(60)
    ]
    wake = ModelEvent(at=1000.0, worker="w", model="a", event="woke", seconds=1.0)
    return history_of(requests, [wake] if has_slept else [], state, 10_000.0)


def median_wait_s(past, text=""):
    return replay(past, parse_change(text, past) if text else ClusterChange("")).wait_s(0.5)


def test_more_ram_or_a_faster_disk_shortens_the_wakes():
    past = history()
    from_disk_s = median_wait_s(past)
    assert 5 < from_disk_s < 12
    assert median_wait_s(past, "disk=14GB/s") < from_disk_s / 2
    assert median_wait_s(past, "ram=256GB") < 3


def test_a_small_models_short_wake_says_nothing_about_speeds():
    physics = history(file_bytes=GB).workers[0].storage.sleep.physics
    assert physics == Physics()


def test_servers_that_have_not_slept_start_again_unless_sleep_is_tried():
    past = history(has_slept=False)
    assert median_wait_s(past) > 49
    assert median_wait_s(past, "sleep,ram=256GB") < 3


@pytest.mark.parametrize(
    ("text", "cluster"),
    [
        ("ram=512", {}),
        ("ram=1GB", {}),
        ("disk=fast", {}),
        ("disk=3", {}),
        ("disk=3GB/s", {"has_slept": False}),
        ("ram=64GB", {"has_gpu": False}),
    ],
)
def test_a_change_that_cannot_apply_is_refused(text, cluster):
    with pytest.raises(InvalidField):
        parse_change(text, history(**cluster))
