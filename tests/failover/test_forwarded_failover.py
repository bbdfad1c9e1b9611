"""A worker is killed in the middle of a forwarded stream: OpenAI's SDK and the gRPC client get the whole right response or an error.

The gateway and workers are real processes. The model server is a stand-in, which holds each stream at a seeded random point for the kill.
"""

import random
import threading
import uuid

import openai
import pytest
from gateway_process import gateway
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster
from scripted_server import scripted_server
from unique_ports import free_port

from roost.client import Client, tool
from roost.cluster.errors import RoostError

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("forwarded failover")]
WORDS = ["The", " quick", " brown", " fox", " jumps", " over", " the", " lazy", " dog", "."]
JSON = ['{"', "city", '":', ' "', "Pa", "ris", '",', ' "n"', ": 1", "}"]
OPTIONS = {
    "text": {},
    "text, restarted": {},  # the server ignores continue_final_message
    "reasoning": {},
    "tool call": {"tools": [{"type": "function", "function": {"name": "pay"}}]},
    "schema": {"response_format": {"type": "json_object"}},
}


def deltas_of(kind, variant):
    """Return the deltas of a response. Every variant differs from its first delta on."""
    words, pieces = [f"{variant}{WORDS[0]}", *WORDS[1:]], [f"{variant}{JSON[0]}", *JSON[1:]]
    if kind == "reasoning":
        return [{"reasoning_content": word} for word in words[:5]] + [{"content": word} for word in words[5:]]
    if kind == "tool call":
        opening = {"index": 0, "id": uuid.uuid4().hex, "type": "function", "function": {"name": "pay", "arguments": pieces[0]}}
        return [{"tool_calls": [call]} for call in (opening, *({"index": 0, "function": {"arguments": piece}} for piece in pieces[1:]))]
    return [{"content": piece} for piece in (pieces if kind == "schema" else words)]


def joined(deltas):
    calls = [call for delta in deltas for call in delta.get("tool_calls") or ()]
    texts = {name: "".join(delta.get(name) or "" for delta in deltas) for name in ("content", "reasoning_content")}
    functions = {name: "".join(call["function"].get(name) or "" for call in calls) for name in ("name", "arguments")}
    return {**texts, **functions, "call ids": sum(bool(call.get("id")) for call in calls)}


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    folder, port, grpc_port = tmp_path_factory.mktemp("failover"), free_port(), free_port()
    with scripted_server() as server:
        source = f"http://127.0.0.1:{server.server_port}/v1#upstream"
        (folder / "models.toml").write_text(f'[models.m]\nengine = "openai"\nsource = "{source}"\nlimits = {{ parallel = 64 }}\n')
        cluster = LocalCluster(folder, folder / "models.toml", worker_args=("--slots", "64"))
        try:
            cluster.start_coordinator()
            client = openai.OpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key="any", max_retries=0, timeout=HANG_TIMEOUT_S)
            with gateway(cluster, port, grpc_port), client, Client(f"127.0.0.1:{grpc_port}") as grpc_client:
                yield cluster, server, client, grpc_client
        finally:
            cluster.stop()


def test_a_stream_is_whole_and_right_or_an_error_and_a_deterministic_one_always_finishes(running):
    cluster, server, client, grpc_client = running
    rng, killed = random.Random(51), threading.Event()
    cases = [(kind, is_greedy, rng.randrange(1, 10)) for kind in OPTIONS for is_greedy in (True, False) for _ in range(3)]
    reached, results = threading.Semaphore(0), {}

    def script(call):
        if call.path == "/tokenize":
            call.reply({}, 404)
            return
        request = call.request_seen.json
        kind, is_greedy, cut = cases[int(request["messages"][0]["content"])]
        deltas, stream_id = deltas_of(kind, "" if is_greedy or not killed.is_set() else "Other"), uuid.uuid4().hex
        if request.get("continue_final_message") and kind != "text, restarted":
            deltas = deltas_of(kind, "")[cut:]
        events = [{"id": stream_id, "choices": [{"index": 0, "delta": delta}]} for delta in ({"role": "assistant"}, *deltas)]
        if killed.is_set():
            call.stream([*events, {"id": stream_id, "choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]}, b"data: [DONE]\n\n"])
        else:
            call.stream(held(events[: cut + 1]), is_whole=False)

    def held(events):
        """Send comments meanwhile, so that the server does not count as stalled."""
        yield from events
        while not killed.wait(0.2):
            yield b": waiting\n\n"

    def run(number):
        kind, is_greedy, cut = cases[number]
        messages, chunks = [{"role": "user", "content": str(number)}], []
        try:
            for chunk in client.chat.completions.create(
                model="m", messages=messages, stream=True, temperature=0 if is_greedy else 1, **OPTIONS[kind]
            ):
                chunks.append(chunk.to_dict(warnings=False))
                if len(chunks) == cut + 1:
                    reached.release()
            results[number] = chunks
        except openai.APIError as error:
            results[number] = error

    def run_grpc(number):
        kind, is_greedy, cut = cases[number]
        options = {"tools": [tool("pay")] * (kind == "tool call"), "json_object": kind == "schema"}
        events = grpc_results[number] = []
        try:
            for event in grpc_client.stream_chat("m", str(number), temperature=0 if is_greedy else 1, **options):
                events.append(event)
                if event.HasField("delta") and sum(each.HasField("delta") for each in events) == cut:
                    reached.release()
        except RoostError as error:
            grpc_results[number] = error

    grpc_results = {}
    server.script = script
    cluster.start_worker("worker-1")
    cluster.await_live(1)
    threads = [threading.Thread(target=each, args=(number,)) for number in range(len(cases)) for each in (run, run_grpc)]
    for thread in threads:
        thread.start()
    assert all(reached.acquire(timeout=HANG_TIMEOUT_S) for _ in threads)
    cluster.start_worker("worker-2")
    cluster.await_live(2)
    cluster.workers["worker-1"].kill()
    killed.set()
    for thread in threads:
        thread.join(HANG_TIMEOUT_S)

    for number, (kind, is_greedy, _) in enumerate(cases):
        result = results[number]
        if isinstance(result, openai.APIError):
            assert (result.code, is_greedy, kind == "text") == ("generation_interrupted", False, False), (cases[number], result)
        elif (
            is_greedy or kind != "text, restarted"
        ):  # a server that claims to continue and writes other text cannot be told from one that does
            assert joined([chunk["choices"][0]["delta"] for chunk in result]) == joined(deltas_of(kind, "")), cases[number]
            assert len({chunk["id"] for chunk in result}) == 1
            assert result[-1]["choices"][0]["finish_reason"] == "stop"
        assert_grpc_agrees(grpc_results[number], kind, is_greedy=is_greedy)


def assert_grpc_agrees(events, kind, *, is_greedy):
    if isinstance(events, RoostError):
        assert (events.remote_reason, is_greedy, kind == "text") == ("GENERATION_INTERRUPTED", False, False)
    elif is_greedy or kind != "text, restarted":
        expected, message = joined(deltas_of(kind, "")), events[-1].finished.message
        assert "".join(event.delta.content for event in events) == message.content == expected["content"]
        assert message.reasoning == expected["reasoning_content"]
        assert "".join(call.arguments_json for call in message.tool_calls) == expected["arguments"]
        assert [(each.failover.from_worker, each.failover.to_worker) for each in events if each.HasField("failover")] == [
            ("worker-1", "worker-2")
        ]
