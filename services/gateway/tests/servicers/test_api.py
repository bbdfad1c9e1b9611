"""`roost.api.v1.Inference` and its Python client, on a stand-in cluster. test_api_table.py compares it with the other APIs."""

import asyncio
import json
import sys

import grpc
import pytest
from client_peers import WorkerScript
from gateways import gateway_for
from one_call import http_request
from unique_ports import free_port

from roost.api.v1 import inference_pb2 as api
from roost.api.v1.inference_pb2_grpc import InferenceStub
from roost.client import AsyncClient, Client, image, tool
from roost.client.api_requests import chat_request
from roost.cluster.errors import InvalidField, UnknownModel
from roost.gateway.http.call import FullResponse
from roost.gateway.requests.request import GatewayRequest, ServedRequest
from roost.gateway.router.messages import Forward
from roost.gateway.translation.from_chat import BadServerOutput
from roost.gateway.translation.grpc_request import body_of, chat_fields
from roost.gateway.translation.grpc_response import GrpcResponseWriter
from roost.infra.errors import RemoteError, from_rpc_error
from roost.relay.sse import write_event

HI = [{"role": "user", "content": "Hi"}]


@pytest.fixture(params=["native", "grpc"])
async def address(request, cluster):
    async with gateway_for(cluster.scheduler.address, front=request.param) as running:
        yield f"127.0.0.1:{running.port}"


@pytest.fixture
async def caller(address):
    async with AsyncClient(address) as opened:
        yield opened


@pytest.fixture
async def stub(running):
    async with grpc.aio.insecure_channel(f"127.0.0.1:{running.port}") as channel:
        yield InferenceStub(channel)


async def test_a_stream_names_its_worker_and_ends_with_the_whole_message(caller, cluster):
    worker = await cluster.add_worker("a")
    events = [event async for event in caller.stream_chat("tiny", "Hi", priority=5, request_id="mine")]
    assert [event.WhichOneof("event") for event in events] == ["scheduled", "delta", "delta", "delta", "finished"]
    assert (events[0].scheduled.worker_id, events[0].scheduled.model) == ("a", "tiny")
    assert events[-1].finished.message == (await caller.chat("tiny", "Hi")).message == api.Message(role="assistant", content="Hello, world")
    assert (worker.requests[0].priority, worker.requests[0].request_id) == (5, "mine")


async def test_a_stream_that_loses_its_worker_says_so_and_loses_no_token(caller, cluster):
    await cluster.add_worker("a", WorkerScript(breaks_after=1))
    await cluster.add_worker("b")
    events = [event async for event in caller.stream_complete("tiny", "Hi")]
    assert "".join(event.delta.content for event in events) == "Hello, world"
    assert [(each.failover.from_worker, each.failover.to_worker) for each in events if each.HasField("failover")] == [("a", "b")]


async def test_the_calls_deadline_reaches_the_worker_and_ends_the_request(caller, cluster):
    worker = await cluster.add_worker("a", WorkerScript(), WorkerScript(hangs_after=1))
    await caller.chat("tiny", "Hi", timeout_s=500)
    assert 0 < worker.requests[0].time_left_s <= 501
    with pytest.raises(RemoteError) as caught:
        await caller.chat("tiny", "Hi", timeout_s=0.2)
    assert (caught.value.code, caught.value.reason) == (grpc.StatusCode.DEADLINE_EXCEEDED, "TIMED_OUT")


@pytest.mark.parametrize(("timeout_s", "cancelled_at", "expected"), [(None, 99, False), (10.1, 5, False), (10.1, 10, True)])
def test_a_cancel_at_the_deadline_counts_as_a_timeout(timeout_s, cancelled_at, expected):
    served = ServedRequest(GatewayRequest("grpc", "tiny", Forward(http_request("Hi")), "r", {"timeout_s": timeout_s}), "", 0.0)
    assert served.is_at_deadline(cancelled_at) is expected


async def test_an_error_without_a_class_has_the_gateways_reason(caller, cluster):
    await cluster.add_worker("a", WorkerScript(breaks_after=1))
    with pytest.raises(RemoteError) as caught:
        _ = [event async for event in caller.stream_chat("tiny", "Hi")]
    assert caught.value.reason == "GENERATION_INTERRUPTED"
    assert str(caught.value).count("ABORTED") == 1


async def test_the_synchronous_client_raises_typed_errors_and_lists_models(running, cluster):
    await cluster.add_worker("a")

    def calls():
        with Client(f"127.0.0.1:{running.port}") as client:
            with pytest.raises(UnknownModel):
                list(client.stream_chat("lama-7b", "Hi"))
            return client.complete("tiny", "Hi", stop="never").text, [model.name for model in client.models()]

    text, names = await asyncio.to_thread(calls)
    assert (text, "tiny" in names) == ("Hello, world", True)


@pytest.mark.parametrize("front", ["native", "grpc"])
async def test_a_response_may_exceed_the_limit_on_requests(cluster, front):
    await cluster.add_worker("a", WorkerScript(tokens=["x" * 1_000_000] * 18))
    async with (
        gateway_for(cluster.scheduler.address, front=front, max_body_bytes=1 << 20) as running,
        AsyncClient(f"127.0.0.1:{running.port}") as caller,
    ):
        assert len((await caller.complete("tiny", "Hi")).text) == 18_000_000


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ({"temprature": 1}, "temprature"),
        ({"timeout": 3}, "timeout_s"),
        ({"timeout_s": "3"}, "timeout_s"),
        ({"seed": -1}, "seed"),
        ({"max_tokens": "3"}, "max_tokens"),
        ({"reasoning": {"effort": "low"}}, "reasoning"),
        ({"tool_choice": {"type": "function"}}, "tool_choice"),
        ({"tools": [{"type": "function"}]}, "tools"),
        ({"messages": HI[0]}, "messages"),
        ({"messages": [{"role": "user", "content": [{"type": "text", "text": "Hi"}]}]}, "parts"),
    ],
)
def test_an_argument_of_the_wrong_form_is_named(arguments, named):
    with Client(f"127.0.0.1:{free_port()}") as client, pytest.raises(TypeError, match=named):
        client.chat(**{"model": "tiny", "messages": HI, **arguments})


def test_a_schema_may_be_a_text():
    assert chat_request("m", HI, {"schema": '{"type": "integer"}'}) == chat_request("m", HI, {"schema": {"type": "integer"}})


async def test_an_asynchronous_client_may_be_made_outside_its_event_loops(running, cluster):
    await cluster.add_worker("a")
    program = f"""
import asyncio
from roost.client import AsyncClient
client = AsyncClient("127.0.0.1:{running.port}")
for _ in range(2):
    print(asyncio.run(client.chat("tiny", "Hi")).message.content)
"""
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", program, stdout=asyncio.subprocess.PIPE)
    printed, _ = await process.communicate()
    assert printed == b"Hello, world\n" * 2


async def test_a_schedulers_port_is_not_taken_for_a_gateway(cluster):
    async with AsyncClient(cluster.scheduler.address) as caller:
        with pytest.raises(RemoteError, match=cluster.scheduler.address) as caught:
            await caller.chat("tiny", "Hi")
    assert caught.value.reason == "CLUSTER_UNREACHABLE"


def test_an_absent_gateway_is_named():
    address = f"127.0.0.1:{free_port()}"
    with Client(address) as client, pytest.raises(RemoteError, match=address) as caught:
        client.chat("tiny", "Hi")
    assert caught.value.code is grpc.StatusCode.UNAVAILABLE
    with pytest.raises(InvalidField):
        Client("http://127.0.0.1:8080/v1")


async def test_models_come_in_pages(stub):
    every = [model.name for model in (await stub.ListModels(api.ListModelsRequest())).models]
    names, token = [], ""
    for _ in every:
        page = await stub.ListModels(api.ListModelsRequest(page_size=1, page_token=token))
        names, token = names + [model.name for model in page.models], page.next_page_token
    assert (names, token, len(every) > 1) == (every, "", True)
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await stub.ListModels(api.ListModelsRequest(page_token="not one"))  # noqa: S106
    assert from_rpc_error(caught.value).field == "page_token"


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"model": ""}, "model"),
        ({"messages": []}, "messages"),
        ({"messages": [{"content": "Hi"}]}, "messages[0].role"),
        ({"messages": [{"role": "user", "parts": [{}]}]}, "messages[0].parts[0]"),
        ({"messages": [{"role": "user", "parts": [image(b"text")]}]}, "messages[0].parts[0].image"),
        ({"sampling": {"temperature": float("nan")}}, "sampling.temperature"),
        ({"sampling": {"max_tokens": 0}}, "sampling.max_tokens"),
        ({"sampling": {"stop": [""]}}, "sampling.stop"),
        ({"tools": [{}]}, "tools[0].name"),
        ({"tools": [{"name": "a", "parameters_json": "[]"}]}, "tools[0].parameters_json"),
        ({"tools": [tool("a")], "tool_choice": {"name": "b"}}, "tool_choice.name"),
        ({"tool_choice": {"mode": api.TOOL_MODE_REQUIRED}}, "tool_choice.mode"),
        ({"response_format": {"schema_json": '{"a": 1}, "stream": {}'}}, "response_format.schema_json"),
        ({"options": {"priority": 10}}, "options.priority"),
        ({"options": {"session": "a\nb"}}, "options.session"),
        ({"sampling": {"seed": 2**32 - 1}}, "sampling.seed"),
        ({"extra_json": "{"}, "extra_json"),
        ({"extra_json": '{"n": 2}'}, "extra_json.n"),
        ({"extra_json": '{"Stream": true}'}, "extra_json.Stream"),
        ({"extra_json": '{"model": "other"}'}, "extra_json.model"),
        ({"extra_json": '{"n_predict": 9}', "sampling": {"max_tokens": 2}}, "extra_json.n_predict"),
    ],
)
async def test_an_invalid_field_is_named(stub, fields, field):
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await stub.Chat(api.ChatRequest(**{"model": "tiny", "messages": HI, **fields}))
    assert (caught.value.code(), from_rpc_error(caught.value).field) == (grpc.StatusCode.INVALID_ARGUMENT, field)


def test_a_schema_keeps_its_order_and_template_options_are_merged():
    request = api.ChatRequest(
        model="m",
        messages=HI,
        response_format={"schema_json": '{"properties":\n {"z": {"maximum": 9007199254740993}, "a": {}}}'},
        reasoning={"enabled": False},
        extra_json='{"chat_template_kwargs": {"style": "short"}}',
    )
    body = json.loads(body_of(request, chat_fields(request)))
    assert list(body["response_format"]["json_schema"]["schema"]["properties"].items()) == [("z", {"maximum": 2**53 + 1}), ("a", {})]
    assert body["chat_template_kwargs"] == {"enable_thinking": False, "style": "short"}


def test_split_characters_and_calls_without_ids_or_arguments_are_repaired():
    writer = GrpcResponseWriter("m", "r")
    deltas = [{"content": "\ud83d"}, {"content": "\ude00"}, {"tool_calls": [{"function": {"name": "now"}}]}]
    events = writer.feed(b"".join(write_event({"choices": [{"delta": delta}]}) for delta in deltas))
    finished = writer.finished(is_chat=True).finished
    assert "".join(event.delta.content for event in events) == finished.message.content == "\U0001f600"
    [call] = finished.message.tool_calls
    assert (bool(call.id), call.name, call.arguments_json, finished.finish_reason) == (True, "now", "{}", api.FINISH_REASON_TOOL_CALLS)


@pytest.mark.parametrize("body", [b"<html>", b"{}", b'{"data": [{"embedding": "A"}], "results": [{}]}', b'{"data": [], "results": 1}'])
def test_a_malformed_embedding_or_ranking_is_the_servers_fault(body):
    with pytest.raises(BadServerOutput):
        list(GrpcResponseWriter("m", "r").embeddings(FullResponse(200, [], [body]), 1))
    with pytest.raises(BadServerOutput):
        GrpcResponseWriter("m", "r").ranking(FullResponse(200, [], [body]), 1)


@pytest.mark.parametrize(
    "counts",
    [
        {"usage": {"prompt_tokens": 9, "completion_tokens": 3, "prompt_tokens_details": {"cached_tokens": 7}}},
        {"timings": {"cache_n": 7, "prompt_n": 2, "predicted_n": 3}},
    ],
)
def test_a_stream_whose_worker_dies_at_its_end_has_the_servers_counts(counts):
    writer = GrpcResponseWriter("m", "r")
    writer.feed(write_event({"choices": [{"delta": {"content": "Hi"}}], **counts}))
    assert writer.usage() == api.Usage(prompt_tokens=9, completion_tokens=3, cached_tokens=7)


def test_an_impossible_alternative_comes_last():
    entry = {"token": "a", "logprob": -1, "top_logprobs": [{"token": "b", "logprob": None}, {"token": "a", "logprob": -1}]}
    [event] = GrpcResponseWriter("m", "r").feed(write_event({"choices": [{"delta": {"content": "a"}, "logprobs": {"content": [entry]}}]}))
    assert [each.token for each in event.delta.logprobs[0].alternatives] == ["a", "b"]
