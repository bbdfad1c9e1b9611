"""A built-in simulated model never answers for a name that is real anywhere in the cluster."""

import random

import pytest
from placement_cases import GB, worker

from roost.cluster.decision import PlacementRequest
from roost.cluster.errors import NoWorkers, UnknownModel
from roost.cluster.models.builtin_models import builtin_catalogue
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CatalogueModel
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.effects import ResultEffect
from roost.scheduler.inputs import Forgotten, Reported
from roost.scheduler.load_targets import LoadRequest, load_targets
from roost.scheduler.registry import policy_names

NAME = "mistral-7b"
BUILT_IN = tuple(builtin_catalogue().catalogue_models(0.0))
REAL = (CatalogueModel(NAME, "llama-server", 5 * GB),)
ALIASED = (CatalogueModel("mine", "llama-server", 5 * GB, aliases=(NAME,)),)


def cluster(*states, own=BUILT_IN, policy="expected-wait"):
    decider = Decider(ClusterView(catalogue=own), SchedulerConfig("d", policy), rng=random.Random(1))
    for state in (worker("simulating", NAME, catalogue=BUILT_IN), *states):
        decider.handle_event(Reported(state, is_streamed=True), 0.0)
    return decider


def chosen(decider):
    return decider.schedule(PlacementRequest("r", NAME), 5.0).worker_id


def test_it_still_answers_if_no_real_model_has_its_name() -> None:
    assert chosen(cluster()) == "simulating"


@pytest.mark.parametrize("policy", policy_names())
@pytest.mark.parametrize("catalogue", [REAL, ALIASED], ids=["name", "alias"])
def test_a_cold_real_model_is_chosen_over_the_loaded_simulated_one(catalogue, policy) -> None:
    decider = cluster(worker("real", catalogue=catalogue), policy=policy)
    assert {chosen(decider) for _ in range(20)} == {"real"}


@pytest.mark.parametrize("catalogue", [REAL, ALIASED], ids=["name", "alias"])
def test_it_does_not_step_in_when_the_real_worker_drains_or_leaves(catalogue) -> None:
    decider = cluster(worker("real", catalogue=catalogue, is_draining=True))
    with pytest.raises(NoWorkers):
        chosen(decider)
    decider.handle_event(Forgotten("real"), 1.0)
    with pytest.raises((NoWorkers, UnknownModel)):
        chosen(decider)


def test_a_request_for_a_model_in_the_schedulers_catalogue_waits_for_a_real_worker() -> None:
    decider = cluster(own=REAL)
    decider.schedule(PlacementRequest("r", NAME, may_queue=True), 5.0)
    decider.handle_timer(6.0)
    decider.handle_event(Reported(worker("real", catalogue=REAL), is_streamed=True), 7.0)
    assert [each.result.worker_id for each in decider.effects() if isinstance(each, ResultEffect)] == ["real"]


def test_a_load_command_loads_the_real_model() -> None:
    view = cluster(worker("real", catalogue=REAL)).view
    assert load_targets(view, LoadRequest(NAME), lambda _: 0, lambda _: True).to_load == ("real",)
