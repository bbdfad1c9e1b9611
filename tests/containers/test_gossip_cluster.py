"""The compose cluster without a coordinator: any sidecar serves, and no failure stops the others. The tests run in this order."""

import asyncio
import re
from functools import partial

import pytest

from roost.client.gossip import GossipClient, Membership
from tests.containers.stack import SIDECARS, STACK_DEADLINE_S, WORKERS, Stack, eventually, run
from tests.containers.stack_client import (
    MAY_BE_EMPTY,
    MODEL,
    MODELS,
    OWN_MODEL,
    all_live,
    generate,
    generate_through_gateway,
    has_numbers,
    liveness,
    load_on,
    queries_of,
    stops_cleanly,
)

pytestmark = [
    pytest.mark.sweep(0),
    pytest.mark.containers,
    pytest.mark.timeout(STACK_DEADLINE_S),
    pytest.mark.xdist_group("stack"),
]  # the first test builds and starts the stack


def statuses(stack: Stack, through: str) -> dict[str, str]:
    """Return each member's status as this sidecar sees it. Runs in process, like `Stack.state`."""

    async def call() -> Membership:
        async with GossipClient(through) as client:
            return await client.members()

    return {member.node_id: member.status.value for member in asyncio.run(call()).members}


def everywhere_live(stack: Stack) -> bool | None:
    """Return True if each sidecar responds and sees all 3 members."""
    return all(all_live(stack, through=target) for target in stack.targets) or None


def test_every_sidecar_knows_every_worker_and_there_is_no_coordinator(gossip_stack: Stack) -> None:
    assert {gossip_stack.inspect(service, "{{.State.Health.Status}}") for service in (*SIDECARS, *WORKERS)} == {"healthy"}
    assert "coordinator" not in gossip_stack.compose("ps", "--all", "--services").split()
    eventually(lambda: everywhere_live(gossip_stack), what="three live workers in every view")
    for target in gossip_stack.targets:
        assert statuses(gossip_stack, target) == dict.fromkeys(WORKERS, "alive")


def test_text_of_a_real_model_comes_through_any_sidecar(gossip_stack: Stack) -> None:
    first = generate(gossip_stack, MODEL, through=gossip_stack.targets[0])
    assert (first.cache, first.completion_tokens) == ("cold_start", 16)

    def is_hit_through_all() -> bool | None:
        responses = [generate(gossip_stack, MODEL, through=target) for target in gossip_stack.targets]
        return {(response.worker_id, response.cache, response.text) for response in responses} == {
            (first.worker_id, "hit", first.text)
        } or None

    eventually(is_hit_through_all, what="every sidecar sends the request to the worker that has the model")


def test_the_gateway_serves_the_users_folder_and_its_commands_say_what_gossip_lacks(gossip_stack: Stack) -> None:
    assert generate_through_gateway(gossip_stack, OWN_MODEL)
    assert OWN_MODEL in gossip_stack.execute("models")
    with pytest.raises(AssertionError, match="NOT_SERVED_HERE"):
        gossip_stack.execute("api-keys", "revoke", "any")


def test_operator_commands_reach_any_worker_through_any_sidecar(gossip_stack: Stack) -> None:
    for worker in WORKERS:
        loaded = gossip_stack.manage("load", MODEL, "--worker", worker, "--coordinator", "sidecar-1:7846")
        assert loaded.returncode == 0, loaded.stderr


def test_under_load_every_panel_has_data_and_nothing_fails(gossip_stack: Stack) -> None:
    queries = queries_of("control", "queues").items()
    of_others = re.compile("roost_report|roost_database|roost_gateway|roost_refusals")  # this load goes through no gateway
    missing = {query: title for query, title in queries if not of_others.search(query) and title not in MAY_BE_EMPTY}
    assert len(missing) > 10

    def all_have_data() -> bool | None:
        for query in [query for query in missing if has_numbers(gossip_stack.query(query))]:
            del missing[query]
        return None if missing else True

    with load_on(gossip_stack, rate=3):  # so that there are queues
        try:
            eventually(all_have_data, what="data for every panel")
        except AssertionError as failure:
            failure.add_note(f"panels without data: {missing}")
            raise


def test_a_worker_that_dies_gets_nothing_and_comes_back(gossip_stack: Stack) -> None:
    victim = generate(gossip_stack, MODEL).worker_id
    assert run("docker", "kill", gossip_stack.container(victim)).returncode == 0

    def is_not_live(target: str) -> bool | None:
        return liveness(gossip_stack, through=target)[victim] != "live" or None

    for target in gossip_stack.targets:
        eventually(partial(is_not_live, target), what="not live")
    responses = [generate(gossip_stack, model, max_tokens=4) for model in MODELS]
    assert victim not in {response.worker_id for response in responses}
    gossip_stack.compose("start", victim)
    eventually(lambda: everywhere_live(gossip_stack), what=f"{victim} is live again")


def test_a_sidecar_that_dies_is_suspect_then_dead_and_the_others_keep_scheduling(gossip_stack: Stack) -> None:
    victim, (_, *others) = WORKERS[0], gossip_stack.targets
    assert run("docker", "kill", gossip_stack.container(SIDECARS[0])).returncode == 0

    def is_one_of(target: str, *expected: str) -> bool | None:
        return statuses(gossip_stack, target)[victim] in expected or None

    for target in others:
        eventually(partial(is_one_of, target, "suspect", "dead"), what=f"{victim} is suspect")
        eventually(partial(is_one_of, target, "dead"), what=f"{victim} is dead")
        assert generate(gossip_stack, MODEL, through=target).worker_id != victim
    assert generate(gossip_stack, MODEL).completion_tokens == 16, "the first target is gone and the command takes the next"
    firing = 'ALERTS{alertname="RoostSidecarDown", alertstate="firing"}'
    eventually(lambda: gossip_stack.query(firing) or None, what="the alert fires")
    gossip_stack.compose("start", SIDECARS[0])
    eventually(lambda: everywhere_live(gossip_stack), what=f"{victim} is live again, in every view")


def test_alerts_are_evaluated_without_errors(gossip_stack: Stack) -> None:
    response = gossip_stack.prometheus("rules")
    assert isinstance(response, dict)
    rules = [rule for group in response["groups"] for rule in group["rules"]]
    assert {rule["name"] for rule in rules if rule["health"] != "ok"} == set()
    assert "RoostSidecarDown" in {rule["name"] for rule in rules}


def test_all_sidecars_can_be_restarted_at_once(gossip_stack: Stack) -> None:
    gossip_stack.compose("restart", *SIDECARS)
    eventually(lambda: everywhere_live(gossip_stack), what="one cluster again")
    assert generate(gossip_stack, MODEL).completion_tokens == 16


def test_everything_stops_cleanly(gossip_stack: Stack) -> None:
    stops_cleanly(gossip_stack, *WORKERS)
    stops_cleanly(gossip_stack, *SIDECARS)
