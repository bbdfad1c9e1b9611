"""A cluster that requires keys: its console and metrics need a credential, and only its owner manages it without one."""

from __future__ import annotations

import ipaddress
import json
import os
import shutil
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

import grpc
import httpx
import pytest
from hang_timeout import HANG_TIMEOUT_S
from prometheus_client import CollectorRegistry, Counter

from roost.cluster.errors import NotAllowed, NotIdentified
from roost.service.auth import callers, owner
from roost.service.auth.api_keys import KeyRing, new_key
from roost.service.auth.guard import AccessConfig
from roost.service.auth.http_guard import HttpCaller, HttpGuard
from roost.service.auth.roles import Role
from roost.service.rpc.listeners import Front
from roost.service.rpc.server import ServiceBinding, rpc_server
from roost.service.telemetry.exposition import MetricsEndpoint, serve_metrics
from roost.service.telemetry.metrics import ServiceMetrics

SETTINGS = {"shop": {"tenant": "shop"}, "limited": {"tenant": "shop", "models": ["small"]}, "root": {"role": "operator"}}
KEYS = {name: new_key() for name in SETTINGS}
BEARER = {name: f"Bearer {secret}" for name, (secret, _) in KEYS.items()}


def requiring_keys(*, has_certificates: bool = False) -> AccessConfig:
    keys = KeyRing()
    keys.replace((name, json.dumps(SETTINGS[name]), details) for name, (_, details) in KEYS.items())
    return AccessConfig(keys=keys, requires_keys=True, has_certificates=has_certificates, is_insecure=True)


@pytest.mark.parametrize("has_certificates", [False, True])
@pytest.mark.parametrize("is_secure", [False, True])
def test_a_local_browser_needs_a_key(*, has_certificates: bool, is_secure: bool) -> None:
    guard, browser = HttpGuard(requiring_keys(has_certificates=has_certificates)), HttpCaller("127.0.0.1", is_secure=is_secure)
    for authorization in ("", "Bearer sk-placeholder", "Bearer roost-key-unknown", "Basic cm9vdA=="):
        with pytest.raises(NotIdentified):
            guard.identify(browser._replace(authorization=authorization))
    assert [guard.identify(browser._replace(authorization=BEARER[name])).role for name in ("shop", "root")] == [Role.CLIENT, Role.OPERATOR]


def test_a_key_reads_only_its_own_metrics_and_the_scrape_token_reads_all(tmp_path: Path) -> None:
    registry, file = CollectorRegistry(), tmp_path / "state/metrics.token"
    counter = Counter("tokens", "tokens", ("tenant", "model"), registry=registry)
    series = [("shop", "small"), ("shop", "large"), ("research", "small")]
    for labels in series:
        counter.labels(*labels).inc()
    other = CollectorRegistry()  # of another service in the process
    Counter("loads", "loads", ("model",), registry=other).labels("large").inc()
    with (
        serve_metrics(registry, MetricsEndpoint("127.0.0.1", access=requiring_keys(), token_file=file), others=[other]) as server,
        httpx.Client(trust_env=False) as http,
    ):

        def read(authorization: str, **headers: str) -> object:
            response = http.get(f"http://127.0.0.1:{server.port}/metrics", headers={"Authorization": authorization, **headers})
            return (
                sum(line.startswith(("tokens_total{", "loads_total{")) for line in response.text.splitlines())
                if response.is_success
                else response.status_code
            )

        token = f"Bearer {file.read_text().strip()}"
        assert [read(each) for each in ("", "Bearer wrong", *BEARER.values())] == [401, 401, 2, 1, 4]
        assert read(token, Host="gateway.example") == 4
        assert file.stat().st_mode & 0o077 == 0
        file.write_text("")
        assert [read(token), read("Bearer")] == [401, 401]


@pytest.fixture
def connection() -> Iterator[tuple[socket.socket, int]]:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        yield client, server.getsockname()[1]


def become_another_user(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the server take itself for another user than the one who connects."""
    other = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: other)


@pytest.mark.parametrize("source", ["proc", "lsof"])
def test_the_user_of_an_open_connection_is_found(source: str, connection: tuple[socket.socket, int]) -> None:
    if not (sys.platform == "linux" if source == "proc" else shutil.which("lsof")):
        pytest.skip(f"this machine has no {source}")
    (client, port), users = connection, getattr(owner, f"users_from_{source}")
    address = ipaddress.ip_address("127.0.0.1"), client.getsockname()[1]
    assert set(users(address, port)) == {os.geteuid()}
    assert set(users(address, port + 1)) == set()
    client.close()
    assert set(users(address, port)) == set()


def test_only_the_owner_opens_a_console_without_a_key(connection: tuple[socket.socket, int], monkeypatch: pytest.MonkeyPatch) -> None:
    guard = HttpGuard(AccessConfig(is_owner_only=True))
    browser = HttpCaller("127.0.0.1", port=connection[0].getsockname()[1], server_port=connection[1])
    assert guard.identify(browser).role is Role.OPERATOR
    become_another_user(monkeypatch)
    with pytest.raises(NotAllowed):
        guard.identify(browser)


@pytest.mark.parametrize("front", ["native", "grpc"])
async def test_another_user_of_the_machine_is_only_a_client(front: Front, monkeypatch: pytest.MonkeyPatch) -> None:
    methods = ("Admin/PutEntry", "Admin/ListEntries", "Coordinator/ReportLoad", "Worker/Drain", "Records/GetUsage")

    async def role(request: bytes, context: object) -> bytes:
        return getattr(callers.caller.get(), "role", Role.MONITOR).value.encode()

    def add(server: grpc.aio.Server) -> None:
        for service in {each.partition("/")[0] for each in methods}:
            handlers = {each.partition("/")[2]: grpc.unary_unary_rpc_method_handler(role) for each in methods if each.startswith(service)}
            server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(f"roost.v1.{service}", handlers),))

    async def outcome(channel: grpc.aio.Channel, method: str) -> object:
        try:
            return await channel.unary_unary(f"/roost.v1.{method}")(b"", timeout=HANG_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            return error.code()

    metrics, access = ServiceMetrics("test", CollectorRegistry()).grpc, AccessConfig(is_owner_only=True)
    services = [ServiceBinding("roost.v1.Admin", add)]
    async with (
        rpc_server(host="127.0.0.1", port=0, services=services, metrics=metrics, access=access, front=front) as server,
        grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as channel,
    ):
        assert [await outcome(channel, method) for method in methods] == [b"operator"] * 5
        become_another_user(monkeypatch)
        assert [await outcome(channel, method) for method in methods] == [*[grpc.StatusCode.PERMISSION_DENIED] * 4, b"client"]
