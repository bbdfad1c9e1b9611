"""Which callers of a container count as its host."""

import socket

import pytest

from roost.service.auth.callers import is_local_peer
from roost.service.auth.docker_host import VARIABLE, DockerHost, find_docker_host
from roost.service.auth.guard import AccessConfig
from roost.service.auth.http_guard import HttpGuard
from roost.service.auth.roles import Role

ROUTER, NEIGHBOUR = "198.51.100.1", "198.51.100.7"
ROUTES = """\
Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT
eth0\t00000000\t016433C6\t0003\t0\t0\t0\t00000000\t0\t0\t0
eth0\t006433C6\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0
"""


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setattr(socket, "gethostbyname", {"gateway.docker.internal": "192.168.65.1"}.get)
    (tmp_path / "proc/net").mkdir(parents=True)
    (tmp_path / "proc/net/route").write_text(ROUTES)
    return tmp_path


def test_outside_compose_the_router_is_another_machine(root):
    assert find_docker_host({}, root) == DockerHost()


@pytest.mark.parametrize(("published_on", "is_trusted"), [("127.0.0.1", True), ("[::1]", True), ("0.0.0.0", False), ("10.0.0.5", False)])
def test_the_api_trusts_the_router_only_while_it_is_published_on_loopback(root, published_on, is_trusted):
    host = find_docker_host({VARIABLE: published_on}, root)
    assert host.at_console == {ROUTER}
    assert is_local_peer(f"ipv4:{ROUTER}:5000", host.at_api) == is_trusted
    assert not is_local_peer(f"ipv4:{NEIGHBOUR}:5000", host.at_api)


def test_docker_desktop_has_a_second_router(root):
    (root / "proc/sys/kernel").mkdir(parents=True)
    (root / "proc/sys/kernel/osrelease").write_text("6.10.14-linuxkit\n")
    assert find_docker_host({VARIABLE: "127.0.0.1"}, root).at_console == {ROUTER, "192.168.65.1"}


@pytest.mark.parametrize(
    ("change", "role"),
    [
        ({}, Role.OPERATOR),
        ({"REMOTE_ADDR": NEIGHBOUR}, Role.CLIENT),
        ({"HTTP_HOST": "rebound.example:9180"}, Role.CLIENT),
        ({"HTTP_X_FORWARDED_FOR": "10.0.0.9"}, Role.CLIENT),
    ],
)
def test_only_a_browser_on_the_host_is_an_operator(change, role):
    guard = HttpGuard(AccessConfig(host_addresses=frozenset({ROUTER})))
    request = {"REMOTE_ADDR": ROUTER, "HTTP_HOST": "127.0.0.1:9180"} | change
    assert guard.identify(guard.caller_of(request)).role is role
