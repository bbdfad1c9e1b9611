"""The proxy in front of Prometheus, Grafana and Alertmanager."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import httpx
import pytest
from hang_timeout import HANG_TIMEOUT_S

from roost.cli.compose.monitoring_proxy import MonitoringProxy
from roost.cli.doctor.monitoring import check_grafana, check_prometheus

BODY = b"x" * 1_000_000


async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Respond with the whole request."""
    head = await reader.readuntil(b"\r\n\r\n")
    body = await reader.readexactly(len(BODY) if head.startswith(b"POST") else 0)
    writer.write(b"HTTP/1.1 200 OK\r\n\r\n" + head + body)
    writer.close()


@asynccontextmanager
async def proxied(token_file: Path | None = None) -> AsyncIterator[httpx.AsyncClient]:
    async with await asyncio.start_server(echo, "127.0.0.1", 0) as service:
        proxy = MonitoringProxy(*service.sockets[0].getsockname(), token_file)
        async with await asyncio.start_server(proxy.serve, "127.0.0.1", 0) as server:
            url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            async with httpx.AsyncClient(base_url=url, trust_env=False, timeout=None) as client:  # noqa: S113 - pytest ends a hang
                yield client


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 200),
        ({"host": "[::1]:3000"}, 200),
        ({"host": "grafana-proxy:3000"}, 200),
        ({"host": "localhost:3000", "origin": "http://localhost:3000"}, 200),
        ({"host": "localhost:3000", "origin": "http://localhost:8000"}, 403),
        ({"origin": "null"}, 403),
        ({"host": "page.example:3000", "origin": "http://page.example:3000"}, 403),
        ({"host": "127.0.0.1.page.example"}, 403),
    ],
)
async def test_only_the_services_own_pages_and_tools_pass(headers: dict[str, str], status: int) -> None:
    async with proxied() as client:
        assert (await client.get("/", headers=headers)).status_code == status


async def test_bodies_pass_whole_and_the_service_gets_one_request_per_connection() -> None:
    async with proxied() as client:
        received = (await client.post("/", content=BODY)).content
    assert received.endswith(b"Connection: close\r\n\r\n" + BODY)
    assert b"keep-alive" not in received


async def test_the_password_is_required_and_not_passed_on(tmp_path: Path) -> None:
    async with proxied(tmp_path / "token") as client:
        assert (await client.get("/")).status_code == 401
        (tmp_path / "token").write_text("right\n")
        assert (await client.get("/", auth=("ada", "wrong"))).status_code == 401
        assert (await client.get("/", headers={"authorization": "Basic ="})).status_code == 401
        response = await client.get("/", auth=("ada", "right"))
    assert response.status_code == 200
    assert b"authorization" not in response.content.lower()


async def test_a_token_of_the_service_passes_only_beside_the_password(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("right\n")
    login = {"authorization": "Bearer glsa_own"}
    async with proxied(tmp_path / "token") as client:
        assert (await client.get("/", headers=login)).status_code == 401
        assert (await client.get("/", headers=login | {"proxy-authorization": "Bearer wrong"})).status_code == 401
        response = await client.get("/", headers=login | {"proxy-authorization": "Bearer right"})
    assert b"glsa_own" in response.content
    assert b"right" not in response.content


@pytest.mark.parametrize("check", [check_grafana, check_prometheus])
async def test_the_doctor_names_the_way_past_the_password(tmp_path: Path, check) -> None:
    async with proxied(tmp_path / "token") as client:
        [finding] = await asyncio.to_thread(check, str(client.base_url), 1, HANG_TIMEOUT_S)
    assert "docker compose exec" in str(finding)


@pytest.mark.parametrize("check", [check_grafana, check_prometheus])
def test_the_doctor_does_not_print_a_urls_password(check, dead_address: str) -> None:
    for scheme in ("http://", ""):
        assert "hunter2" not in str(check(f"{scheme}ada:hunter2@{dead_address}", 1, HANG_TIMEOUT_S))
