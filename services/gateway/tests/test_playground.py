"""The playground and the traffic figures of the gateway's console, over HTTP, in front of a stand-in cluster."""

import asyncio
import contextlib
import json
import ssl

import httpx
import pytest
from certificates import NEEDS_OPENSSL
from client_peers import WorkerScript
from gateways import gateway_for
from hang_timeout import HANG_TIMEOUT_S
from structlog.testing import capture_logs

from roost.console.playground import MAX_BODY_BYTES, MAX_RESPONSE_BYTES, MAX_RUNNING, MAX_TOKENS
from roost.infra.auth.roles import Role
from roost.infra.auth.tokens import line_for, new_token
from roost.relay.sse import write_event
from roost.v1 import worker_pb2

PROMPT = {"model": "tiny", "prompt": "Hi", "max_tokens": 8}
JSON = {"content-type": "application/json"}


def console_client(running, token="", **options):
    headers = {"authorization": f"Bearer {token}"} if token else {}
    return httpx.AsyncClient(
        base_url=f"http://127.0.0.1:{running.metrics_port}/console/", headers=headers, timeout=HANG_TIMEOUT_S, **options
    )


async def events_of(response):
    async for line in response.aiter_lines():
        if line.startswith("data: "):
            yield json.loads(line.removeprefix("data: "))


async def run(http, **fields):
    return [event async for event in events_of(await http.post("playground", json=PROMPT | fields))]


def write_tokens(path, **roles):
    tokens = {name: new_token() for name in roles}
    path.write_text(
        "".join(line_for(tokens[name], role, name, "shop" if role is Role.CLIENT else "") + "\n" for name, role in roles.items())
    )
    path.chmod(0o600)
    return tokens


async def test_a_prompt_streams_its_routing_tokens_and_timings(cluster, running):
    worker = await cluster.add_worker("a")
    async with console_client(running) as http:
        assert (await http.get("playground")).json()["models"] == ["llama-7b", "tiny"]
        scheduled, accepted, *tokens, completed = await run(http)
        await run(http, chat=False)
    assert (scheduled["worker"], scheduled["action"], scheduled["reason"], accepted["cache"]) == ("a", "serve", "a has tiny ready", "hit")
    assert "".join(token["text"] for token in tokens) == "Hello, world"
    assert (completed["load_s"], completed["completion_tokens"]) == (0.5, 3)
    chat, raw = worker.calls
    assert (worker.requests[0].request_id, chat.sampling.max_tokens, chat.prompt.text, raw.prompt) == (
        scheduled["request_id"],
        8,
        "Hi",
        "Hi",
    )


async def test_a_failover_is_reported(cluster, running):
    await cluster.add_worker("a", WorkerScript(breaks_after=1))
    await cluster.add_worker("b")
    async with console_client(running) as http:
        events = await run(http)
    assert [(event["from"], event["worker"]) for event in events if event["kind"] == "resumed"] == [("a", "b")]
    assert "".join(event.get("text", "") for event in events) == "Hello, world"


@pytest.mark.parametrize("script", [WorkerScript(hangs_after=1), WorkerScript(never_responds=True)])
async def test_closing_the_connection_cancels_the_generation(cluster, running, script):
    worker = await cluster.add_worker("a", script)
    async with asyncio.timeout(HANG_TIMEOUT_S), console_client(running) as http:
        async with http.stream("POST", "playground", json=PROMPT):
            await worker.called.wait()
        await worker.cancelled.wait()


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"origin": "https://other.example", "sec-fetch-site": "cross-site"}, 403),
        ({"origin": "http://127.0.0.1:1", "sec-fetch-site": "same-site"}, 403),
        ({"origin": "https://other.example"}, 403),
        ({"origin": "null"}, 403),
        ({"host": "rebound.example:9180", "origin": "http://rebound.example:9180"}, 403),
        ({"host": "rebound.example:9180", "sec-fetch-site": "same-origin"}, 403),
        ({"x-forwarded-for": "203.0.113.7"}, 403),
        ({"content-type": "text/plain"}, 400),
        ({"host": "localhost:9180", "origin": "http://localhost:9180"}, 200),
    ],
)
async def test_only_the_consoles_own_page_on_this_machine_runs_prompts_without_authentication(cluster, running, headers, status):
    await cluster.add_worker("a")
    async with console_client(running) as http:
        response = await http.post("playground", content=json.dumps(PROMPT), headers=JSON | headers)
        preflight = await http.options("playground", headers=headers)
    assert (response.status_code, len(cluster.scheduler.requests)) == (status, int(status == 200))
    assert "access-control-allow-origin" not in preflight.headers


@pytest.mark.parametrize(
    ("body", "field"),
    [
        ("{", "body"),
        ("[]", "body"),
        pytest.param("[" * 50_000, "body", id="nested"),
        pytest.param(json.dumps(PROMPT | {"prompt": "x" * MAX_BODY_BYTES}), "body", id="large"),
        *((json.dumps(PROMPT | {field: value}), field) for field, value in [("model", 1), ("model", "\a"), ("prompt", ""), ("chat", "no")]),
        *((json.dumps(PROMPT | {"max_tokens": value}), "max_tokens") for value in (0, MAX_TOKENS + 1, True, None, 1.5)),
    ],
)
async def test_an_invalid_request_names_its_field(running, body, field):
    async with console_client(running) as http:
        response = await http.post("playground", content=body, headers=JSON)
    assert (response.status_code, response.json()["problem"].partition(":")[0]) == (400, field)


async def test_the_apis_body_limit_applies_if_it_is_smaller(cluster):
    async with gateway_for(cluster.scheduler.address, max_body_bytes=1024) as running, console_client(running) as http:
        assert (await http.post("playground", json=PROMPT | {"prompt": "x" * 1024})).status_code == 400


async def test_an_oversized_response_ends_with_an_error(cluster, running):
    await cluster.add_worker("a", WorkerScript(tokens=["x" * (MAX_RESPONSE_BYTES // 4)] * 5))
    async with console_client(running) as http:
        assert [event["kind"] for event in await run(http)][2:] == ["token", "token", "token", "error"]


async def test_only_a_few_prompts_run_at_once(cluster, running):
    await cluster.add_worker("a", WorkerScript(hangs_after=1))
    async with console_client(running) as http, contextlib.AsyncExitStack() as opened:
        for _ in range(MAX_RUNNING):
            await opened.enter_async_context(http.stream("POST", "playground", json=PROMPT))
        assert [event["reason"] for event in await run(http)] == ["no_capacity"]


@NEEDS_OPENSSL
async def test_roles_apply_as_in_the_api_and_denials_are_logged(cluster, server_tls, tmp_path):
    await cluster.add_worker("a")
    tokens = write_tokens(tmp_path / "tokens", app=Role.CLIENT, admin=Role.OPERATOR, scraper=Role.MONITOR, node=Role.WORKER)
    expected = {tokens["app"]: 200, tokens["admin"]: 200, tokens["scraper"]: 403, tokens["node"]: 403, new_token(): 401, "": 401}
    with capture_logs() as lines:
        async with gateway_for(cluster.scheduler.address, tokens=tmp_path / "tokens", **server_tls) as running:
            for token, status in expected.items():
                async with console_client(running, token) as http:
                    assert (await http.post("playground", json=PROMPT)).status_code == status
                    assert (await http.get("playground")).status_code == status
    assert [request.tenant for request in cluster.scheduler.requests] == ["shop", ""]
    assert sum(line["event"] == "call_refused" for line in lines) == 4


@NEEDS_OPENSSL
async def test_a_tenants_limit_is_shared_with_the_api_and_a_revoked_token_ends_its_prompt(cluster, server_tls, tmp_path):
    worker = await cluster.add_worker("a", WorkerScript(hangs_after=1))
    token = write_tokens(tmp_path / "tokens", app=Role.CLIENT)["app"]
    (tmp_path / "tenants").write_text("[shop]\nat_once = 1\n")
    async with (
        asyncio.timeout(HANG_TIMEOUT_S),
        gateway_for(cluster.scheduler.address, tokens=tmp_path / "tokens", tenants=tmp_path / "tenants", **server_tls) as running,
        console_client(running, token, verify=ssl.create_default_context(cafile=tmp_path / "authority.pem")) as http,
        http.stream("POST", "playground", json=PROMPT) as first,
    ):
        await worker.called.wait()
        assert [event["reason"] for event in await run(http)] == ["tenant_limit"]
        assert (await http.post(f"https://127.0.0.1:{running.http_port}/v1/completions", json=PROMPT)).status_code == 429
        write_tokens(tmp_path / "tokens", other=Role.OPERATOR)
        assert [event async for event in events_of(first)][-1]["reason"] == "not_identified"
        await worker.cancelled.wait()


@NEEDS_OPENSSL
async def test_over_tls_a_certificate_admits_the_consoles_page_but_no_other_site(cluster, server_tls, tmp_path):
    await cluster.add_worker("a")
    tls = {**server_tls, "tls_authority": tmp_path / "authority.pem"}
    context = ssl.create_default_context(cafile=tmp_path / "authority.pem")
    context.load_cert_chain(tmp_path / "client.pem", tmp_path / "client.key")
    async with gateway_for(cluster.scheduler.address, metrics_tls=True, **tls) as running, httpx.AsyncClient(verify=context) as http:
        for site, status in {"same-origin": 200, "cross-site": 403}.items():
            headers = {"sec-fetch-site": site, "host": "gateway.example"}
            url = f"https://127.0.0.1:{running.metrics_port}/console/playground"
            assert (await http.post(url, json=PROMPT, headers=headers, timeout=HANG_TIMEOUT_S)).status_code == status


async def test_a_stopping_gateway_ends_a_prompt_with_an_error(cluster):
    worker = await cluster.add_worker("a", WorkerScript(hangs_after=1))
    async with asyncio.timeout(HANG_TIMEOUT_S), contextlib.AsyncExitStack() as opened:
        async with gateway_for(cluster.scheduler.address) as running:
            response = asyncio.create_task(run(await opened.enter_async_context(console_client(running))))
            await worker.called.wait()
        assert (await response)[-1]["reason"] == "server_stopping"


async def test_a_request_that_is_sent_again_in_another_form_is_counted_once(cluster, running, monkeypatch):
    """The gateway does not know that the model has no HTTP server, so the worker must say so."""
    monkeypatch.setattr("roost.gateway.backend.may_have_http_server", lambda _: True)
    await cluster.add_worker("a")
    api = f"http://127.0.0.1:{running.http_port}/v1"
    async with console_client(running) as http:
        assert (await http.post(f"{api}/completions", json={**PROMPT, "prompt": ["x"], "n": 2})).status_code == 200
        assert (await http.post(f"{api}/rerank", json=PROMPT)).status_code == 400  # this route has no fallback
        metrics = (await http.get(f"http://127.0.0.1:{running.metrics_port}/metrics")).text.splitlines()
        async with http.stream("GET", "events") as stream, contextlib.aclosing(events_of(stream)) as frames:
            traffic = (await anext(frames))["totals"]["traffic"]
    assert (traffic["finished"], sum(dict(traffic["errors"]).values())) == (2, 0)
    assert sum(float(line.split()[-1]) for line in metrics if line.startswith("roost_gateway_requests_total")) == 2
    assert "roost_gateway_running 0.0" in metrics


async def test_a_prompt_that_is_rerun_is_counted_once(cluster, running):
    tokens = ("A first token that is long enough to show a restart", ".")
    await cluster.add_worker("a", WorkerScript(tokens, breaks_after=1), WorkerScript(tokens))
    restart = write_event({"choices": [{"index": 0, "delta": {"content": tokens[0]}}]})
    started = worker_pb2.ForwardResponse(http=worker_pb2.HttpChunk(body=restart, status=200, stream=True, continuation=True))
    await cluster.add_worker("b", WorkerScript(tokens, events=(started,)), WorkerScript(tokens))
    async with console_client(running) as http:
        events = await run(http)
        metrics = (await http.get(f"http://127.0.0.1:{running.metrics_port}/metrics")).text.splitlines()
    assert "".join(event.get("text", "") for event in events) == "".join(tokens)
    assert [event["kind"] for event in events].count("scheduled") == 3
    assert sum(float(line.split()[-1]) for line in metrics if line.startswith("roost_gateway_requests_total")) == 1


async def test_the_console_counts_requests_and_failures_as_the_dashboards_do(cluster):
    worker = await cluster.add_worker("a", WorkerScript(), WorkerScript(), WorkerScript(never_responds=True))
    async with (
        asyncio.timeout(HANG_TIMEOUT_S),
        gateway_for(cluster.scheduler.address, max_requests=1) as running,
        console_client(running) as http,
    ):
        api = f"http://127.0.0.1:{running.http_port}/v1/completions"
        assert [(await http.post(api, json=PROMPT | {"model": model})).status_code for model in ("tiny", "lama-7b", "")] == [200, 404, 400]
        await run(http)
        worker.called.clear()
        async with http.stream("POST", "playground", json=PROMPT):
            await worker.called.wait()
            assert (await http.post(api, json=PROMPT)).status_code == 429
        await worker.cancelled.wait()
        async with http.stream("GET", "events") as stream, contextlib.aclosing(events_of(stream)) as frames:
            traffic = (await anext(frames))["totals"]["traffic"]
    assert dict(traffic["errors"]) == {"no_capacity": 1}
    assert (traffic["finished"], traffic["first_tokens"]) == (6, 2)
    assert 0 < traffic["ttft_p50_s"] <= traffic["ttft_p95_s"]
