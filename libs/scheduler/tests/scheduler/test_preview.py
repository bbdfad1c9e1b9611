"""A preview returns the real decision and has no side effects."""

import random

import pytest
from placement_cases import MODELS, UNEQUAL, Case, idle_workers, timings, worker

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.errors import DeadlineImpossible, ModelTooLarge, NoWorkers, UnknownModel
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import WorkerState
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.explain.records import DecisionRecords
from roost.scheduler.inputs import Reported
from roost.scheduler.registry import policy_names


class RepeatableRandom(random.Random):
    """A random source that always returns the same value."""

    def random(self) -> float:
        return 0.5

    def randrange(self, stop: int, /) -> int:  # type: ignore[override]
        return stop // 2


def decider_of(policy: str) -> Decider:
    config = SchedulerConfig(scheduler_id="d", policy=policy)
    decider = Decider(ClusterView(catalogue=MODELS), config, rng=RepeatableRandom(5), records=DecisionRecords())
    for state in UNEQUAL:
        decider.handle_event(Reported(state, is_streamed=True), 0.0)
    return decider


def numbered_request(number: int) -> PlacementRequest:
    return PlacementRequest(f"r{number}", "phi-2" if number % 3 else "llama-7b", priority=number % 10)


@pytest.mark.parametrize("policy", policy_names())
def test_repeated_previews_do_not_change_decisions(policy: str) -> None:
    def decisions(previews: int) -> list[object]:
        decider = decider_of(policy)
        made: list[object] = []
        for number in range(24):
            for _ in range(previews):
                decider.preview(numbered_request(number + 1), 0.1 * number)
            made.append(decider.schedule(numbered_request(number), 0.1 * number))
        return [*made, decider.snapshot().placer, decider.placer.statistics.total_requests, decider.effects()]

    assert decisions(0) == decisions(3)


@pytest.mark.parametrize("policy", policy_names())
def test_a_preview_matches_the_next_decision(policy: str) -> None:
    decider = decider_of(policy)
    for number in range(12):
        previewed, made = decider.preview(numbered_request(number), 1.0), decider.schedule(numbered_request(number), 1.0)
        assert isinstance(made, Decision)
        assert (previewed.worker_id, previewed.action, previewed.estimated_wait_s) == (made.worker_id, made.action, made.estimated_wait_s)
        assert (previewed.decision_id, previewed.request_id, previewed.policy) == ("", f"r{number}", policy)


@pytest.mark.parametrize(
    ("workers", "request_", "rejection"),
    [
        ([worker("w")], PlacementRequest("r", "lama-7b"), UnknownModel),
        ([], PlacementRequest("r", "llama-7b"), NoWorkers),
        ([worker("w", memory_capacity_bytes=1)], PlacementRequest("r", "llama-7b"), ModelTooLarge),
        (
            [worker("w", loading={"llama-7b": 9.0}, timings=timings(llama_7b=(1.0, 9.0)))],
            PlacementRequest("r", "llama-7b", deadline_s=0.5),
            DeadlineImpossible,
        ),
    ],
)
def test_a_preview_is_rejected_as_the_request_would_be(
    workers: list[WorkerState], request_: PlacementRequest, rejection: type[Exception]
) -> None:
    placer = Case("expected-wait", workers).placer
    with pytest.raises(rejection):
        placer.preview(request_, 0.0)
    with pytest.raises(rejection):
        placer.decide(request_, 0.0)


def test_a_preview_reserves_no_capacity() -> None:
    case = Case("least-loaded", idle_workers(2, "llama-7b"))
    case.placer.preview(PlacementRequest("r", "llama-7b"), 0.0)
    assert (case.placer.reservations, case.placer.statistics.total_requests) == (0, 0)
