"""The console of a running coordinator, over HTTP."""

import asyncio
import http.client
import json
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest
from coordinator_peers import Cluster, running_cluster
from hang_timeout import HANG_TIMEOUT_S
from pydantic import ValidationError

from roost.coordinator.settings import CoordinatorSettings
from roost.infra.telemetry.logs import flush


@contextmanager
def open_response(port: int, path: str, **headers: str) -> Iterator[http.client.HTTPResponse]:
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=HANG_TIMEOUT_S)) as connection:
        connection.request("GET", path, headers=headers)
        yield connection.getresponse()


async def get(cluster: Cluster, path: str, **headers: str) -> tuple[int, str, http.client.HTTPMessage]:
    def http_get() -> tuple[int, str, http.client.HTTPMessage]:
        with open_response(cluster.running.metrics_port, path, **headers) as got:
            return got.status, got.read().decode(), got.headers

    return await asyncio.to_thread(http_get)


async def first_frame(cluster: Cluster, path: str = "/console/events", **headers: str) -> dict[str, object]:
    def http_get() -> dict[str, object]:
        with open_response(cluster.running.metrics_port, path, **headers) as got:
            assert (got.status, got.getheader("Content-Type")) == (200, "text/event-stream")
            frame = json.loads(got.readline().removeprefix(b"data: "))
            assert isinstance(frame, dict)
            return frame

    return await asyncio.to_thread(http_get)


async def test_the_page_may_run_only_its_own_script() -> None:
    async with running_cluster() as cluster:
        for path, kind in (("/console/", "text/html"), ("/console/console.js", "text/javascript"), ("/console/console.css", "text/css")):
            status, text, headers = await get(cluster, path)
            assert (status, headers["Content-Type"]) == (200, f"{kind}; charset=utf-8")
            assert "script-src 'self';" in headers["Content-Security-Policy"]
            assert "http://" not in text.replace("http://www.w3.org/2000/svg", "")
            assert "https://" not in text
        for path in ("/", "/console"):
            assert (await get(cluster, path))[2]["Location"] == "/console/"
        assert (await get(cluster, "/console/no-such-page"))[0] == 404
        assert "roost_build_info" in (await get(cluster, "/metrics"))[1]


async def test_the_stream_shows_workers_and_the_last_requests_to_the_operator() -> None:
    async with running_cluster(policy="expected-wait") as cluster, cluster.worker("worker-1", ready=["sim-a"]):
        await cluster.schedule("sim-a", request_id="mine", prefix_blocks=[7, 8])
        frame = await first_frame(cluster)
        assert (frame["who"], frame["plane"], frame["models"]) == ("coordinator", "central", ["sim-a"])
        assert [request[1:5] for request in frame["told"]] == [["mine", "sim-a", "worker-1", "serve"]]  # type: ignore[attr-defined]
        status, text, _ = await get(cluster, "/console/explain?request_id=mine")
        [decision] = json.loads(text)["decisions"]
        assert (status, decision["response"]["worker_id"]) == (200, "worker-1")
        assert "prefix" not in text  # prompt hashes are not exposed


async def test_other_roles_see_the_cluster_but_not_its_requests(tmp_path: Path) -> None:
    audit = tmp_path / "audit.jsonl"
    async with running_cluster(audit_log=audit, owner_only=False) as cluster, cluster.worker("worker-1", ready=["sim-a"]):
        await cluster.schedule("sim-a", request_id="mine")
        proxy_headers = {"X-Forwarded-For": "203.0.113.7"}
        frame = await first_frame(cluster, **proxy_headers)
        assert (frame["models"], frame["told"]) == (["sim-a"], 0)
        status, text, _ = await get(cluster, "/console/explain?request_id=mine", **proxy_headers)
        assert (status, "may not call" in text) == (403, True)
        assert (await get(cluster, "/console/explain?request_id=mine"))[0] == 200
    flush()
    explained = [json.loads(line) for line in audit.read_text().splitlines()]
    assert [(line["role"], line["on"], line["result"]) for line in explained] == [
        ("client", {"request_id": "mine"}, "refused"),
        ("operator", {"request_id": "mine"}, "done"),
    ]


@pytest.mark.parametrize(
    ("query", "status", "words"),
    [
        ("explain?request_id=nobody", 404, "nobody"),
        ("explain?request_id=%07", 400, "request_id"),
        ("events?first=%3Cscript%3E", 400, "first"),
    ],
)
async def test_a_query_that_cannot_be_served_gets_the_reason(query: str, status: int, words: str) -> None:
    async with running_cluster() as cluster:
        got, text, _ = await get(cluster, f"/console/{query}")
        assert (got, words in json.loads(text)["problem"]) == (status, True)


async def test_an_open_console_ends_with_the_process() -> None:
    async with running_cluster() as cluster:
        with ExitStack() as stack:
            # In a thread, because the server needs this event loop to respond.
            watched = await asyncio.to_thread(stack.enter_context, open_response(cluster.running.metrics_port, "/console/events"))
            assert watched.status == 200
            stopping = asyncio.create_task(cluster.stop())
            assert await asyncio.to_thread(watched.read)
            await stopping


@pytest.mark.parametrize("url", ["javascript:alert(1)", "127.0.0.1:9180", "http://", "http://[bad"])
def test_the_link_to_a_gateways_console_must_be_an_http_url(url: str) -> None:
    with pytest.raises(ValidationError, match="gateway_console"):
        CoordinatorSettings(gateway_console=url)
