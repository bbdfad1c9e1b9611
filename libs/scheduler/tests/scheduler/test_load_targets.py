"""Choosing the workers for an operator's load command."""

from collections.abc import Callable, Iterable
from types import MappingProxyType

import pytest

from roost.cluster.errors import InvalidField, ModelTooLarge, NoWorkers, UnknownModel, UnknownWorker
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CatalogueModel, ModelPhase, ModelStatus, WorkerState
from roost.scheduler.load_targets import LoadRequest, LoadTargets, load_targets

MODEL = CatalogueModel("sim-a", "simulated", 100)
READY, LOADING, PINNED = (
    ModelStatus("sim-a", ModelPhase.READY),
    ModelStatus("sim-a", ModelPhase.LOADING),
    ModelStatus("sim-a", ModelPhase.READY, is_pinned=True),
)


def worker(
    node_id: str, *models: ModelStatus, queue: int = 0, busy: int = 0, capacity: int = 1000, used: int = 0, draining: bool = False
) -> WorkerState:
    by_name = MappingProxyType({status.name: status for status in models})
    return WorkerState(
        node_id, by_name, queue, slots=2, busy_slots=busy, memory_capacity_bytes=capacity, memory_used_bytes=used, is_draining=draining
    )


def targets(
    workers: Iterable[WorkerState], load_request: LoadRequest, *, reserved: Callable[[str], int] = lambda _: 0, streamless: str = ""
) -> LoadTargets:
    view = ClusterView(catalogue=[MODEL])
    for state in workers:
        view.apply(state, 0.0, is_streamed=True)
    return load_targets(view, load_request, reserved, lambda node_id: node_id != streamless)


@pytest.mark.parametrize(
    ("workers", "load_request", "expected"),
    [
        ([worker("a", queue=1), worker("b")], LoadRequest("sim-a"), LoadTargets((), ("b",))),
        ([worker("a", READY, queue=9), worker("b")], LoadRequest("sim-a"), LoadTargets(("a",), ())),
        ([worker("a", READY), worker("b", queue=3), worker("c", busy=1)], LoadRequest("sim-a", 2), LoadTargets(("a",), ("c",))),
        ([worker("a", LOADING, queue=3), worker("b")], LoadRequest("sim-a"), LoadTargets((), ("a",))),
        ([worker("a", READY), worker("b", PINNED)], LoadRequest("sim-a", is_pinned=True), LoadTargets(("b",), ())),
        ([worker("a", READY)], LoadRequest("sim-a", is_pinned=True), LoadTargets((), ("a",))),
        ([worker("a", used=900), worker("b", used=100)], LoadRequest("sim-a"), LoadTargets((), ("b",))),
        ([worker("a", capacity=50), worker("b", queue=5)], LoadRequest("sim-a"), LoadTargets((), ("b",))),
        ([worker("a", draining=True), worker("b", queue=5)], LoadRequest("sim-a"), LoadTargets((), ("b",))),
        ([worker("a", READY), worker("b")], LoadRequest("sim-a", worker_id="b"), LoadTargets((), ("b",))),
        ([worker("a", READY), worker("b")], LoadRequest("sim-a", worker_id="a"), LoadTargets(("a",), ())),
    ],
    ids=[
        "least-loaded",
        "ready-counts",
        "ready-plus-one",
        "loading-first",
        "pinned-counts",
        "pin-it",
        "free-memory",
        "too-small",
        "draining",
        "named",
        "named-ready",
    ],
)
def test_the_expected_workers_are_chosen(workers: list[WorkerState], load_request: LoadRequest, expected: LoadTargets) -> None:
    assert targets(workers, load_request) == expected


def test_in_flight_decisions_count_as_load() -> None:
    assert targets([worker("a"), worker("b")], LoadRequest("sim-a"), reserved={"a": 3, "b": 1}.__getitem__) == LoadTargets((), ("b",))


def test_a_worker_without_a_stream_is_not_chosen() -> None:
    assert targets([worker("a"), worker("b", queue=9)], LoadRequest("sim-a"), streamless="a") == LoadTargets((), ("b",))


def test_too_few_workers_are_an_error_that_counts_them() -> None:
    with pytest.raises(NoWorkers, match=r"\b3\b.*\b1 of 2\b.*\b1\b"):
        targets([worker("a", READY), worker("b")], LoadRequest("sim-a", 3))


def test_a_model_that_fits_nowhere_is_an_error_with_both_numbers() -> None:
    with pytest.raises(ModelTooLarge) as caught:
        targets([worker("a", capacity=50), worker("b", capacity=60)], LoadRequest("sim-a"))
    assert (caught.value.size_bytes, caught.value.budget_bytes) == (100, 60)


def test_unknown_names_are_rejected_with_the_nearest() -> None:
    with pytest.raises(UnknownModel, match="sim-a"):
        targets([worker("worker-1")], LoadRequest("sim-aa"))
    with pytest.raises(UnknownWorker, match="worker-1"):
        targets([worker("worker-1")], LoadRequest("sim-a", worker_id="worker-2"))


@pytest.mark.parametrize(
    ("fields", "field"),
    [({"model": ""}, "model"), ({"replicas": -1}, "replicas"), ({"replicas": 1001}, "replicas"), ({"worker_id": "a b"}, "worker_id")],
)
def test_an_invalid_load_request_cannot_be_constructed(fields: dict[str, object], field: str) -> None:
    with pytest.raises(InvalidField) as caught:
        LoadRequest(**{"model": "sim-a", **fields})  # type: ignore[arg-type]
    assert caught.value.field == field
