"""A worker that has lost its GPU gets a model's requests only while no other worker has a GPU for it."""

import random
from dataclasses import replace

import pytest
from placement_cases import GB, worker

from roost.cluster.decision import PlacementRequest
from roost.cluster.errors import ModelLoadFailed
from roost.cluster.memory.pools import Footprint, MemoryPool
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CatalogueModel, ModelFailure
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.effects import ResultEffect
from roost.scheduler.inputs import Reported
from roost.scheduler.load_targets import LoadRequest, load_targets
from roost.scheduler.registry import policy_names

PROBLEM = "gpu0: failed to initialize CUDA: unknown error"
ON_CPU = CatalogueModel("m", "llama-server", 5 * GB)
ON_GPU = replace(ON_CPU, footprint=Footprint(1, 4 * GB, GB))
HOST = MemoryPool("host", 8 * GB)


def lost(*ready, model=ON_CPU):
    catalogue, pools = (replace(model, lacks_gpu=True),), (HOST, MemoryPool("gpu0", 0))
    return worker("lost", *ready, catalogue=catalogue, pools=pools, gpu_state="lost", gpu_problem=PROBLEM, preempts_background=True)


def healthy(gpu_state="ready", **fields):
    pools = (HOST, MemoryPool("gpu0", 24 * GB))
    return worker("healthy", catalogue=(ON_GPU,), pools=pools, gpu_state=gpu_state, preempts_background=True, **fields)


def cluster(*states, policy="expected-wait", own=()):
    decider = Decider(ClusterView(catalogue=own), SchedulerConfig("d", policy), rng=random.Random(1))
    for state in states:
        decider.handle_event(Reported(state, is_streamed=True), 0.0)
    return decider


def chosen(decider, **fields):
    return decider.schedule(PlacementRequest("r", "m", **fields), 0.5).worker_id


@pytest.mark.parametrize("policy", policy_names())
@pytest.mark.parametrize(
    "other", [healthy(), healthy(""), worker("healthy", catalogue=(ON_CPU,), gpu_state="ready")], ids=["gpu", "older", "unified"]
)
def test_a_cold_gpu_is_chosen_over_the_model_that_is_loaded_on_the_cpu(policy, other) -> None:
    decider = cluster(lost("m"), other, policy=policy)
    assert {chosen(decider) for _ in range(20)} == {"healthy"}


@pytest.mark.parametrize("max_copies", [0, 1])
@pytest.mark.parametrize("is_background", [False, True])
def test_requests_that_may_queue_go_to_the_gpu_too(is_background, max_copies) -> None:
    decider = cluster(lost("m"), healthy(), own=(replace(ON_CPU, max_copies=max_copies),))
    result = decider.schedule(PlacementRequest("r", "m", may_queue=True, is_background=is_background), 0.5)
    decider.handle_timer(2.0)
    results = [result, *(each.result for each in decider.effects() if isinstance(each, ResultEffect))]
    assert [each.worker_id for each in results if hasattr(each, "worker_id")] == ["healthy"]


@pytest.mark.parametrize(
    "others",
    [
        (),
        (healthy(is_draining=True),),
        (healthy(failing={"m": ModelFailure(failed_loads=3)}),),
        (worker("cpu", catalogue=(ON_CPU,), gpu_state="none"),),
    ],
    ids=["alone", "draining", "failing", "cpu"],
)
def test_the_cpu_answers_if_no_gpu_can(others) -> None:
    assert chosen(cluster(lost("m"), *others)) == "lost"


def test_a_retry_that_excludes_the_gpu_gets_the_cpu() -> None:
    assert chosen(cluster(lost(), healthy()), excluded=frozenset({"healthy"})) == "lost"


def test_a_model_that_still_runs_on_the_card_keeps_its_requests() -> None:
    assert chosen(cluster(replace(lost("m"), catalogue=(ON_GPU,)), healthy())) == "lost"


def test_the_worker_gets_requests_again_once_its_gpu_is_back() -> None:
    decider = cluster(lost("m"), healthy())
    back = replace(lost("m"), catalogue=(ON_GPU,), pools=healthy().pools, gpu_state="ready", gpu_problem="", sequence=2)
    decider.handle_event(Reported(back, is_streamed=True), 0.1)
    assert chosen(decider) == "lost"


@pytest.mark.parametrize("model", [ON_GPU, replace(ON_CPU, size_bytes=9 * GB)], ids=["needs-a-gpu", "too-large-for-ram"])
def test_a_model_that_fits_nowhere_else_is_rejected_with_the_message_and_the_remedy(model) -> None:
    decider = cluster(lost(model=model))
    with pytest.raises(ModelLoadFailed, match=f"{PROBLEM}.*nvidia_uvm"):
        chosen(decider)
    with pytest.raises(ModelLoadFailed, match=PROBLEM):
        load_targets(decider.view, LoadRequest("m"), lambda _: 0, lambda _: True)


def test_a_load_command_goes_to_the_gpu() -> None:
    view = cluster(lost("m"), healthy()).view
    assert load_targets(view, LoadRequest("m"), lambda _: 0, lambda _: True).to_load == ("healthy",)
