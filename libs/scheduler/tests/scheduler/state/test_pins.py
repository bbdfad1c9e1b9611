"""Pinned memory is unavailable to other models: which workers stay eligible, and the rejection when none does."""

import pytest
from placement_cases import GB, MODELS, Case, worker

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.errors import ModelTooLarge, NoWorkers
from roost.cluster.worker_state import ModelPhase, ModelStatus, WorkerState
from roost.scheduler.queueing.dispatcher import RELOAD_S, UNPIN_S, Dispatcher
from roost.scheduler.registry import policy_names

every_policy = pytest.mark.parametrize("policy", policy_names())


def pinning(node_id: str, *, pinned: bool = True, sequence: int = 1, capacity: int = 17 * GB, **fields: object) -> WorkerState:
    """Build a worker that has phi-2 (5 GB) and can fit llama-7b (13 GB) only without it."""
    models = {"phi-2": ModelStatus("phi-2", ModelPhase.READY, 5 * GB, is_pinned=pinned)}
    return worker(node_id, **{"models": models, "sequence": sequence, "memory_capacity_bytes": capacity} | fields)


@every_policy
def test_a_worker_whose_pins_leave_too_little_memory_is_never_chosen(policy: str) -> None:
    case = Case(policy, [pinning("pinning"), pinning("simple", epoch=0, sequence=0, catalogue=None), worker("good", queue_depth=50)])
    assert set(case.burst(20)) == {"good"}
    assert set(case.burst(20, "phi-2", excluded=["good", "simple"])) == {"pinning"}, "what is pinned is there"


@every_policy
def test_a_worker_whose_pins_leave_enough_is_chosen(policy: str) -> None:
    assert set(Case(policy, [pinning("w", capacity=18 * GB)]).burst(3)) == {"w"}


@every_policy
def test_a_resident_model_can_be_requested_regardless_of_pins(policy: str) -> None:
    models = {
        "phi-2": ModelStatus("phi-2", ModelPhase.READY, 5 * GB, is_pinned=True),
        "llama-7b": ModelStatus("llama-7b", ModelPhase.LOADING, 0, ready_in_s=1.0),
    }
    assert Case(policy, [worker("w", models=models, memory_capacity_bytes=17 * GB)]).decide().worker_id == "w"


@every_policy
def test_pins_may_change_with_each_report(policy: str) -> None:
    case = Case(policy, [pinning("w", pinned=False)])
    assert case.decide().worker_id == "w"
    case.view.apply(pinning("w", sequence=2, catalogue=None), 0.1, is_streamed=True)
    with pytest.raises(NoWorkers):
        case.decide()
    case.view.apply(pinning("w", sequence=3, pinned=False, catalogue=None), 0.2, is_streamed=True)
    assert case.decide().worker_id == "w"


def test_a_rejection_names_the_pins_of_the_workers_that_could_hold_the_model() -> None:
    case = Case("weighted-score", [pinning("a"), pinning("b"), worker("small", memory_capacity_bytes=GB), worker("without", catalogue=())])
    with pytest.raises(NoWorkers) as rejected:
        case.decide()
    assert "phi-2 on a, phi-2 on b" in str(rejected.value)


@pytest.mark.parametrize("is_unpinned", [False, True])
def test_a_queued_request_that_pins_keep_out_fails_unless_an_unpin_was_on_its_way(is_unpinned):
    case = Case("expected-wait", [pinning("w")])
    dispatcher, request = Dispatcher(case.placer), PlacementRequest("r", "llama-7b", may_queue=True)
    assert dispatcher.place(request, 0.0) is None
    dispatcher.enqueue(request, 0.0)
    assert not dispatcher.bind(1.0)
    case.view.apply(pinning("w", sequence=2, pinned=not is_unpinned, catalogue=None), UNPIN_S, is_streamed=True)
    [(_, result)] = dispatcher.bind(dispatcher.next_timer())
    assert isinstance(result, Decision) if is_unpinned else (isinstance(result, NoWorkers) and result.is_final and "phi-2" in str(result))


@pytest.mark.parametrize("other", ["absent", "lost", "reached"])
def test_a_request_whose_only_worker_is_unreachable_fails_soon_with_the_reason(other):
    case = Case("expected-wait", [worker("w", reach="unreachable", reach_problem="refused"), worker("without", catalogue=())])
    if other == "lost":  # it may come back by itself
        case.view.apply(state := worker("other"), 0.0, is_streamed=True)
        case.view.stream_lost("other", state.epoch, 0.0)
    dispatcher, request = Dispatcher(case.placer), PlacementRequest("r", "llama-7b", may_queue=True)
    assert dispatcher.place(request, 0.0) is None
    dispatcher.enqueue(request, 0.0)
    assert not dispatcher.bind(1.0)
    if other == "reached":
        case.view.apply(worker("w", sequence=2), 2.0, is_streamed=True)
    results = [result for _, result in dispatcher.bind(1.0 + UNPIN_S)]
    if other == "absent":
        assert results[0].is_final
        assert "refused" in str(results[0])
    else:
        assert [type(each) for each in results] == ([Decision] if other == "reached" else [])


@pytest.mark.parametrize("is_one_machine", [False, True])
def test_a_model_that_is_not_offered_fails_soon_only_where_no_other_worker_can_come(is_one_machine):
    case = Case("expected-wait", [worker("w", catalogue=())])
    dispatcher = Dispatcher(case.placer, is_one_machine=is_one_machine)
    request = PlacementRequest("r", "llama-7b", may_queue=True)
    assert dispatcher.place(request, 0.0) is None
    dispatcher.enqueue(request, 0.0)
    assert not dispatcher.bind(1.0)
    assert [result.is_final for _, result in dispatcher.bind(RELOAD_S)] == ([True] if is_one_machine else [])


def test_a_model_that_a_worker_could_hold_without_its_pins_is_not_called_too_large() -> None:
    small = worker("small", memory_capacity_bytes=GB)
    for others in ([pinning("a")], [pinning("draining", is_draining=True)]):
        with pytest.raises(NoWorkers):
            Case("weighted-score", [small, *others]).decide()
    with pytest.raises(ModelTooLarge):
        Case("weighted-score", [small, pinning("b", capacity=6 * GB)]).decide()


def test_fully_pinned_memory_admits_only_models_that_need_none() -> None:
    case = Case("weighted-score", [pinning("w", capacity=5 * GB, catalogue=MODELS)])
    with pytest.raises(ModelTooLarge):
        case.decide()
    assert case.decide("phi-2").worker_id == "w"
