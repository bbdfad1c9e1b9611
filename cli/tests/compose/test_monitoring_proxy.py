"""The proxy in front of Prometheus, Grafana and Alertmanager."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import httpx
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from hang_timeout import HANG_TIMEOUT_S

from roost.cli.compose.monitoring_proxy import MonitoringProxy
from roost.cli.doctor.monitoring import check_grafana, check_prometheus

BODY = b"x" * 1_000_000


async def echo(request: web.BaseRequest) -> web.StreamResponse:
    """Respond with the whole request, or with each message of a WebSocket."""
    if "upgrade" in request.headers:
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        async for message in socket:
            await socket.send_str(message.data.upper())
        return socket
    return web.Response(
        body=f"{request.raw_path} {request.headers}".encode() + await request.read(), headers={"Set-Cookie": "session=adas"}
    )


@asynccontextmanager
async def proxied(token_file: Path | None = None) -> AsyncIterator[httpx.AsyncClient]:
    async with (
        RawTestServer(echo) as service,
        await MonitoringProxy(f"http://127.0.0.1:{service.port}", token_file).listen("127.0.0.1", 0) as server,
    ):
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


async def test_paths_and_bodies_pass_unchanged_and_each_request_of_a_connection_is_checked() -> None:
    async with proxied() as client:
        response = await client.post("/a%2Fb?query=up%7Bjob%3D%22x%22%7D", content=BODY)
        client.cookies.clear()
        assert b"adas" not in (await client.get("/")).content
        assert (await client.get("/", headers={"origin": "null"})).status_code == 403
    assert response.content.startswith(b"/a%2Fb?query=up%7Bjob%3D%22x%22%7D ")
    assert response.content.endswith(BODY)
    assert response.cookies["session"] == "adas"


async def test_a_websocket_passes_only_from_the_services_own_pages() -> None:
    async with proxied() as client, aiohttp.ClientSession() as browser:
        async with browser.ws_connect(str(client.base_url)) as socket:
            await socket.send_str("live")
            assert await socket.receive_str() == "LIVE"
        with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
            await browser.ws_connect(str(client.base_url), origin="http://page.example")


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
