"""The openai engine against a stub of a failing server, through both RPCs. The shared suite runs against a real server."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from typing import cast

import pytest
from engine_subjects import API_KEY, openai_spec
from hang_timeout import HANG_TIMEOUT_S
from one_call import http_request
from server_calls import forward, text_of
from stub_model_server import CHUNK, FINISH, LISTING, StubServer, spec_of, stub_server

from roost.cluster.chat import Chat, ChatMessage
from roost.cluster.errors import EngineFailed, InvalidField, ModelLoadFailed, NoCapacity
from roost.relay.routes import HttpChunk
from roost.worker.engines.interface import Stalled
from roost.worker.engines.openai.engine import OpenAIEngine
from roost.worker.engines.openai.model import OpenAIModel
from roost.worker.engines.upstream.connections import open_client
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.engines.upstream.server import Server, TtftLimit
from roost.worker.engines.upstream.watch import ServerWatch


@pytest.mark.parametrize(
    ("status", "error"),
    [(400, InvalidField), (401, EngineFailed), (404, EngineFailed), (429, NoCapacity), (500, EngineFailed), (503, NoCapacity)],
)
async def test_a_server_rejection_is_propagated(stub: StubServer, engine: OpenAIEngine, status: int, error: type[Exception]) -> None:
    model = await engine.load(spec_of(stub))
    stub.responses["/v1/completions"] = (status, '{"error": {"message": "the stub refuses"}}')
    with pytest.raises(error, match="the stub refuses"):
        await text_of(forward(model))


@pytest.mark.parametrize(("name", "expected"), [("mine", "mine"), ("a\r\nx-admin: 1", None), ("", None)])
async def test_the_request_id_is_sent_to_the_server(stub: StubServer, engine: OpenAIEngine, name: str, expected: str | None) -> None:
    stub.responses["/v1/completions"] = (200, CHUNK + FINISH)
    model = await engine.load(openai_spec(stub.address))
    await text_of(forward(model, name))
    names = [line.partition(": ")[2] for line in stub.heads[-1].splitlines() if line.lower().startswith("x-request-id")]
    assert names == ([] if expected is None else [expected])
    assert "x-admin" not in stub.heads[-1]


async def test_the_retry_delay_comes_from_the_server(stub: StubServer, engine: OpenAIEngine) -> None:
    model = await engine.load(spec_of(stub))
    stub.responses["/v1/completions"], stub.headers = (429, "busy"), "Retry-After: 7\r\n"
    with pytest.raises(NoCapacity) as rejection:
        await text_of(forward(model))
    assert rejection.value.retry_after_s == 7.0


@pytest.mark.parametrize(
    ("status", "body", "words"),
    [(401, '{"error": "bad key"}', "TEST_KEY"), (500, "<html>oops</html>", "oops"), (200, '{"data": [{"id": "other"}]}', "it has other")],
)
async def test_a_server_that_cannot_serve_the_model_fails_the_load(
    stub: StubServer, engine: OpenAIEngine, status: int, body: str, words: str
) -> None:
    stub.responses["/v1/models"] = (status, body)
    with pytest.raises(ModelLoadFailed, match=words):
        await engine.load(spec_of(stub))


@pytest.mark.parametrize(("status", "body"), [(404, ""), (200, "{}"), (200, "no JSON"), (200, '{"data": [{"id": "tiny:latest"}]}')])
async def test_a_server_without_a_model_list_is_trusted(stub: StubServer, engine: OpenAIEngine, status: int, body: str) -> None:
    stub.responses["/v1/models"] = (status, body)
    assert (await engine.load(spec_of(stub))).max_parallel == 4


async def test_a_stream_without_the_done_marker_is_accepted(stub: StubServer, engine: OpenAIEngine) -> None:
    model = await engine.load(spec_of(stub))
    stub.responses["/v1/completions"] = (200, CHUNK + FINISH)
    assert await text_of(forward(model)) == " a"


async def test_a_generation_ends_at_its_finish_reason_even_if_the_connection_stays_open(stub: StubServer, engine: OpenAIEngine) -> None:
    stub.responses["/v1/completions"] = (201, CHUNK + 'data: {"choices": [{"text": "", "finish_reason": "stop"}]}\n\n')
    stub.is_silent_after = True
    model = await engine.load(spec_of(stub, timeout_s=3600.0))
    assert await asyncio.wait_for(text_of(forward(model)), HANG_TIMEOUT_S) == " a"


PROXIES = ("http_proxy", "https_proxy", "all_proxy")


@pytest.mark.parametrize("proxy", ["http://127.0.0.1:9", "socks5://127.0.0.1:9", "socks4://127.0.0.1:9", "no proxy at all", "http://[::1"])
async def test_a_server_on_this_machine_is_reached_whatever_proxy_the_environment_names(stub: StubServer, proxy: str) -> None:
    engine = OpenAIEngine(environment={"TEST_KEY": API_KEY, **dict.fromkeys(PROXIES, proxy)})
    assert await engine.load(spec_of(stub))
    stub.address = stub.address.replace("127.0.0.1", "localhost")
    assert await engine.load(spec_of(stub))


async def test_a_remote_server_is_reached_through_the_environments_proxy(stub: StubServer) -> None:
    stub.responses["http://8.8.8.8/v1/models"] = (200, LISTING)
    engine = OpenAIEngine(environment={"TEST_KEY": API_KEY, "http_proxy": stub.address, "no_proxy": "[::1],fe80::/10,.example.com"})
    await engine.load(openai_spec("http://8.8.8.8", "tiny"))
    assert stub.requests == ["http://8.8.8.8/v1/models"]


async def test_a_remote_server_is_reached_through_a_socks_proxy(stub: StubServer) -> None:
    requests: list[bytes] = []

    async def socks5(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:  # RFC 1928, and then the server itself
        await reader.readexactly(3)
        writer.write(b"\x05\x00")
        requests.append(await reader.readexactly(10))
        writer.write(b"\x05\x00\x00\x01" + bytes(6))
        await stub.serve(reader, writer)

    async with await asyncio.start_server(socks5, "127.0.0.1", 0) as server:
        proxy = f"socks5://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        await OpenAIEngine(environment={"TEST_KEY": API_KEY, "ALL_PROXY": proxy}).load(openai_spec("http://8.8.8.8", "tiny"))
    assert requests == [b"\x05\x01\x00\x01\x08\x08\x08\x08\x00\x50"]


@pytest.mark.parametrize("proxy", ["socks4://127.0.0.1:9", "http://[::1"])
async def test_an_invalid_proxy_is_an_error_only_when_it_is_needed(proxy: str) -> None:
    with pytest.raises(ModelLoadFailed, match="proxy"):
        await OpenAIEngine(environment={"TEST_KEY": API_KEY, "http_proxy": proxy}).load(openai_spec("http://8.8.8.8", "tiny"))


async def test_unreadable_ca_certificates_are_an_error_only_when_needed(
    stub: StubServer, engine: OpenAIEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", "/no/such/file.pem")
    assert await engine.load(spec_of(stub))
    with pytest.raises(ModelLoadFailed, match="SSL_CERT_FILE"):
        await engine.load(openai_spec("https://127.0.0.1:9", "tiny"))


async def test_a_rejected_option_that_does_not_affect_output_is_dropped_on_retry(stub: StubServer, engine: OpenAIEngine) -> None:
    model = await engine.load(spec_of(stub))
    stub.knows_counts, stub.responses["/v1/completions"] = False, (200, CHUNK + FINISH)
    for requests in (2, 1):
        stub.requests.clear()
        assert await text_of(forward(model)) == " a"
        assert len(stub.requests) == requests


async def test_a_redirect_is_followed_with_the_whole_request(stub: StubServer, engine: OpenAIEngine) -> None:
    for path in ("/v1/models", "/v1/completions"):
        stub.responses[path.replace("v1", "v2")] = (200, LISTING if path == "/v1/models" else CHUNK + FINISH)
        stub.places[path] = path.replace("v1", "v2")
    model = await engine.load(spec_of(stub))
    assert await text_of(forward(model)) == " a"
    assert stub.requests[-1] == stub.requests[-2].replace("v1", "v2")


async def test_a_redirect_loop_is_an_error(stub: StubServer, engine: OpenAIEngine) -> None:
    model = await engine.load(spec_of(stub))
    stub.places["/v1/completions"] = "/v1/completions"
    with pytest.raises(EngineFailed, match=r"307.*/v1/completions"):
        await text_of(forward(model))


async def test_an_html_page_is_not_a_model_list(stub: StubServer, engine: OpenAIEngine) -> None:
    stub.responses["/v1/models"], stub.headers = (200, "<html>welcome</html>"), "Content-Type: text/html\r\n"
    with pytest.raises(ModelLoadFailed, match="HTML"):
        await engine.load(spec_of(stub))


async def test_a_password_in_an_address_is_not_shown(stub: StubServer, engine: OpenAIEngine) -> None:
    stub.responses["/v1/models"] = (500, "down")
    stub.address = stub.address.replace("//", "//user:secret@")
    with pytest.raises(ModelLoadFailed, match="down") as failed:
        await engine.load(spec_of(stub))
    assert "secret" not in str(failed.value)


async def test_the_next_request_reuses_the_connection(engine: OpenAIEngine) -> None:
    requests: list[list[str]] = []  # a list for each connection
    body = f"{CHUNK}{FINISH}data: [DONE]\n\n"

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        paths: list[str] = []
        requests.append(paths)
        with contextlib.suppress(asyncio.IncompleteReadError):
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).decode()
                await reader.readexactly(int(head.lower().partition("content-length: ")[2].partition("\r")[0] or 0))
                paths.append(head.split()[1])
                text = LISTING if paths[-1] == "/v1/models" else body
                writer.write(f"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{len(text):x}\r\n{text}\r\n0\r\n\r\n".encode())
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        model = await engine.load(openai_spec(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"))
        for _ in range(2):
            assert await text_of(forward(model)) == " a"
        await model.close()
    assert requests[-1][-2:] == ["/v1/completions"] * 2


async def test_a_connection_closed_during_reuse_does_not_fail_the_request(stub: StubServer, engine: OpenAIEngine) -> None:
    stub.headers, stub.keeps_open = f"Content-Length: {len(LISTING)}\r\n", True
    model = await engine.load(spec_of(stub))
    stub.headers, stub.keeps_open, stub.responses["/v1/completions"] = "", False, (200, CHUNK + FINISH)
    assert await text_of(forward(model)) == " a"


async def test_a_model_that_the_server_does_not_list_may_be_served(stub: StubServer, engine: OpenAIEngine) -> None:
    stub.responses["/v1/models"] = (200, '{"data": [{"id": "other"}]}')
    with pytest.raises(ModelLoadFailed, match=r"options\.listing"):
        await engine.load(spec_of(stub))
    assert await engine.load(spec_of(stub, listing="incomplete"))


async def test_a_server_that_accepts_connections_but_never_responds_times_out_soon(stub: StubServer, engine: OpenAIEngine) -> None:
    stub.silent_paths.add("/v1/models")
    for call in (engine.check, engine.load):
        with pytest.raises(ModelLoadFailed, match=r"within 0\.2 s"):
            await call(spec_of(stub, check_timeout_s=0.2))


async def test_a_server_that_stops_responding_to_all_requests_loses_the_model(stub: StubServer, engine: OpenAIEngine) -> None:
    model = await engine.load(spec_of(stub, check_timeout_s=0.1))
    stub.silent_paths |= {"/v1/models", "/v1/completions"}
    generation = asyncio.create_task(text_of(forward(model)))
    async with asyncio.timeout(HANG_TIMEOUT_S):
        assert "not responded" in await model.wait_lost()
        await model.close()
        with pytest.raises(EngineFailed, match="not responded") as failed:
            await generation
    assert failed.value.is_model_lost


@asynccontextmanager
async def short_timeout_model(stub: StubServer) -> AsyncIterator[OpenAIModel]:
    spec = spec_of(stub)
    server, client = Server.of(spec), await open_client(spec, {"TEST_KEY": API_KEY})
    model = OpenAIModel(spec, server, client, watch=ServerWatch(server, client, TtftLimit(silence_s=0.01)))
    yield model
    await model.close()


async def test_a_stall_is_reported_and_a_retry_gets_the_in_flight_response(stub: StubServer) -> None:
    stub.responses["/v1/completions"], stub.held = (200, CHUNK + FINISH), asyncio.Event()
    async with short_timeout_model(stub) as model:
        async with aclosing(forward(model, "mine")) as events:
            assert "not respond" in cast("Stalled", await anext(events)).why
        stub.held.set()
        assert await text_of(forward(model, "mine")) == " a"
    assert len(stub.requests) == 1


async def test_a_stalled_requests_response_is_not_given_to_another_request(stub: StubServer) -> None:
    stub.responses["/v1/completions"], stub.held = (200, CHUNK + FINISH), asyncio.Event()
    async with short_timeout_model(stub) as model:
        for name in ("mine", "yours"):
            async with aclosing(forward(model, name)) as events:
                assert isinstance(await anext(events), Stalled)
        stub.held.set()
    assert len(stub.requests) == 2


async def test_a_slow_server_that_still_responds_to_others_keeps_the_model(stub: StubServer, engine: OpenAIEngine) -> None:
    model = await engine.load(spec_of(stub, check_timeout_s=10.0))  # long enough for 1 of 2 probes to succeed on a busy machine
    stub.silent_paths.add("/v1/completions")
    generation, lost = asyncio.create_task(text_of(forward(model))), asyncio.create_task(model.wait_lost())
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while stub.requests.count("/v1/models") < 3 and not lost.done():
            await asyncio.wait({lost}, timeout=0.1)
    assert not lost.done()
    assert not generation.done()
    generation.cancel()
    lost.cancel()


async def test_an_idle_model_sends_no_requests_to_its_server(stub: StubServer, engine: OpenAIEngine) -> None:
    model = await engine.load(spec_of(stub, check_timeout_s=0.3))
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1.0):
            await model.wait_lost()
    assert stub.requests == ["/v1/models"]


async def test_a_check_loads_nothing(stub: StubServer, engine: OpenAIEngine) -> None:
    await engine.check(spec_of(stub))
    assert stub.requests == ["/v1/models"]
    stub.responses["/v1/models"] = (500, "down")
    with pytest.raises(ModelLoadFailed, match="down"):
        await engine.check(spec_of(stub))


async def test_a_cancel_closes_the_connection(stub: StubServer, engine: OpenAIEngine) -> None:
    model = await engine.load(spec_of(stub))
    stub.responses["/v1/completions"], stub.is_silent_after = (200, CHUNK), True
    async with aclosing(forward(model)) as events:
        await anext(events)
    async with asyncio.timeout(HANG_TIMEOUT_S):
        await stub.left.wait()


async def test_an_unresponsive_server_times_out(stub: StubServer, engine: OpenAIEngine) -> None:
    model = await engine.load(spec_of(stub, timeout_s=0.2))
    stub.responses["/v1/completions"], stub.is_silent_after = (200, CHUNK), True
    with pytest.raises(EngineFailed, match=r"for 0\.2 s"):
        await text_of(forward(model))


@pytest.mark.parametrize("status", [401, 404, 500])
async def test_a_failed_response_does_not_lose_the_model(stub: StubServer, engine: OpenAIEngine, status: int) -> None:
    model = await engine.load(spec_of(stub))
    stub.responses["/v1/completions"] = (status, "the stub refuses")
    with pytest.raises(EngineFailed) as failed:
        await text_of(forward(model))
    assert not failed.value.is_model_lost


async def test_a_connection_failure_does_not_lose_the_model_while_other_requests_get_responses(engine: OpenAIEngine) -> None:
    async with stub_server() as stub:
        model = await engine.load(spec_of(stub))
        stub.responses["/v1/completions"], stub.is_silent_after = (200, CHUNK), True
        async with aclosing(forward(model)) as other:
            await anext(other)
            stub.stop_listening()
            with pytest.raises(EngineFailed, match="cannot be reached") as failed:
                await text_of(forward(model))
            assert not failed.value.is_model_lost
        with pytest.raises(EngineFailed, match="cannot be reached") as failed:
            await text_of(forward(model))
        assert failed.value.is_model_lost


@pytest.mark.parametrize("key", ["schl\u00fcssel", "two\nlines"])
async def test_a_key_that_is_invalid_in_a_header_is_rejected_and_not_shown(stub: StubServer, key: str) -> None:
    engine = OpenAIEngine(environment={"TEST_KEY": key})
    with pytest.raises(ModelLoadFailed, match="TEST_KEY") as rejection:
        await engine.load(spec_of(stub))
    assert key.splitlines()[0] not in str(rejection.value)
    assert stub.requests == []


async def test_the_trailing_newline_of_a_key_file_is_stripped(stub: StubServer) -> None:
    await OpenAIEngine(environment={"TEST_KEY": f"{API_KEY}\n"}).load(spec_of(stub))
    assert stub.requests == ["/v1/models"]


def test_a_load_is_expected_to_take_no_time(engine: OpenAIEngine) -> None:
    assert engine.expected_load_s(openai_spec("http://127.0.0.1:9")) == 0.0


async def test_a_server_that_went_away_loses_the_model(engine: OpenAIEngine) -> None:
    async with stub_server() as stub:
        model = await engine.load(spec_of(stub))
    with pytest.raises(EngineFailed, match="cannot be reached"):
        await text_of(forward(model))
    assert "cannot be reached" in await model.wait_lost()


async def test_a_failed_wake_up_is_an_error(stub: StubServer, engine: OpenAIEngine) -> None:
    with pytest.raises(ModelLoadFailed, match="404"):
        await engine.load(spec_of(stub, residency="ollama"))


async def test_a_chats_limit_gets_its_newer_name_once_if_the_server_asks_for_that(stub: StubServer, engine: OpenAIEngine) -> None:
    model = await engine.load(spec := spec_of(stub))
    problem = "Unsupported parameter: 'max_tokens' is not supported with this model. Use 'max_completion_tokens' instead."
    stub.responses["/v1/chat/completions"] = (400, json.dumps({"error": {"message": problem}}))
    stub.requests.clear()
    body = UpstreamBody(http_request(Chat((ChatMessage("user", "hi"),)), 5), spec.name, spec)
    assert [event.status async for event in model.forward(body, "", None) if isinstance(event, HttpChunk)] == [400]
    sent = [json.loads(each.partition(" ")[2]) for each in stub.requests]
    assert [(each.get("max_tokens"), each.get("max_completion_tokens")) for each in sent] == [(5, None), (None, 5)]
    assert "top_p" not in sent[0]  # the request is greedy
