"""Which callers of a container count as its host."""

import socket

import pytest
from starlette.requests import Request

from roost.infra.auth.docker_host import VARIABLE, find_host_addresses
from roost.infra.auth.guard import AccessConfig
from roost.infra.auth.http_guard import HttpGuard
from roost.infra.auth.roles import Role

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
    assert not find_host_addresses({}, root)


def test_docker_desktop_has_a_second_router(root):
    (root / "proc/sys/kernel").mkdir(parents=True)
    (root / "proc/sys/kernel/osrelease").write_text("6.10.14-linuxkit\n")
    assert find_host_addresses({VARIABLE: "127.0.0.1"}, root) == {ROUTER, "192.168.65.1"}


@pytest.mark.parametrize(
    ("address", "headers", "is_local"),
    [(ROUTER, [], True), (NEIGHBOUR, [], False), (ROUTER, [(b"x-forwarded-for", b"10.0.0.9")], False)],
)
def test_a_browser_on_the_host_is_local_but_no_operator(address, headers, is_local):
    guard = HttpGuard(AccessConfig(host_addresses=frozenset({ROUTER})))
    scope = {"type": "http", "client": (address, 0), "server": (ROUTER, 0), "state": {}}
    browser = guard.caller_of(Request(scope | {"headers": [(b"host", b"127.0.0.1:9180"), *headers]}))
    assert (browser.is_local, guard.identify(browser).role) == (is_local, Role.CLIENT)
