"""The `vllm` preset with a real vLLM on the CPU, and no worker flag except --memory. vLLM downloads the models from the hub.

A start takes about a minute, so the tests share one cluster, in an order that needs only 4 starts.
"""

import asyncio
import json
import re
import signal
from contextlib import aclosing

import httpx
import pytest
from example_cluster import ONE_AT_A_TIME, WORKER, example_cluster, ok
from hang_timeout import HANG_TIMEOUT_S
from installed_servers import descendants, is_alive, missing, pss_bytes

from roost.client import Client, RoostClient
from roost.v1 import worker_pb2

pytestmark = [
    pytest.mark.slow,
    ONE_AT_A_TIME,
    pytest.mark.skipif(bool(missing("vllm")), reason="not installed: vllm; put a CPU build of it on PATH"),
]
STREAMS = 32
SIZE_BYTES = 4_000_000_000
MEMORY = "4200MB"  # for one server at a time
# bfloat16 is slow on most CPUs, and without --enforce-eager vLLM compiles for minutes.
CATALOGUE = "".join(
    f'[models.{name}]\npreset = "vllm"\nsource = "hf:{repository}"\nsize = "{SIZE_BYTES // 10**6}MB"\n'
    'args = ["--dtype", "float32", "--enforce-eager"]\n'
    for name, repository in (("smol", "HuggingFaceTB/SmolLM2-135M-Instruct"), ("gpt2", "distilbert/distilgpt2"))
)
PROMPTS = ("Once upon a time", "The capital of France is", "A good breakfast has")


@pytest.fixture(scope="module")
def roost(server_environment, tmp_path_factory):
    with example_cluster(tmp_path_factory.mktemp("vllm"), CATALOGUE, "--memory", MEMORY) as roost:
        ok(roost.chat("smol"))
        yield roost


@pytest.fixture
async def http(roost):
    async with httpx.AsyncClient(base_url=roost.http.base_url, timeout=HANG_TIMEOUT_S, trust_env=False) as http:
        yield http


def engine_of(roost):
    [engine] = [process for process in descendants(roost.worker_pid) if is_alive(process) and "EngineCore" in " ".join(process.cmdline())]
    return engine


async def stream(http, prompt, tokens):
    """Yield the texts of a greedy completion, and check that it ends after exactly `tokens` tokens."""
    body = {"model": "smol", "prompt": prompt, "max_tokens": tokens, "temperature": 0, "ignore_eos": True, "stream": True}
    usage = None
    async with http.stream("POST", "/v1/completions", json={**body, "stream_options": {"include_usage": True}}) as response:
        assert response.status_code == 200, await response.aread()
        async for line in response.aiter_lines():
            if line.startswith("data: {"):
                event = json.loads(line.removeprefix("data: "))
                assert "error" not in event, event
                usage = event.get("usage") or usage
                for choice in event["choices"]:
                    yield choice["text"]
    assert usage["completion_tokens"] == tokens


async def text_of(texts):
    return "".join([text async for text in texts])


async def test_32_streams_all_succeed(http):
    assert all(await asyncio.gather(*(text_of(stream(http, f"{number} is", 24)) for number in range(STREAMS))))


async def test_32_streams_run_together(http):
    all_began = asyncio.Event()
    began = set()

    async def read_until_all_began(number):
        async with aclosing(stream(http, f"{number} was", 1000)) as texts:
            async for text in texts:
                if text:
                    began.add(number)
                if len(began) == STREAMS:
                    all_began.set()
                if all_began.is_set():
                    return
        pytest.fail(f"a stream ended when only {len(began)} had begun")

    await asyncio.gather(*map(read_until_all_began, range(STREAMS)))


def test_the_size_of_the_kv_cache_is_read(roost):
    kv_token_bytes = 46_080  # 30 layers of 3 heads with 64 values, for keys and values, in 32 bits
    tokens = int(re.search(r"server_cache_tokens\D+(\d+)", roost.cluster.log(WORKER))[1])
    assert 1024 <= tokens < SIZE_BYTES // kv_token_bytes


def test_llama_cpps_fields_apply_and_what_vllm_would_ignore_is_rejected(roost):
    def post(path="/v1/completions", **fields):
        return roost.http.post(path, json={"model": "smol", "temperature": 0, "max_tokens": 12, **fields})

    def text(**fields):
        return ok(post(prompt="one two one two one two", **fields))["choices"][0]["text"]

    assert text(repeat_penalty=2.0) == text(repetition_penalty=2.0) != text()
    assert text(guided_choice=["yes", "no"]) in ("yes", "no")
    assert text(grammar='root ::= "maybe"') == "maybe"
    assert text(json_schema={"enum": [7]}).strip() == "7"
    chat = {"messages": [{"role": "user", "content": "Hi"}]}
    assert ok(post("/v1/messages", guided_choice=["yes"], **chat))["content"][0]["text"] == "yes"
    tools = [{"type": "function", "function": {"name": "read"}}]
    for path, fields in (
        ("/v1/completions", {"mirostat": 2, "prompt": "a"}),
        ("/v1/chat/completions", {"tools": tools, **chat}),
        ("/v1/responses", {"tools": [{"type": "web_search"}], "input": "Hi", "max_tokens": None}),
    ):
        response = post(path, **fields)
        assert (response.status_code, response.json()["error"]["param"]) == (400, next(iter(fields))), response.text


def test_a_stream_without_usage_is_counted(roost):
    roost.assert_stream_is_counted("smol")


def test_tokens_are_counted_as_a_chat_counts_them_and_beyond_the_context(roost):
    with Client(roost.grpc_address) as client:
        assert client.count_tokens("smol", "Hello") == client.chat("smol", "Hello", max_tokens=1).usage.prompt_tokens
        assert client.count_tokens("smol", "tide " * 20_000) >= 20_000


def test_tenants_share_no_prefix_cache_and_hits_are_reported(roost):
    def cached_tokens(tenant, path, **fields):
        body = json.dumps({"model": "smol", "max_tokens": 1, **fields}).encode()
        envelope = worker_pb2.RequestEnvelope(model="smol", tenant=tenant)
        request = worker_pb2.ForwardRequest(
            envelope=envelope, method="POST", path=path, headers=["content-type", "application/json"], body=body
        )
        with roost.cluster.worker(WORKER) as stub:
            events = stub.Forward(request, timeout=HANG_TIMEOUT_S)
            usage = json.loads(b"".join(event.http.body for event in events))["usage"]
        return (usage.get("prompt_tokens_details") or {}).get("cached_tokens") or 0

    text = "tide " * 150  # more than one block of the cache
    for path, fields in (
        ("/v1/completions", {"prompt": text}),
        ("/v1/chat/completions", {"messages": [{"role": "user", "content": text}]}),
    ):
        assert [cached_tokens(tenant, path, **fields) > 0 for tenant in ("a", "b", "a")] == [False, False, True]


def test_the_server_stays_within_its_size_and_serves_the_models_whole_context(roost):
    processes = descendants(roost.worker_pid)
    assert pss_bytes(processes) <= SIZE_BYTES
    assert sum(each.memory_info().rss for each in processes if is_alive(each)) > SIZE_BYTES / 2  # another file's vLLM may share pages
    response = roost.chat("smol", "word " * 9000)
    assert response.status_code == 400
    assert "8192" in response.text


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
@pytest.mark.sweep(1)
async def test_the_streams_of_a_lost_engine_finish_with_the_right_text(roost, http, fault):
    async with RoostClient(roost.cluster.address, timeout_s=HANG_TIMEOUT_S) as client:
        await client.unload_model("smol")  # or else a recent crash would delay the restart
    undisturbed = await asyncio.gather(*(text_of(stream(http, prompt, 48)) for prompt in PROMPTS))
    engine, streams = engine_of(roost), [stream(http, prompt, 48) for prompt in PROMPTS]
    starts = await asyncio.gather(*map(anext, streams))
    engine.send_signal(fault)
    rests = await asyncio.gather(*map(text_of, streams))
    assert [start + rest for start, rest in zip(starts, rests, strict=True)] == undisturbed
    assert engine_of(roost) != engine


def test_a_second_model_takes_the_place_of_the_first(roost):
    ok(roost.chat("smol"))
    first = engine_of(roost)
    completion = ok(roost.http.post("/v1/completions", json={"model": "gpt2", "prompt": "Hello", "max_tokens": 4}))
    assert completion["choices"][0]["text"]
    assert roost.loaded() == {"gpt2"}
    assert not is_alive(first)
