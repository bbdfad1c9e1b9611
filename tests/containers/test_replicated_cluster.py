"""The compose cluster with 2 gateways, 3 coordinators and 3 etcd members: one of each may die. The tests run in this order."""

import pytest

from tests.containers.stack import BUILD_DEADLINE_S, COORDINATORS, SIDECARS, STACK_DEADLINE_S, WORKERS, Stack, eventually, succeed
from tests.containers.stack_client import MODEL, OWN_MODEL, all_live, generate, generate_through_gateway, load_on

pytestmark = [
    pytest.mark.sweep(0),
    pytest.mark.containers,
    pytest.mark.theory,  # several coordinators as processes are among the slow tests
    pytest.mark.timeout(STACK_DEADLINE_S),
    pytest.mark.xdist_group("stack"),
]  # the first test builds and starts the stack


def test_every_coordinator_knows_every_worker(replicated_stack: Stack) -> None:
    for target in replicated_stack.targets:
        eventually(lambda target=target: all_live(replicated_stack, through=target), what=f"three workers at {target}")  # type: ignore[misc]
    assert generate(replicated_stack, MODEL).completion_tokens == 16


@pytest.mark.parametrize("service", [*COORDINATORS, "etcd-1"])
def test_the_others_keep_serving_whichever_one_dies(replicated_stack: Stack, service: str) -> None:
    replicated_stack.compose("kill", service)
    assert generate(replicated_stack, MODEL).completion_tokens == 16
    replicated_stack.compose("up", "--detach", "--wait", "--no-build", service)


def test_the_hosts_accounts_cannot_reach_etcd(replicated_stack: Stack) -> None:
    network = f"{replicated_stack.project}_etcd"
    bridge = "br-" + succeed("docker", "network", "inspect", "--format", "{{.Id}}", network)[:12]
    assert not succeed("ip", "-4", "route", "show", "dev", bridge)
    assert replicated_stack.inspect("etcd-2", "{{range $name, $_ := .NetworkSettings.Networks}}{{$name}}{{end}}") == network


def test_either_gateway_serves_the_users_model_at_the_same_port(replicated_stack: Stack) -> None:
    gateways = replicated_stack.compose("ps", "--quiet", "gateway").split()
    assert len(gateways) == 2
    scraped = 'sum(up{job="roost-gateway"})'
    for gateway in gateways:
        succeed("docker", "kill", gateway)
        assert generate_through_gateway(replicated_stack, OWN_MODEL)
        eventually(lambda: replicated_stack.value(scraped) == 1 or None, what="one gateway")
        succeed("docker", "start", gateway)
        eventually(lambda: replicated_stack.value(scraped) == 2 or None, what="both gateways")


def test_images_are_upgraded_under_load_and_nothing_fails(replicated_stack: Stack) -> None:
    replicated_stack.compose("build", "--quiet", settings={"ROOST_REVISION": "next"}, deadline_s=BUILD_DEADLINE_S)
    listing = ("ps", "--quiet", "gateway", *COORDINATORS, *WORKERS, *SIDECARS)
    before = set(replicated_stack.compose(*listing).split())
    environment = replicated_stack.environment
    del environment["COMPOSE_FILE"]  # as after a start with -f
    with load_on(replicated_stack):
        succeed("deploy/upgrade.sh", environment=environment, deadline_s=BUILD_DEADLINE_S)
    assert len(set(replicated_stack.compose(*listing).split()) - before) == len(before)
