"""Without credentials, only the user who runs a service manages it."""

import asyncio
import ipaddress
import os
import shutil
import socket
import sys
from contextlib import ExitStack, asynccontextmanager

import grpc
import httpx
import pytest
from hang_timeout import HANG_TIMEOUT_S
from prometheus_client import CollectorRegistry, Counter

from roost.cluster.errors import NotAllowed
from roost.infra.auth import callers, owner
from roost.infra.auth.guard import AccessConfig
from roost.infra.auth.http_guard import HttpCaller, HttpGuard
from roost.infra.auth.roles import Role
from roost.infra.rpc.server import ServiceBinding, rpc_server
from roost.infra.settings import ServiceSettings
from roost.infra.telemetry.exposition import MetricsEndpoint, serve_metrics
from roost.infra.telemetry.metrics import ServiceMetrics

MANAGING = ("Admin/PutEntry", "Admin/ListEntries", "Coordinator/ReportLoad", "Worker/Drain")
REQUESTING = ("Scheduler/Schedule", "Worker/Forward", "Scheduler/GetClusterState")
DENIED = grpc.StatusCode.PERMISSION_DENIED


@pytest.fixture
def connection():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        yield client, server.getsockname()[1]


def become_another_user(monkeypatch):
    """Let the server take itself for another user than the one who connects."""
    other = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: other)


@pytest.mark.parametrize("source", ["proc", "lsof"])
def test_the_user_of_an_open_connection_is_found(source, connection):
    if not (sys.platform == "linux" if source == "proc" else shutil.which("lsof")):
        pytest.skip(f"this machine has no {source}")
    (client, port), users = connection, getattr(owner, f"users_from_{source}")
    address = ipaddress.ip_address("127.0.0.1"), client.getsockname()[1]
    assert users(port)[address] == os.geteuid()
    assert address not in users(port + 1)
    client.close()
    assert address not in users(port)


async def test_callers_that_arrive_together_each_get_their_own_verdict():
    with socket.create_server(("127.0.0.1", 0)) as server, ExitStack() as stack:
        clients = [stack.enter_context(socket.create_connection(server.getsockname())) for _ in range(20)]
        peers = [f"ipv4:127.0.0.1:{client.getsockname()[1]}" for client in clients]
        for client in clients[1::2]:
            client.close()
        lookups = owner.OwnerLookups()
        found = await asyncio.gather(*(lookups.is_owner(peer, server.getsockname()[1]) for peer in peers))
    assert found == [True, False] * 10


def test_only_the_owners_own_browser_is_an_operator(connection, monkeypatch):
    guard = HttpGuard(AccessConfig())
    browser = HttpCaller("127.0.0.1", "localhost:9180", port=connection[0].getsockname()[1], server_port=connection[1])
    assert guard.identify(browser).role is Role.OPERATOR
    for change in ({"is_proxied": True}, {"host": "nas.lan"}, {"address": "203.0.113.7"}):
        assert guard.identify(browser._replace(**change)).role is Role.CLIENT
    become_another_user(monkeypatch)
    assert guard.identify(browser).role is Role.CLIENT
    with pytest.raises(NotAllowed):
        HttpGuard(AccessConfig(is_owner_only=True)).identify(browser)


def test_open_metrics_name_no_tenant_and_no_web_page_reads_them(monkeypatch):
    registry, other = CollectorRegistry(), CollectorRegistry()  # of two services in one process
    Counter("tokens", "tokens", ("tenant",), registry=registry).labels("acme-legal").inc()
    Counter("loads", "loads", ("model",), registry=other).labels("chat").inc()
    endpoint = MetricsEndpoint("127.0.0.1", access=ServiceSettings().access)
    with serve_metrics(registry, endpoint, others=[other]) as server, httpx.Client(trust_env=False) as http:

        def read(**headers):
            text = http.get(f"http://127.0.0.1:{server.port}/metrics", headers={"connection": "close", **headers}).text
            return [word for word in ("acme-legal", "chat") if word in text]

        assert read() == ["acme-legal", "chat"]
        assert read(host="gpu.example.org") == ["chat"]
        for sign in ({"user-agent": "Mozilla/5.0 Gecko/20100101 Firefox/140.0"}, {"accept-language": "en"}):
            assert read(host="rebound.example", **sign) == []
        become_another_user(monkeypatch)
        assert read() == ["chat"]


@asynccontextmanager
async def role_server(access, front):
    """Yield a function that returns, for each method, the role that a new connection gets or the status of its refusal."""
    methods = (*MANAGING, *REQUESTING)

    async def role(request, context):
        return callers.caller.get().role.value.encode()

    def add(server):
        for service in {each.partition("/")[0] for each in methods}:
            handlers = {each.partition("/")[2]: grpc.unary_unary_rpc_method_handler(role) for each in methods if each.startswith(service)}
            server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(f"roost.v1.{service}", handlers),))

    async def outcome(channel, method):
        try:
            return await channel.unary_unary(f"/roost.v1.{method}")(b"", timeout=HANG_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            return error.code()

    async def outcomes():
        async with grpc.aio.insecure_channel(f"127.0.0.1:{server.port}", [("grpc.use_local_subchannel_pool", 1)]) as channel:
            return [await outcome(channel, method) for method in methods]

    metrics, services = ServiceMetrics("test", CollectorRegistry()).grpc, [ServiceBinding("roost.v1.Admin", add)]
    async with rpc_server(host="127.0.0.1", port=0, services=services, metrics=metrics, access=access, front=front) as server:
        yield outcomes


@pytest.mark.parametrize("front", ["native", "grpc"])
@pytest.mark.parametrize(("settings", "for_requests"), [({}, DENIED), ({"owner_only": False}, b"client")])
async def test_another_user_never_manages_and_by_default_runs_nothing(front, settings, for_requests, monkeypatch):
    async with role_server(ServiceSettings(**settings).access, front) as outcomes:
        assert await outcomes() == [b"operator"] * (len(MANAGING) + len(REQUESTING))
        become_another_user(monkeypatch)
        assert await outcomes() == [DENIED] * len(MANAGING) + [for_requests] * len(REQUESTING)
