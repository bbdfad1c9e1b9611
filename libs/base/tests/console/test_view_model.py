import pytest
from gpu_reports import GB, gpu_worker
from tier_reports import tiered_worker

from roost.cluster.worker_state import CacheCounters, Liveness, ModelPhase, ModelStatus, WorkerState
from roost.console.snapshot_cache import diff_snapshots
from roost.console.snapshots import ConsoleSnapshot, ConsoleWorker
from roost.console.view_model import MAX_MODELS, MAX_ROWS, Json, Scope, build_frame


def worker(name: str, *models: ModelStatus, liveness: Liveness = Liveness.LIVE, draining: bool = False, epoch: int = 1) -> ConsoleWorker:
    held = {model.name: model for model in models}
    return ConsoleWorker(WorkerState(name, held, slots=4, is_draining=draining, epoch=epoch), liveness, 0.5)


def ready(name: str, **fields: object) -> ModelStatus:
    return ModelStatus(name, ModelPhase.READY, **fields)  # type: ignore[arg-type]


def snapshot(*workers: ConsoleWorker) -> ConsoleSnapshot:
    return ConsoleSnapshot("coordinator", "central", "expected-wait", 1000.0, workers, CacheCounters(), 0, ())


def rows(frame: dict[str, Json]) -> list[dict[str, Json]]:
    found = frame["rows"]
    assert isinstance(found, list)
    return found


def test_a_cell_counts_a_workers_models_and_requests() -> None:
    loading = ModelStatus("b", ModelPhase.LOADING)
    frame = build_frame(
        snapshot(worker("w-1", ready("a", in_flight=2, queued=3, is_pinned=True), loading), worker("w-2", ready("a"), draining=True))
    )
    assert frame["models"] == ["a", "b"]
    # ready, loading, running, queued, pinned, draining
    assert [row["cells"] for row in rows(frame)] == [[(1, 0, 2, 3, 1, 0), (0, 1, 0, 0, 0, 0)], [(1, 0, 0, 0, 0, 1), 0]]
    assert [row["lives"] for row in rows(frame)] == [{"live": 1}, {"draining": 1}]


def test_a_dead_workers_models_are_not_shown() -> None:
    [row] = rows(build_frame(snapshot(worker("w-1", ready("a"), liveness=Liveness.DEAD))))
    assert (row["cells"], row["lives"]) == ([], {"dead": 1})


@pytest.mark.parametrize("count", [1, MAX_ROWS, MAX_ROWS + 1, 1_000, 10_000])
def test_a_screen_shows_any_number_of_workers_and_each_can_be_reached_by_opening_rows(count: int) -> None:
    cluster = snapshot(*(worker(f"w-{number}") for number in range(count)))
    scope, opened = Scope(), 0
    while True:
        shown = rows(build_frame(cluster, scope))
        assert len(shown) <= MAX_ROWS
        row = shown[-1]
        if row["workers"] == 1:
            break
        scope, opened = Scope(str(row["first"]), str(row["last"])), opened + 1
    assert row["first"] == f"w-{count - 1}"
    assert opened <= 2


def test_workers_are_in_natural_sort_order() -> None:
    frame = build_frame(snapshot(*(worker(name) for name in ("gpu-10", "gpu-9", "cpu-1", "9"))))
    assert [row["first"] for row in rows(frame)] == ["9", "cpu-1", "gpu-9", "gpu-10"]


def test_with_many_models_the_most_requested_are_shown() -> None:
    idle = [ready(f"idle-{number:02}") for number in range(MAX_MODELS + 5)]
    frame = build_frame(snapshot(worker("w-1", *idle, ready("z-busy", in_flight=1))))
    assert frame["more_models"] == 6
    assert "z-busy" in str(frame["models"])


def test_changes_between_two_snapshots_become_events() -> None:
    loading = ModelStatus("b", ModelPhase.LOADING)
    before = snapshot(worker("w-1", ready("a"), loading), worker("w-2"), worker("w-3"), worker("w-4"), worker("w-5"))
    after = snapshot(
        worker("w-1", ready("b")),
        worker("w-2", liveness=Liveness.DEAD),
        worker("w-3", draining=True),
        worker("w-4", loading, epoch=2),
        worker("w-6"),
    )
    expected = [
        ({"w-1", "b", "ready"}, False),
        ({"w-1", "a", "unloaded"}, False),
        ({"w-2", "dead"}, True),
        ({"w-3", "draining"}, False),
        ({"w-4", "restarted"}, False),
        ({"w-4", "b", "loading"}, False),
        ({"w-6", "joined"}, False),
        ({"w-5", "removed"}, False),
    ]
    for event, (words, is_bad) in zip(diff_snapshots(before, after), expected, strict=True):
        assert words <= set(event.text.replace(":", "").split())
        assert event.is_bad == is_bad
    assert list(diff_snapshots(after, after)) == []


def test_a_group_of_workers_shows_the_total_of_its_living_gpus() -> None:
    livenesses = [Liveness.DEAD, *[Liveness.LIVE] * MAX_ROWS]
    group, single = rows(
        build_frame(snapshot(*(ConsoleWorker(gpu_worker(f"w{at}", 8), liveness, 0.5) for at, liveness in enumerate(livenesses))))
    )
    assert (group["gpus"]["count"], group["gpus"]["used"], single["gpus"]["count"]) == (39 * 8, 39 * 158 * GB, 8)


def test_a_group_of_workers_counts_its_stored_models_and_a_single_worker_names_them() -> None:
    livenesses = [Liveness.DEAD, *[Liveness.LIVE] * MAX_ROWS]
    group, single = rows(
        build_frame(snapshot(*(ConsoleWorker(tiered_worker(f"w{at}"), liveness, 0.5) for at, liveness in enumerate(livenesses))))
    )
    notes = [("Weights", "in the page cache"), ("Wake", "1.7 s"), ("Parked", "39 of 39")]
    assert group["tiers"][1] == {"name": "asleep", "count": 39, "bytes": 39 * 9 * GB, "models": [], "notes": notes}
    assert single["tiers"][0] == {"name": "fetching", "count": 1, "bytes": 40 * GB, "models": [("llama-70b", 40 * GB, 0.25)]}
