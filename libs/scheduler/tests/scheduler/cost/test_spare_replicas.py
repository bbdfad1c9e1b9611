"""Which of a model's replicas count as spare. Each worker has memory for one model."""

from dataclasses import replace
from itertools import permutations

import pytest
from placement_cases import GB, MODELS, Case, timings, worker

from roost.cluster.decision import PlacementRequest
from roost.cluster.worker_state import ModelFailure, ModelPhase, ModelStatus
from roost.scheduler.policies.choice import Deferral, QueueState

BUSY, NEWCOMER = "llama-7b", "phi-2"
READY = ModelStatus(BUSY, ModelPhase.READY, 13 * GB)
LOADING = ModelStatus(BUSY, ModelPhase.LOADING, 13 * GB, ready_in_s=50.0)
STATUSES = {
    "working": replace(READY, in_flight=1),
    "idle": READY,
    "failing": READY,
    "silent": replace(READY, overdue_s=20.0),
    "blocked": replace(READY, overdue_s=20.0, in_flight=1),
    "loading": LOADING,
    "awaited": replace(LOADING, queued=2),
}
HARDWARE = {"memory_capacity_bytes": 14 * GB, "memory_used_bytes": 13 * GB, "timings": timings(llama_7b=(4.0, 60.0)), "slots": 2}


def holder(number, kind, **fields):
    failing = {BUSY: ModelFailure(0, 2, "no output", may_be_healthy=True)} if kind == "failing" else {}
    return worker(f"w{number}", models={BUSY: STATUSES[kind]}, failing=failing, **HARDWARE, **fields)


def cluster(kinds):
    case = Case("expected-wait", [holder(number, kind) for number, kind in enumerate(kinds)])
    for model in (BUSY, NEWCOMER):
        case.placer.record_arrival(PlacementRequest("r", model), 0.0)
    return case


def giving_way(case, kinds):
    found = case.placer.plan_context.costs.claims.displacement_for(PlacementRequest("r", NEWCOMER), only_spares=True)
    return found and kinds[int(found.worker.node_id[1:])]


@pytest.mark.parametrize(
    ("kinds", "expected"),
    [
        (("working", "loading"), "loading"),
        (("working", "working", "loading"), "loading"),
        (("working", "awaited"), "awaited"),
        (("awaited", "loading"), "loading"),
        (("working", "silent"), "silent"),
        (("idle", "failing"), "failing"),
        (("idle", "idle", "silent"), "silent"),
        (("loading", "silent"), "silent"),
        (("working", "working", "blocked"), "working"),
        (("working", "blocked"), None),
        (("loading",), None),
    ],
)
def test_the_replica_that_serves_least_gives_way_whatever_its_workers_name(kinds, expected):
    for order in sorted(set(permutations(kinds))):
        assert giving_way(cluster(order), order) == expected, order


@pytest.mark.parametrize("stuck", ["silent", "failing"])
def test_a_stuck_replica_does_not_make_the_working_one_cheap_to_evict(stuck):
    for kinds in permutations(("idle", stuck)):
        assert cluster(kinds).decide(NEWCOMER).worker_id == f"w{kinds.index(stuck)}"
        assert cluster(kinds).decide(NEWCOMER, excluded=[f"w{kinds.index(stuck)}"]).spare_copies == ()


def test_the_only_working_replica_is_kept_from_spares_until_another_works_again():
    case = cluster(("working", "silent"))
    claims = case.placer.plan_context.costs.claims
    assert claims.keeps_from_spare(BUSY)
    case.view.apply(holder(1, "working", sequence=2), 0.1, is_streamed=True)
    assert not claims.keeps_from_spare(BUSY)


@pytest.mark.parametrize(("prompt_tokens", "is_commanded"), [(1000, True), (5000, False)])
def test_a_prompt_beyond_the_context_displaces_no_replica_before_a_worker_has_counted_it(prompt_tokens, is_commanded):
    catalogue = tuple(replace(each, context_tokens=4096) for each in MODELS)
    case = Case("expected-wait", [holder(number, "working", catalogue=catalogue) for number in range(2)])
    request = PlacementRequest("r", NEWCOMER, prompt_tokens=prompt_tokens)
    case.placer.record_arrival(request, 0.0)
    choice = case.placer.choose(request, QueueState(can_send_commands=True))
    assert (isinstance(choice, Deferral) and bool(choice.in_place_of)) == is_commanded
