"""The metrics port, as Prometheus and browsers use it."""

import socket
import ssl
import struct
import urllib.request
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path

import pytest
from certificates import NEEDS_OPENSSL, files_of, identity_certificate, make_certificates
from hang_timeout import HANG_TIMEOUT_S
from prometheus_client import CollectorRegistry, Counter

from roost.infra.auth.guard import AccessConfig
from roost.infra.auth.roles import Role
from roost.infra.auth.tokens import line_for, new_token
from roost.infra.process.startup import PortTaken
from roost.infra.telemetry.exposition import MetricsEndpoint, serve_metrics


def fetch(port: int) -> str:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=HANG_TIMEOUT_S) as response:
        return str(response.read(), "utf-8")


def test_the_metrics_endpoint_can_be_probed_without_a_body(registry: CollectorRegistry) -> None:
    Counter("roost_test_total", "For the test.", registry=registry).inc(3)
    with (
        serve_metrics(registry, MetricsEndpoint("127.0.0.1")) as exposition,
        closing(HTTPConnection("127.0.0.1", exposition.port, timeout=HANG_TIMEOUT_S)) as client,
    ):
        client.request("HEAD", "/metrics")
        response = client.getresponse()
        assert (response.status, response.headers.get_content_type(), response.read()) == (200, "text/plain", b"")
        assert int(response.headers["Content-Length"]) == len(fetch(exposition.port))


async def test_metrics_are_served_while_the_event_loop_is_busy(registry: CollectorRegistry) -> None:
    Counter("roost_test_total", "For the test.", registry=registry).inc(3)
    with serve_metrics(registry, MetricsEndpoint("127.0.0.1")) as exposition:
        text = fetch(exposition.port)  # blocks the loop: the answer must come from another thread
    assert "roost_test_total 3.0" in text
    with pytest.raises(OSError, match="refused"):
        fetch(exposition.port)


def test_a_taken_metrics_port_is_an_error_that_names_the_flag(registry: CollectorRegistry) -> None:
    with (
        serve_metrics(registry, MetricsEndpoint("127.0.0.1")) as first,
        pytest.raises(PortTaken) as caught,
        serve_metrics(registry, MetricsEndpoint("127.0.0.1", first.port)),
    ):
        pass
    assert f"127.0.0.1:{first.port}" in str(caught.value)
    assert "--metrics-port" in str(caught.value)


def test_of_several_ports_the_first_free_one_is_taken(registry: CollectorRegistry) -> None:
    with (
        serve_metrics(registry, MetricsEndpoint("127.0.0.1")) as first,
        serve_metrics(registry, MetricsEndpoint("127.0.0.1", first.port, ports=10)) as second,
    ):
        assert first.port < second.port < first.port + 10


def test_an_idle_connection_does_not_keep_others_waiting(registry: CollectorRegistry) -> None:
    with serve_metrics(registry, MetricsEndpoint("127.0.0.1")) as exposition, socket.create_connection(("127.0.0.1", exposition.port)):
        fetch(exposition.port)


def test_a_disconnect_before_the_request_is_not_an_error(registry: CollectorRegistry, capfd: pytest.CaptureFixture[str]) -> None:
    with serve_metrics(registry, MetricsEndpoint("127.0.0.1")) as exposition:
        for _ in range(20):
            with socket.create_connection(("127.0.0.1", exposition.port)) as leaving:
                leaving.setsockopt(
                    socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
                )  # closes with a reset, as many port checks do
        fetch(exposition.port)
    assert capfd.readouterr().err == ""


@pytest.mark.parametrize(
    "head",
    [b"HTTP/1.0\r\n", b"HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade, close\r\nUpgrade: h2c\r\n"],
    ids=["1.0", "upgrade"],
)
def test_old_clients_and_those_that_offer_an_upgrade_get_the_metrics(registry: CollectorRegistry, head: bytes) -> None:
    Counter("roost_test_total", "For the test.", registry=registry).inc(3)
    with (
        serve_metrics(registry, MetricsEndpoint("127.0.0.1")) as exposition,
        socket.create_connection(("127.0.0.1", exposition.port), HANG_TIMEOUT_S) as client,
    ):
        client.sendall(b"GET /metrics " + head + b"\r\n")
        client.shutdown(socket.SHUT_WR)
        with client.makefile("rb") as response:
            assert response.read().count(b"roost_test_total 3.0\n") == 1


def test_a_client_that_never_ends_its_request_is_dropped(registry: CollectorRegistry, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("roost.infra.telemetry.exposition.SCRAPE_TIMEOUT_S", 0.05)
    with (
        serve_metrics(registry, MetricsEndpoint("127.0.0.1")) as exposition,
        socket.create_connection(("127.0.0.1", exposition.port), HANG_TIMEOUT_S) as client,
        suppress(ConnectionResetError),
    ):
        client.sendall(b"GET /metrics HTTP/1.1\r\n")
        assert client.recv(1) == b""


def scrape(port: int, folder: Path, token: str = "", certificate: str = "") -> tuple[int, bytes]:
    """Status and body of /metrics by HTTPS, with a token, a certificate, or neither."""
    context = ssl.create_default_context(cafile=folder / "authority.pem")
    if certificate:
        context.load_cert_chain(folder / f"{certificate}.pem", folder / f"{certificate}.key")
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    with closing(HTTPSConnection("localhost", port, timeout=30, context=context)) as client:
        client.request("GET", "/metrics", headers=headers)
        response = client.getresponse()
        return response.status, response.read()


@NEEDS_OPENSSL
def test_over_tls_metrics_require_authentication(registry: CollectorRegistry, tmp_path: Path) -> None:
    make_certificates(tmp_path)
    identity_certificate(tmp_path, "prometheus", "spiffe://roost/client/prometheus")
    token, tokens = new_token(), tmp_path / "tokens"
    tokens.write_text(line_for(token, Role.CLIENT, "prometheus"))
    tokens.chmod(0o600)
    Counter("roost_test_total", "For the test.", registry=registry).inc(3)
    endpoint = MetricsEndpoint("127.0.0.1", tls=files_of(tmp_path, "server"), access=AccessConfig(has_certificates=True, tokens=tokens))
    with (
        serve_metrics(registry, endpoint) as exposition,
        socket.create_connection(("127.0.0.1", exposition.port)),
    ):  # never starts the TLS handshake
        for status, body in (scrape(exposition.port, tmp_path, token), scrape(exposition.port, tmp_path, certificate="prometheus")):
            assert (status, b"roost_test_total 3.0" in body) == (200, True)
        for rejected in (scrape(exposition.port, tmp_path), scrape(exposition.port, tmp_path, "roost-nobodys")):
            assert (rejected[0], b"roost_" in rejected[1]) == (401, False)
        with pytest.raises((HTTPException, OSError)):
            fetch(exposition.port)


@NEEDS_OPENSSL
def test_over_tls_metrics_are_public_if_authentication_is_off(registry: CollectorRegistry, tmp_path: Path) -> None:
    make_certificates(tmp_path)
    with serve_metrics(registry, MetricsEndpoint("127.0.0.1", tls=files_of(tmp_path, "server"))) as exposition:
        assert scrape(exposition.port, tmp_path)[0] == 200
