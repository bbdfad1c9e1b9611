"""The gateway's OpenAI API, with the official client and with misbehaving clients."""

import asyncio
import gzip
import json
import zlib
from collections.abc import Callable
from contextlib import AsyncExitStack

import httpx
import openai
import pytest
from client_peers import StandInCluster, WorkerScript, token
from gateways import gateway_for
from hang_timeout import HANG_TIMEOUT_S
from openai.types.chat import ChatCompletionMessageParam

from roost.cluster.errors import InvalidField, NoCapacity
from roost.cluster.model_spec import DEFAULT_MAX_TOKENS
from roost.flow.stream_events import Phase, Progress
from roost.gateway.app import RunningGateway
from roost.gateway.backend import _ForwardedReply
from roost.gateway.forwarding.failover import summarize_json
from roost.gateway.http.call import may_be_overlong
from roost.gateway.http.server import MAX_HEAD_BYTES
from roost.infra.process.startup import PortTaken
from roost.relay.routes import CHAT, MAX_BODY_BYTES
from roost.v1 import worker_pb2

HELLO = "Hello, world"


def url_of(running: RunningGateway) -> str:
    return f"http://127.0.0.1:{running.http_port}"


def progress(seconds: float) -> worker_pb2.ForwardResponse:
    return worker_pb2.ForwardResponse(progress=worker_pb2.Progress(phase=worker_pb2.GENERATION_PHASE_LOADING, eta_s=seconds))


async def test_the_models_are_those_of_the_cluster(client: openai.AsyncOpenAI) -> None:
    assert [model.id async for model in await client.models.list()] == ["llama-7b", "tiny", "small"]
    assert (await client.models.retrieve("tiny")).owned_by == "roost:llamacpp"
    assert (await client.models.retrieve("small")).model_extra == {"root": "tiny", "parent": None, "loaded": False, "max_model_len": None}
    with pytest.raises(openai.NotFoundError, match="did you mean tiny"):
        await client.models.retrieve("tini")


async def test_a_completion_is_streamed_or_not_and_names_its_worker(client: openai.AsyncOpenAI, cluster: StandInCluster) -> None:
    await cluster.add_worker("a")
    raw = await client.completions.with_raw_response.create(model="tiny", prompt="Say", extra_headers={"x-request-id": "mine"})
    full = raw.parse()
    assert (full.id, full.choices[0].text, full.choices[0].finish_reason) == ("cmpl-mine", HELLO, "length")
    assert full.usage is not None
    assert (full.usage.prompt_tokens, full.usage.completion_tokens, full.usage.total_tokens) == (4, 3, 7)
    assert (raw.headers["x-roost-worker"], raw.headers["x-roost-action"], raw.headers["x-request-id"]) == ("a", "serve", "mine")
    stream = await client.completions.create(model="tiny", prompt="Say", stream=True, stream_options={"include_usage": True})
    chunks = [chunk async for chunk in stream]
    assert [chunk.choices[0].text for chunk in chunks[:-1]] == ["Hello", ",", " world", ""]
    assert (chunks[-2].choices[0].finish_reason, chunks[-1].choices) == ("length", [])
    assert chunks[-1].usage is not None
    assert chunks[-1].usage.total_tokens == 7


async def test_a_chat_is_passed_on_message_by_message(client: openai.AsyncOpenAI, cluster: StandInCluster) -> None:
    worker = await cluster.add_worker("a")
    response = await client.chat.completions.create(
        model="tiny",
        messages=[
            {"role": "system", "content": "Be kind"},
            {"role": "user", "name": "Ada", "content": [{"type": "text", "text": "Hi"}]},
        ],
    )
    assert (response.choices[0].message.role, response.choices[0].message.content) == ("assistant", HELLO)
    sent = [(message.role, message.content, message.more) for message in worker.calls[0].prompt.messages]
    assert sent == [("system", "Be kind", ""), ("user", "Hi", '{"name": "Ada"}')]
    stream = await client.chat.completions.create(model="tiny", messages=[{"role": "user", "content": "Hi"}], stream=True)
    deltas = [chunk.choices[0].delta async for chunk in stream]
    assert deltas[0].role == "assistant"
    assert "".join(delta.content or "" for delta in deltas) == HELLO


async def test_tool_calls_and_reasoning_pass_through(client: openai.AsyncOpenAI, cluster: StandInCluster) -> None:
    calls = [
        {"reasoning_content": "The weather "},
        {"reasoning_content": "is asked."},
        {"tool_calls": [{"index": 0, "id": "c1", "type": "function", "function": {"name": "weather", "arguments": '{"in":'}}]},
        {"tool_calls": [{"index": 0, "function": {"arguments": '"Oslo"}'}}]},
    ]
    tokens = [token(**call) for call in calls]
    done = worker_pb2.Completion(finish_reason=worker_pb2.FINISH_REASON_TOOL_CALLS)
    events = (*tokens, worker_pb2.ForwardResponse(completion=done))
    worker = await cluster.add_worker("a", WorkerScript(tokens=(), events=events))
    tools = [{"type": "function", "function": {"name": "weather", "parameters": {"type": "object"}}}]
    response = await client.chat.completions.create(
        model="tiny",
        messages=[{"role": "user", "content": "?"}],
        tools=tools,
    )
    message = response.choices[0].message.to_dict()
    function = {"name": "weather", "arguments": '{"in":"Oslo"}'}
    assert message["tool_calls"] == [{"id": "c1", "type": "function", "function": function}]
    assert message["reasoning_content"] == "The weather is asked."
    assert response.choices[0].finish_reason == "tool_calls"
    assert worker.calls[0].prompt.option_values() == {"tools": tools}


async def test_filtered_output_is_not_reported_as_complete(client: openai.AsyncOpenAI, cluster: StandInCluster) -> None:
    done = worker_pb2.Completion(finish_reason=worker_pb2.FINISH_REASON_CONTENT_FILTER)
    events = (token("Well"), worker_pb2.ForwardResponse(completion=done))
    await cluster.add_worker("a", WorkerScript(tokens=(), events=events))
    chat = await client.chat.completions.create(model="tiny", messages=[{"role": "user", "content": "?"}])
    assert (chat.choices[0].message.content, chat.choices[0].finish_reason) == ("Well", "content_filter")
    response = await client.responses.create(model="tiny", input="?")
    assert response.incomplete_details is not None
    assert (response.status, response.incomplete_details.reason) == ("incomplete", "content_filter")


def with_logprobs(*texts: str) -> tuple[worker_pb2.ForwardResponse, ...]:
    """Build a worker's tokens with logprobs."""
    entries = [
        {"token": text, "logprob": -0.5, "bytes": list(text.encode()), "top_logprobs": [{"token": "x", "logprob": -1}]} for text in texts
    ]
    tokens = [token(text, logprobs=[entry]) for text, entry in zip(texts, entries, strict=True)]
    done = worker_pb2.Completion(finish_reason=worker_pb2.FINISH_REASON_LENGTH)
    return (*tokens, worker_pb2.ForwardResponse(completion=done))


async def test_several_choices_are_generated_concurrently_each_with_an_id_and_a_seed(
    client: openai.AsyncOpenAI, cluster: StandInCluster
) -> None:
    worker = await cluster.add_worker("a")
    full = await client.completions.create(model="tiny", prompt=["x", "y"], n=2, seed=7)
    assert [(choice.index, choice.text, choice.finish_reason) for choice in full.choices] == [(at, HELLO, "length") for at in range(4)]
    sent = sorted(
        (request.request_id, call.prompt, call.sampling.seed) for request, call in zip(worker.requests, worker.calls, strict=True)
    )
    name = sent[0][0]
    assert sent == [(name, "x", 7), (f"{name}-1", "x", 8), (f"{name}-2", "y", 7), (f"{name}-3", "y", 8)]
    one = (await client.completions.create(model="tiny", prompt="x")).usage
    assert one is not None
    assert full.usage is not None
    assert (full.usage.prompt_tokens, full.usage.completion_tokens) == (2 * one.prompt_tokens, 4 * one.completion_tokens)


async def test_choices_in_one_stream_are_distinguished_by_index(client: openai.AsyncOpenAI, cluster: StandInCluster) -> None:
    await cluster.add_worker("a")
    texts, usages = ["", "", ""], []
    stream = await client.chat.completions.create(
        model="tiny", messages=[{"role": "user", "content": "Hi"}], n=3, stream=True, stream_options={"include_usage": True}
    )
    async for chunk in stream:
        usages += [chunk.usage] if chunk.usage else []
        for choice in chunk.choices:
            texts[choice.index] += choice.delta.content or ""
    assert texts == [HELLO] * 3
    assert len(usages) == 1


@pytest.mark.parametrize("is_streamed", [False, True])
async def test_one_failed_choice_fails_the_whole_request(
    client: openai.AsyncOpenAI,
    cluster: StandInCluster,
    is_streamed: bool,  # noqa: FBT001
) -> None:
    worker = await cluster.add_worker("a", WorkerScript(rejection=InvalidField("prompt", "is too long")))
    with pytest.raises(openai.BadRequestError, match="is too long"):
        await client.completions.create(model="tiny", prompt=["x", "y"], stream=is_streamed)
    assert worker.requests


async def test_a_chat_returns_logprobs(client: openai.AsyncOpenAI, cluster: StandInCluster) -> None:
    worker = await cluster.add_worker("a", WorkerScript(tokens=(), events=with_logprobs(" a", "b")))
    hello: list[ChatCompletionMessageParam] = [{"role": "user", "content": "?"}]
    full = await client.chat.completions.create(model="tiny", messages=hello, logprobs=True, top_logprobs=1)
    stream = await client.chat.completions.create(model="tiny", messages=hello, logprobs=True, stream=True)
    pieces = [chunk.choices[0].logprobs async for chunk in stream]
    assert [call.sampling.logprobs for call in worker.calls] == [1, 0]
    assert full.choices[0].message.content == " ab"
    assert full.choices[0].logprobs is not None
    for content in (full.choices[0].logprobs.content, [one for piece in pieces if piece for one in piece.content or ()]):
        assert [(one.token, one.logprob, one.top_logprobs[0].token) for one in content or ()] == [(" a", -0.5, "x"), ("b", -0.5, "x")]


async def test_a_completion_returns_logprobs(client: openai.AsyncOpenAI, cluster: StandInCluster) -> None:
    worker = await cluster.add_worker("a", WorkerScript(tokens=(), events=with_logprobs(" a", "b")))
    received = (await client.completions.create(model="tiny", prompt="x", logprobs=1)).choices[0].logprobs
    assert received is not None
    assert (received.tokens, received.token_logprobs, received.text_offset) == ([" a", "b"], [-0.5, -0.5], [0, 2])
    assert received.top_logprobs == [{"x": -1, " a": -0.5}, {"x": -1, "b": -0.5}]
    stream = await client.completions.create(model="tiny", prompt="x", logprobs=0, stream=True)
    offsets = [chunk.choices[0].logprobs.text_offset async for chunk in stream if chunk.choices[0].logprobs]
    assert ([call.sampling.logprobs for call in worker.calls], offsets) == ([1, 0], [[0], [2]])


async def test_request_parameters_reach_the_worker(client: openai.AsyncOpenAI, cluster: StandInCluster) -> None:
    worker = await cluster.add_worker("a")
    await client.completions.create(
        model="tiny", prompt="x", max_tokens=9, temperature=0.5, top_p=0.9, seed=-2, stop=["a", "b"], presence_penalty=0.5,
        frequency_penalty=-0.5, extra_headers={"x-roost-priority": "7"},
    )  # fmt: skip
    sent = worker.calls[0].sampling
    assert (sent.max_tokens, sent.temperature, sent.top_p, sent.seed, list(sent.stop)) == (9, 0.5, 0.9, 2**32 - 2, ["a", "b"])
    assert (sent.presence_penalty, sent.frequency_penalty, worker.requests[0].priority) == (0.5, -0.5, 7)


@pytest.mark.parametrize(
    ("body", "field"),
    [
        ({"n": 0}, "n"),
        ({"n": 65, "prompt": ["a", "b"]}, "n"),
        ({"prompt": []}, "prompt"),
        ({"logprobs": True}, "logprobs"),
        ({"best_of": 3}, "best_of"),
        ({"use_beam_search": True}, "use_beam_search"),
        ({"temprature": 1}, "temprature"),
        ({"mirostat": 2, "mirostat_tau": 5.0}, "mirostat"),
        ({"prompt": [1, 2]}, "prompt"),
        ({"max_tokens": "many"}, "max_tokens"),
        ({"max_tokens": 0}, "max_tokens"),
        ({"stream": "true"}, "stream"),
        ({"tools": [{}]}, "tools"),
        ({"stop": [1]}, "stop"),
        ({"model": ""}, "model"),
    ],
)
async def test_unsupported_parameters_that_affect_output_are_rejected_by_name(
    running: RunningGateway, cluster: StandInCluster, body: dict[str, object], field: str
) -> None:
    await cluster.add_worker("a")
    async with httpx.AsyncClient() as client:
        response = await client.post(f"{url_of(running)}/v1/completions", json={"model": "tiny", "prompt": "x", **body})
    assert (response.status_code, response.json()["error"]["param"]) == (400, field)


@pytest.mark.parametrize(
    ("route", "body"),
    [
        ("completions", {"p" * 1_000_000: 1}),
        ("chat/completions", {"messages": [{"role": "user", "content": ""}] * 10_001}),
        ("responses", {"input": [{}] * 10_001}),
    ],
)
async def test_nonsensical_input_is_rejected_with_a_short_message(
    running: RunningGateway, cluster: StandInCluster, route: str, body: dict[str, object]
) -> None:
    await cluster.add_worker("a")
    async with httpx.AsyncClient() as client:
        response = await client.post(f"{url_of(running)}/v1/{route}", json={"model": "tiny", **body})
    assert response.status_code == 400
    assert len(response.content) < 2_000


async def test_harmless_parameters_are_accepted(running: RunningGateway, cluster: StandInCluster) -> None:
    await cluster.add_worker("a")
    body = {"model": "tiny", "prompt": ["x"], "n": 1, "user": "ada", "store": False, "logprobs": None, "response_format": {"type": "text"}}
    async with httpx.AsyncClient() as client:
        assert (await client.post(f"{url_of(running)}/v1/completions", json=body)).status_code == 200


async def test_rejections_have_openais_status_and_say_whether_to_retry(client: openai.AsyncOpenAI, cluster: StandInCluster) -> None:
    with pytest.raises(openai.NotFoundError) as unknown:
        await client.completions.create(model="lama-7b", prompt="x")
    assert (unknown.value.code, unknown.value.param) == ("model_not_found", "model")
    cluster.scheduler.rejections = [NoCapacity("every queue is full", 1.5)] * 20
    with pytest.raises(openai.RateLimitError) as busy:
        await client.completions.create(model="tiny", prompt="x")
    assert (busy.value.response.headers["retry-after-ms"], busy.value.response.headers["x-should-retry"]) == ("1500", "true")
    cluster.scheduler.rejections = []
    with pytest.raises(openai.InternalServerError) as unavailable:
        await client.completions.create(model="tiny", prompt="x")
    assert unavailable.value.status_code == 503
    worker = await cluster.add_worker("a", WorkerScript(rejection=InvalidField("messages", "need a chat template")))
    with pytest.raises(openai.BadRequestError, match="need a chat template"):
        await client.chat.completions.create(model="tiny", messages=[{"role": "user", "content": "Hi"}], stream=True)
    assert worker.requests


async def test_all_workers_busy_is_reported_as_a_full_queue_with_a_retry_delay(client: openai.AsyncOpenAI, cluster: StandInCluster) -> None:
    await cluster.add_worker("a", WorkerScript(rejection=NoCapacity("the server answered 429", 0.2)))
    with pytest.raises(openai.RateLimitError, match="the server answered 429") as busy:
        await client.completions.create(model="tiny", prompt="x")
    assert (busy.value.response.headers["retry-after-ms"], busy.value.response.headers["retry-after"]) == ("200", "1")


async def test_an_overlong_conversation_has_the_error_code_that_makes_agents_shorten_it(
    client: openai.AsyncOpenAI, cluster: StandInCluster
) -> None:
    await cluster.add_worker(
        "a", WorkerScript(rejection=InvalidField("prompt", "has 9017 tokens; the context holds 2048, prompt and answer"))
    )
    with pytest.raises(openai.BadRequestError) as rejected:
        await client.chat.completions.create(model="tiny", messages=[{"role": "user", "content": "Hi"}])
    assert rejected.value.code == "context_length_exceeded"


async def test_a_client_that_retries_gets_its_response(running: RunningGateway, cluster: StandInCluster) -> None:
    await cluster.add_worker("a")
    cluster.scheduler.rejections = [NoCapacity("every queue is full", 0.5)]  # longer than this gateway's --patience
    async with openai.AsyncOpenAI(base_url=f"{url_of(running)}/v1", api_key="any", max_retries=2) as client:
        assert (await client.completions.create(model="tiny", prompt="x")).choices[0].text == HELLO


async def test_a_cold_start_is_reported_in_sse_comments_that_clients_skip(running: RunningGateway, cluster: StandInCluster) -> None:
    await cluster.add_worker("a", WorkerScript(events=tuple(progress(seconds) for seconds in (9, 8, 7, 6))))
    async with httpx.AsyncClient() as client:
        response = await client.post(f"{url_of(running)}/v1/completions", json={"model": "tiny", "prompt": "x", "stream": True})
    comments = [line for line in response.text.splitlines() if line.startswith(":")]
    assert comments == [": loading tiny, ready in 7 s", ": loading tiny, ready in 6 s"]
    async with openai.AsyncOpenAI(base_url=f"{url_of(running)}/v1", api_key="any") as official:
        stream = await official.completions.create(model="tiny", prompt="x", stream=True)
        assert "".join([chunk.choices[0].text async for chunk in stream]) == HELLO


@pytest.mark.parametrize(("route", "fields"), [("completions", {"prompt": "x"}), ("responses", {"input": "x"})])
async def test_a_long_gap_between_tokens_is_filled_with_keepalives_for_proxies(
    running: RunningGateway, cluster: StandInCluster, route: str, fields: dict[str, str]
) -> None:
    hello, world = token("a"), token("b")
    silence = tuple(progress(0) for _ in range(5))
    done = worker_pb2.ForwardResponse(completion=worker_pb2.Completion(finish_reason=worker_pb2.FINISH_REASON_STOP))
    await cluster.add_worker("a", WorkerScript(tokens=(), events=(hello, *silence, world, *silence, done)))
    async with httpx.AsyncClient() as client:
        response = await client.post(f"{url_of(running)}/v1/{route}", json={"model": "tiny", "stream": True, **fields})
    assert [line for line in response.text.splitlines() if line.startswith(":")] == [": loading tiny"] * 6


@pytest.mark.parametrize(
    ("text", "is_overlong"),
    [("a" * 3000, False), ("a" * 4000, True), ("\u044f" * 3000, False), ("data:image/png;base64," + "a" * 4000, False)],
    ids=["short", "long", "escaped", "picture"],
)
def test_a_prompt_looks_overlong_by_its_characters(text, is_overlong):
    assert may_be_overlong(json.dumps({"prompt": text}).encode(), 1000) == is_overlong


def test_an_overlong_prompt_keeps_its_status_open_until_its_server_has_had_time_to_reject_it():
    summary = summarize_json(CHAT, json.dumps({"model": "m", "stream": True, "messages": []}).encode())
    reply = _ForwardedReply(CHAT, summary, float, lambda: True)
    phases = [*[Phase.QUEUED] * 5, *[Phase.LOADING] * 5, *[Phase.PREFILL] * 3]
    assert [bool(reply.accept(Progress(phase))) for phase in phases] == [False] * 12 + [True]


async def test_a_stream_survives_the_death_of_its_worker(client: openai.AsyncOpenAI, cluster: StandInCluster) -> None:
    await cluster.add_worker("a", WorkerScript(breaks_after=2))
    await cluster.add_worker("b")
    stream = await client.completions.create(model="tiny", prompt="x", stream=True)
    assert "".join([chunk.choices[0].text async for chunk in stream]) == HELLO


async def test_a_failure_after_the_first_token_is_an_event_with_a_code(client: openai.AsyncOpenAI, cluster: StandInCluster) -> None:
    broken = token("Hello")
    await cluster.add_worker(
        "a",
        WorkerScript(events=(broken,), tokens=(), rejection=None, ends_without_completion=True),
        WorkerScript(rejection=InvalidField("seed", "no")),
    )
    stream = await client.completions.create(model="tiny", prompt="x", stream=True)
    assert (await anext(stream)).choices[0].text == "Hello"
    with pytest.raises(openai.APIError) as failure:
        await anext(stream)
    assert failure.value.code == "generation_interrupted"


@pytest.mark.parametrize("is_streamed", [True, False])
async def test_a_client_that_disconnects_frees_its_slot(running: RunningGateway, cluster: StandInCluster, is_streamed: bool) -> None:  # noqa: FBT001
    worker = await cluster.add_worker("a", WorkerScript(hangs_after=1))
    body = json.dumps({"model": "tiny", "prompt": "x", "stream": is_streamed}).encode()
    _, writer = await asyncio.open_connection("127.0.0.1", running.http_port)
    writer.write(b"POST /v1/completions HTTP/1.1\r\nhost: x\r\ncontent-length: %d\r\n\r\n%b" % (len(body), body))
    await worker.called.wait()
    assert not worker.ended.is_set()
    writer.close()
    await asyncio.wait_for(worker.ended.wait(), HANG_TIMEOUT_S)


@pytest.mark.parametrize("version", ["1.0", "1.1"])
@pytest.mark.parametrize("is_streamed", [True, False])
async def test_a_client_that_half_closes_after_the_request_gets_a_response(
    running: RunningGateway,
    cluster: StandInCluster,
    is_streamed: bool,  # noqa: FBT001
    version: str,
) -> None:
    """As `nc -N` does, and many old clients."""
    await cluster.add_worker("a", WorkerScript(events=(progress(1.0),)))
    body = json.dumps({"model": "tiny", "prompt": "x", "stream": is_streamed}).encode()
    reader, writer = await asyncio.open_connection("127.0.0.1", running.http_port)
    writer.write(b"POST /v1/completions HTTP/%b\r\nhost: x\r\ncontent-length: %d\r\n\r\n%b" % (version.encode(), len(body), body))
    writer.write_eof()
    received = (await asyncio.wait_for(reader.read(), HANG_TIMEOUT_S)).decode()
    writer.close()
    response = received.replace("HTTP/1.1 100 Continue\r\n\r\n", "")
    assert response.startswith("HTTP/1.1 200 OK\r\n")
    assert "world" in response
    assert version == "1.1" or response == received


async def test_a_client_of_http_1_0_gets_a_stream_that_ends_with_its_connection(running: RunningGateway, cluster: StandInCluster) -> None:
    """HTTP/1.0 has no chunked encoding, so the client would read chunk lengths as text."""
    await cluster.add_worker("a", WorkerScript())
    body = json.dumps({"model": "tiny", "prompt": "x", "stream": True}).encode()
    reader, writer = await asyncio.open_connection("127.0.0.1", running.http_port)
    writer.write(b"POST /v1/completions HTTP/1.0\r\ncontent-length: %d\r\n\r\n%b" % (len(body), body))
    head, _, events = (await asyncio.wait_for(reader.read(), HANG_TIMEOUT_S)).partition(b"\r\n\r\n")
    writer.close()
    assert b"chunked" not in head
    assert events.endswith(b"data: [DONE]\n\n")
    assert all(event.startswith(b"data: ") for event in events.split(b"\n\n")[:-1])


async def test_an_endless_body_is_not_read(running: RunningGateway) -> None:
    async with httpx.AsyncClient() as client:
        response = await client.post(f"{url_of(running)}/v1/completions", content=b"x" * (17 * 1024 * 1024))
    assert (response.status_code, response.json()["error"]["param"]) == (400, "body")


async def test_an_oversized_content_length_is_rejected_without_waiting_for_the_body(running: RunningGateway) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", running.http_port)
    writer.write(b"POST /v1/completions HTTP/1.1\r\nhost: x\r\nexpect: 100-continue\r\ncontent-length: 99999999999\r\n\r\n")
    assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 413 ")
    writer.close()


async def test_endless_headers_are_not_read(running: RunningGateway) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", running.http_port)
    writer.write(b"GET /health HTTP/1.1\r\nx-endless: " + b"a" * MAX_HEAD_BYTES)
    response = await reader.read()
    writer.close()
    assert response.startswith(b"HTTP/1.1 400 ")
    assert b"%d" % MAX_HEAD_BYTES in response


async def test_requests_stay_within_their_memory_limit(cluster: StandInCluster) -> None:
    worker = await cluster.add_worker("a", WorkerScript(hangs_after=1), WorkerScript())
    long = {"model": "tiny", "prompt": "x" * 2_000_000}
    async with (
        gateway_for(cluster.scheduler.address, request_memory=10_000_000) as running,
        httpx.AsyncClient(timeout=HANG_TIMEOUT_S) as client,
    ):
        first = asyncio.create_task(client.post(f"{url_of(running)}/v1/completions", json=long))
        await worker.called.wait()
        rejected = await client.post(f"{url_of(running)}/v1/completions", json=long)
        assert rejected.status_code == 429
        assert "request_memory" in rejected.json()["error"]["message"]
        first.cancel()
        await asyncio.wait({first})
        await asyncio.wait_for(worker.ended.wait(), HANG_TIMEOUT_S)
        assert (await client.post(f"{url_of(running)}/v1/completions", json=long)).status_code == 200


async def test_an_unknown_route_lists_the_valid_ones(running: RunningGateway) -> None:
    async with httpx.AsyncClient() as client:
        response = await client.get(f"{url_of(running)}/v1/complete")
    assert response.status_code == 404
    assert "/v1/chat/completions" in response.json()["error"]["message"]


@pytest.mark.parametrize("path", ["/", "/health", "/healthz"])
async def test_the_default_health_paths_of_load_balancers_respond(running: RunningGateway, path: str) -> None:
    async with httpx.AsyncClient() as client:
        assert (await client.get(f"{url_of(running)}{path}")).json() == {"status": "ok"}
        assert (await client.head(f"{url_of(running)}{path}")).status_code == 200


async def test_two_gateways_share_their_ports_and_one_may_stop(cluster: StandInCluster) -> None:
    await cluster.add_worker("a")
    address = cluster.scheduler.address
    async with gateway_for(address, share_ports=True) as first, AsyncExitStack() as second:
        shared = {"http_port": first.http_port, "port": first.port, "share_ports": True}
        assert (await second.enter_async_context(gateway_for(address, **shared))).http_port == first.http_port
        await second.aclose()
        async with openai.AsyncOpenAI(base_url=f"{url_of(first)}/v1", api_key="any") as client:
            assert (await client.completions.create(model="tiny", prompt="x")).choices[0].text == HELLO
    async with gateway_for(address) as alone:
        with pytest.raises(PortTaken, match="--http-port"):
            await second.enter_async_context(gateway_for(address, http_port=alone.http_port))


@pytest.mark.parametrize("path", ["/chat/completions", "//v1/chat/completions", "/v1/v1/chat/completions/", "/v1/chat/completions/"])
async def test_an_address_may_be_given_with_v1_or_without(running: RunningGateway, cluster: StandInCluster, path: str) -> None:
    await cluster.add_worker("a")
    async with httpx.AsyncClient() as client:
        body = {"model": "tiny", "messages": [{"role": "user", "content": "Hi"}]}
        assert (await client.post(f"{url_of(running)}{path}", json=body)).status_code == 200
        assert (await client.get(f"{url_of(running)}/models/")).json()["object"] == "list"


async def test_a_wrong_method_error_names_the_allowed_method(running: RunningGateway) -> None:
    async with httpx.AsyncClient() as client:
        response = await client.get(f"{url_of(running)}/v1/completions")
    assert (response.status_code, response.headers["allow"]) == (405, "POST")
    assert response.json()["error"]["code"] == "unknown_url"


@pytest.mark.parametrize("at_once", [True, False])
async def test_clients_that_offer_an_http2_upgrade_are_served_without_it(
    running: RunningGateway,
    cluster: StandInCluster,
    at_once: bool,  # noqa: FBT001
) -> None:
    await cluster.add_worker("a")
    upgrade = b"connection: Upgrade, HTTP2-Settings\r\nupgrade: h2c\r\nhttp2-settings: AAEAAEAAAAIAAAAB\r\n"
    body = json.dumps({"model": "tiny", "prompt": "x"}).encode()
    reader, writer = await asyncio.open_connection("127.0.0.1", running.http_port)
    for _ in range(2):  # Java's clients offer the upgrade with each request
        writer.write(b"POST /v1/completions HTTP/1.1\r\nhost: x\r\n%bcontent-length: %d\r\n\r\n" % (upgrade, len(body)))
        if not at_once:
            await writer.drain()
        writer.write(body)
        head = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), HANG_TIMEOUT_S)
        assert head.startswith(b"HTTP/1.1 200")
        length = next(line.split(b": ")[1] for line in head.split(b"\r\n") if line.startswith(b"content-length"))
        assert json.loads(await reader.readexactly(int(length)))["choices"][0]["text"] == HELLO
    writer.close()


async def test_local_and_configured_origins_may_call_from_a_browser(cluster: StandInCluster) -> None:
    await cluster.add_worker("a")
    preflight = {"access-control-request-method": "POST", "access-control-request-headers": "authorization,x-stainless-os"}
    async with gateway_for(cluster.scheduler.address, origins="https://chat.example.org") as running, httpx.AsyncClient() as client:
        for origin, is_allowed in {"http://localhost:5173": True, "https://chat.example.org": True, "https://evil.example": False}.items():
            before = await client.options(f"{url_of(running)}/v1/chat/completions", headers={"origin": origin, **preflight})
            assert before.is_success is is_allowed
            response = await client.post(
                f"{url_of(running)}/v1/completions", json={"model": "tiny", "prompt": "x"}, headers={"origin": origin}
            )
            assert response.headers.get("access-control-allow-origin") == (origin if is_allowed else None)


@pytest.mark.parametrize(
    ("encoding", "compress"), [("gzip", gzip.compress), ("deflate", zlib.compress), ("identity", bytes), ("GZIP", gzip.compress)]
)
async def test_a_body_may_be_compressed(
    running: RunningGateway, cluster: StandInCluster, encoding: str, compress: Callable[[bytes], bytes]
) -> None:
    worker = await cluster.add_worker("a")
    body = compress(json.dumps({"model": "tiny", "prompt": "Say hello"}).encode())
    async with httpx.AsyncClient(headers={"content-encoding": encoding}) as client:
        assert (await client.post(f"{url_of(running)}/v1/completions", content=body)).status_code == 200
    assert worker.calls[0].prompt == "Say hello"


@pytest.mark.parametrize(
    ("encoding", "body", "expected"),
    [
        ("br", b"{}", (400, "content-encoding")),
        ("gzip", b"{}", (400, "body")),
        ("gzip", gzip.compress(b"{}")[:-9], (400, "body")),
        ("gzip", gzip.compress(b" " * (MAX_BODY_BYTES + 1), 1), (413, "body")),
    ],
    ids=["unknown", "no gzip", "cut", "too large"],  # gzip output includes a timestamp
)
async def test_an_unreadable_compressed_body_is_rejected(
    running: RunningGateway, encoding: str, body: bytes, expected: tuple[int, str]
) -> None:
    async with httpx.AsyncClient(headers={"content-encoding": encoding}) as client:
        response = await client.post(f"{url_of(running)}/v1/completions", content=body)
    assert (response.status_code, response.json()["error"]["param"]) == expected


async def test_parameters_of_other_servers_are_accepted_if_they_change_nothing(running: RunningGateway, cluster: StandInCluster) -> None:
    await cluster.add_worker("a")
    usual = {
        "skip_special_tokens": True,
        "use_beam_search": False,
        "length_penalty": 1.0,
        "stop_token_ids": [],
        "typical_p": 1,
        "mirostat": 0,
        "mirostat_tau": 5.0,
        "dry_multiplier": 0,
        "dry_base": 1.75,
        "dynatemp_range": 0,
        "repeat_last_n": 64,
        "add_generation_prompt": True,
        "return_token_ids": False,
    }
    async with httpx.AsyncClient() as client:
        response = await client.post(f"{url_of(running)}/v1/completions", json={"model": "tiny", "prompt": "x", **usual})
    assert response.status_code == 200


async def test_parameters_of_other_servers_keep_their_meaning(running: RunningGateway, cluster: StandInCluster) -> None:
    worker = await cluster.add_worker("a")
    body = {"model": "tiny", "prompt": "cut \ud83d", "max_tokens": -1, "top_k": -1, "seed": -1, "stop": [""], "repetition_penalty": 1.5}
    async with httpx.AsyncClient() as client:
        response = await client.post(f"{url_of(running)}/v1/completions", content=json.dumps({**body, "priority": 3.0, "min_p": 0}))
        assert response.status_code == 200
        compressed = await client.post(f"{url_of(running)}/v1/completions", content=gzip.compress(b"{}"))
        assert "compressed" in compressed.json()["error"]["message"]
    sent = worker.calls[0].sampling
    assert (worker.calls[0].prompt, sent.max_tokens, sent.top_k, sent.stop) == ("cut \ufffd", DEFAULT_MAX_TOKENS, 0, ())
    assert (sent.repeat_penalty, worker.requests[0].priority) == (1.5, 3)


@pytest.mark.parametrize(("body", "most_calls"), [({"prompt": ["x", "y"], "n": -1}, 0), ({"prompt": [[["x"] * 9] * 9] * 2}, 2)])
async def test_a_request_is_split_only_once_and_only_into_valid_choices(running, cluster, body, most_calls):
    await cluster.add_worker("a")
    async with httpx.AsyncClient() as client:
        response = await client.post(f"{url_of(running)}/v1/completions", json={"model": "tiny", **body})
    assert response.status_code == 400
    assert len({request.request_id for request in cluster.scheduler.requests}) <= most_calls
