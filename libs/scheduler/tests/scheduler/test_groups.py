"""A request for a group gets the first model that can start it within the bound."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from roost.cluster.catalogue import CatalogueError, parse_catalogue
from roost.cluster.decision import PlacementRequest
from roost.cluster.errors import NoWorkers
from roost.cluster.models.groups import GROUP, ModelGroup
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import MIN_READY_IN_S, CatalogueModel, ModelPhase, ModelStatus, ModelTiming, WorkerState
from roost.infra.codec.catalogue import catalogue_from_wire, catalogue_to_wire
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.effects import LoadEffect, ResultEffect
from roost.scheduler.inputs import Reported, StreamLost
from roost.scheduler.queueing.model_queue import Ticket
from roost.scheduler.recording.catalogue_json import catalogue_from_json, catalogue_to_json
from roost.scheduler.recording.request_json import request_from_json, request_to_json
from roost.scheduler.registry import policy_names

GB = 10**9
LOAD_S = 60.0
MODELS = {name: CatalogueModel(name, "simulated", GB, context_tokens=1000 * at) for at, name in enumerate(("large", "small", "other"), 1)}
CHAT = ModelGroup(("large", "small"))


def worker(name, *ready, offers=tuple(MODELS), spaces=1, busy=0, **fields):
    return WorkerState(
        name,
        {each: ModelStatus(each, ModelPhase.READY, GB) for each in ready},
        busy_slots=busy,
        slots=4,
        address=f"{name}:1",
        memory_capacity_bytes=spaces * GB,
        memory_used_bytes=len(ready) * GB,
        timings={each: ModelTiming(2.0, LOAD_S) for each in MODELS},
        catalogue=tuple(MODELS[each] for each in offers),
        **fields,
    )


def cluster(*workers, policy="expected-wait", **groups):
    own = [CatalogueModel(name, GROUP, 0, group=group) for name, group in (groups or {"chat": CHAT}).items()]
    decider = Decider(ClusterView(catalogue=own), SchedulerConfig("d", policy, can_send_commands=True), rng=random.Random(1))
    for state in workers:
        decider.handle_event(Reported(state, is_streamed=True), 0.0)
    decider.effects()
    return decider


def ask(decider, now=1.0, name="r", model="chat", **fields):
    return decider.schedule(PlacementRequest(name, model, may_queue=True, **fields), now)


def loads(decider):
    return [(each.node_id, each.model) for each in decider.effects() if isinstance(each, LoadEffect)]


@pytest.mark.parametrize("policy", policy_names())
def test_the_preferred_model_serves_if_it_is_ready(policy):
    decision = ask(cluster(worker("w1", "large", "small", spaces=2), policy=policy))
    assert (decision.model, decision.has_fallback) == ("large", True)


def test_a_ready_substitute_serves_while_the_preferred_model_loads_into_free_memory():
    decider = cluster(worker("w1", "small"), worker("w2"))
    decision = ask(decider)
    assert (decision.model, decision.worker_id) == ("small", "w1")
    assert "large" in decision.reason
    assert loads(decider) == [("w2", "large")]
    assert ask(decider, 2.0).model == "small"
    assert loads(decider) == []


def test_a_bound_above_the_load_time_waits_for_the_preferred_model():
    assert ask(cluster(worker("w1", "small"), worker("w2"), chat=replace(CHAT, max_wait_s=2 * LOAD_S))).model == "large"


def test_the_shortest_wait_wins_if_none_is_within_the_bound():
    loading = replace(worker("w1"), models={"small": ModelStatus("small", ModelPhase.LOADING, GB, ready_in_s=20.0)}, memory_used_bytes=GB)
    assert ask(cluster(loading, worker("w2"))).model == "small"


def test_a_load_time_that_is_only_guessed_or_has_passed_does_not_count_as_short():
    unmeasured = [replace(each, timings={}) for each in (worker("w1", "small"), worker("w2"))]
    assert ask(cluster(*unmeasured)).model == "small"
    overdue = replace(worker("w2"), models={"large": ModelStatus("large", ModelPhase.LOADING, GB, ready_in_s=MIN_READY_IN_S)})
    assert ask(cluster(worker("w1", "small"), overdue)).model == "small"


def test_a_dry_run_loads_nothing():
    decider = cluster(worker("w1", "small"), worker("w2"))
    assert decider.preview(PlacementRequest("r", "chat"), 1.0).model == "small"
    assert loads(decider) == []


@pytest.mark.parametrize("max_wait_s", [0.0, 5.0])
def test_only_sustained_demand_evicts_a_busy_model_for_the_preferred_one(max_wait_s):
    def swaps(every_s):
        decider, found = (
            cluster(worker("w1", "small", offers=["small"]), worker("w2", "other"), chat=replace(CHAT, max_wait_s=max_wait_s)),
            [],
        )
        for now in range(1, 2000):
            ask(decider, now, model="other")
            if now % every_s == 0:
                assert ask(decider, now).model == "small"
            if found := loads(decider):
                break
        return found

    assert swaps(2) == [("w2", "large")]
    assert swaps(600) == []


def test_failed_models_are_skipped_and_the_last_has_no_fallback():
    decider = cluster(worker("w1", "large", "small", spaces=2))
    decision = ask(decider, failed_models=("large",))
    assert (decision.model, decision.has_fallback) == ("small", False)
    with pytest.raises(NoWorkers):
        ask(decider, failed_models=("large", "small"))


def test_a_prompt_known_to_exceed_a_context_skips_that_model():
    assert ask(cluster(worker("w1", "large", "small", spaces=2)), prompt_tokens=1500).model == "small"


def test_a_queued_request_moves_to_another_model_when_its_only_worker_is_lost():
    decider = cluster(worker("w1", "large", offers=["large"], busy=4), worker("w2", "small", offers=["small"]))
    ticket = ask(decider)
    assert isinstance(ticket, Ticket)
    assert request_from_json(request_to_json(ticket.request)) == ticket.request
    decider.handle_event(StreamLost("w1", 0, 0), 1.1)
    while decider.dispatcher.count:
        now = decider.next_timer()
        decider.handle_timer(now)
    [result] = [each.result for each in decider.effects() if isinstance(each, ResultEffect)]
    assert result.model == "small"
    assert now < 1.0 + CHAT.max_wait_s


def test_weights_split_requests_and_a_retry_keeps_its_side():
    groups = {"canary": ModelGroup(("large", "small", "other"), weights=(9, 1, 0)), "chat": ModelGroup(("canary",))}
    decider = cluster(worker("w1", *MODELS, spaces=3), **groups)
    chosen = [decider.preview(PlacementRequest(f"r{number % 1000}", "chat"), 1.0).model for number in range(2000)]
    assert chosen[:1000] == chosen[1000:]
    assert Counter(chosen[:1000]) == pytest.approx({"large": 900, "small": 100}, abs=30)


def test_a_cycle_across_two_catalogues_still_ends():
    decider = cluster(worker("w1", "small"), chat=ModelGroup(("inner",)), inner=ModelGroup(("chat", "small")))
    assert ask(decider).model == "small"


ENTRY = 'engine = "simulated"\nsource = "published"\nsize = 1\n'
TWO = f'[models.a]\n{ENTRY}aliases = ["first"]\n[models.b]\n{ENTRY}'


def test_a_group_keeps_its_settings_in_reports_and_recordings():
    models = parse_catalogue(TWO + '[groups."v1.5"]\nmodels = ["first", "b"]\nweights = [1, 0.5]\nmax_wait_s = 2', "f").catalogue_models()
    assert models[-1].group == ModelGroup(("first", "b"), 2.0, (1.0, 0.5))
    assert catalogue_from_wire(catalogue_to_wire(models)) == catalogue_from_json(catalogue_to_json(models)) == models


@pytest.mark.parametrize(
    ("text", "key", "line"),
    [
        ('[groups.g]\nmodels = ["a", "c"]', "groups.g.models", 11),
        ('[groups.g]\nmodels = ["h"]\n[groups.h]\nmodels = ["a", "g"]', "groups.g.models", 11),
        ('[groups.g]\nmodels = ["g"]', "groups.g.models", 11),
        ('[groups.g]\nmodels = ["a", "a"]', "groups.g.models", 11),
        ("[groups.g]\nmodels = 5", "groups.g.models", 11),
        ("[groups.g]", "groups.g.models", 10),
        ('[groups.first]\nmodels = ["b"]', "groups.first", 10),
        ('[groups.v1.5]\nmodels = ["b"]', "groups.v1.5", 10),
        ('[groups.g]\nmodels = ["a"]\nmax_wait_s = nan', "groups.g.max_wait_s", 12),
        ('[groups.g]\nmodels = ["a"]\nmax_wait = 1', "groups.g.max_wait", 12),
        ('[groups.g]\nmodels = ["a", "b"]\nweights = [1]', "groups.g.weights", 12),
        ('[groups.g]\nmodels = ["a", "b"]\nweights = [0, 0]', "groups.g.weights", 12),
        ('[groups.g]\nmodels = ["a", "b"]\nweights = [2, -1]', "groups.g.weights", 12),
    ],
)
def test_a_mistake_in_a_group_names_its_key_and_line(text, key, line):
    with pytest.raises(CatalogueError) as raised:
        parse_catalogue(TWO + text, "models.toml")
    assert (raised.value.problem.partition(":")[0], raised.value.line) == (key, line)


@pytest.mark.parametrize("name", ["talk", "own"])
def test_a_request_that_came_before_a_worker_reported_its_alias_or_group_does_not_stay_queued(name):
    decider = cluster()
    assert isinstance(ask(decider, model=name), Ticket)
    decider.dispatcher.bind(1.5)
    catalogue = (replace(MODELS["large"], aliases=("talk",)), CatalogueModel("own", GROUP, 0, group=ModelGroup(("large",))))
    decider.handle_event(Reported(replace(worker("w1", "large"), catalogue=catalogue), is_streamed=True), 2.0)
    [result] = [each.result for each in decider.effects() if isinstance(each, ResultEffect)]
    if name == "own":
        assert isinstance(result, NoWorkers)
        result = ask(decider, 2.1, model=name)
    assert result.worker_id == "w1"
