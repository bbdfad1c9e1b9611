"""The container's health check against a real server."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest
from certificates import NEEDS_OPENSSL, files_of, make_certificates
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_health.v1.health import HealthServicer

from roost.infra.health_call import check_health
from roost.infra.rpc.server_tls import server_credentials
from roost.service.healthcheck import DEADLINE_S, main

SERVING = health_pb2.HealthCheckResponse.SERVING
NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING


@pytest.fixture
def server() -> Iterator[tuple[str, HealthServicer]]:
    """A server's address and its health, which the test sets."""
    health = HealthServicer()
    rpc_server = grpc.server(ThreadPoolExecutor(1))
    health_pb2_grpc.add_HealthServicer_to_server(health, rpc_server)
    port = rpc_server.add_insecure_port("127.0.0.1:0")
    rpc_server.start()
    yield f"127.0.0.1:{port}", health
    rpc_server.stop(None).wait()


def test_a_serving_server_is_healthy(server: tuple[str, HealthServicer], capsys: pytest.CaptureFixture[str]) -> None:
    target, health = server
    health.set("", SERVING)
    assert main([target]) == 0
    assert capsys.readouterr().out == f"{target} SERVING\n"


def test_a_server_that_reports_not_serving_is_not_healthy(server: tuple[str, HealthServicer], capsys: pytest.CaptureFixture[str]) -> None:
    target, health = server
    health.set("", NOT_SERVING)
    assert main([target]) == 1
    assert "NOT_SERVING" in capsys.readouterr().out


def test_a_single_service_can_be_checked(server: tuple[str, HealthServicer]) -> None:
    target, health = server
    health.set("", NOT_SERVING)
    health.set("roost.v1.Worker", SERVING)
    assert main([target, "--service", "roost.v1.Worker"]) == 0
    assert check_health(target, service="roost.v1.Nothing", deadline_s=DEADLINE_S).status == "NOT_FOUND"


@NEEDS_OPENSSL
def test_a_mutual_tls_server_is_checked_with_the_certificates_from_the_environment(tmp_path: Path) -> None:
    make_certificates(tmp_path)
    health = HealthServicer()
    health.set("", SERVING)
    server = grpc.server(ThreadPoolExecutor(1))
    health_pb2_grpc.add_HealthServicer_to_server(health, server)
    port = server.add_secure_port("127.0.0.1:0", server_credentials(files_of(tmp_path, "server")))
    server.start()
    try:
        target, client_tls = f"localhost:{port}", files_of(tmp_path, "client")
        assert main([target, "--tls-authority", str(client_tls.authority)], {}) == 1
        files = {f"ROOST_TLS_{name.upper()}": str(getattr(client_tls, name)) for name in ("authority", "certificate", "key")}
        assert main([target], files) == 0
        assert main([target], {name: f'"{path}"' for name, path in files.items()}) == 0  # as `docker run --env-file` has them
        assert main([target], {}) == 1
    finally:
        server.stop(None).wait()


def test_an_unreachable_server_is_not_healthy(capsys: pytest.CaptureFixture[str], dead_address: str) -> None:
    assert main([dead_address]) == 1
    assert "UNAVAILABLE" in capsys.readouterr().out


def test_the_environments_proxy_is_not_used(server: tuple[str, HealthServicer], monkeypatch: pytest.MonkeyPatch, dead_address: str) -> None:
    target, health = server
    health.set("", SERVING)
    monkeypatch.setenv("http_proxy", f"http://{dead_address}")
    monkeypatch.setenv("no_proxy", "")
    assert check_health(target, deadline_s=DEADLINE_S).is_serving


def test_a_missing_address_is_wrong_usage() -> None:
    with pytest.raises(SystemExit) as rejected:
        main([])
    assert rejected.value.code == 2
