"""The same requests go through every API to every kind of server. The server, the caller and the records see the same each time.

The servers that show what they receive are stand-ins, which name themselves as vLLM, SGLang and llama.cpp do. The GGUF engines are real.
"""

import base64
import json
import uuid
from contextlib import ExitStack

import gguf
import grpc
import pytest
from engine_subjects import needs_xllamacpp
from every_api import CURRENT, TRANSLATED, Result
from example_cluster import example_cluster, needs, ok
from installed_servers import SEARCH_PATH, missing
from scripted_gguf import WEATHER, write_weather_model
from scripted_server import scripted_server
from tiny_encoders import write_tiny_bert
from tiny_gguf import write_tiny_gguf, write_tiny_hybrid_gguf

from roost.api.v1 import inference_pb2 as api
from roost.client import Client, image, tool
from roost.cluster.errors import EngineFailed, InvalidField
from roost.v1 import open_inference_pb2, open_inference_pb2_grpc
from tests.serving.test_request_fields import TEMPLATE

pytestmark = [pytest.mark.slow, needs_xllamacpp, pytest.mark.xdist_group("api table")]
OWNERS = ("vllm", "sglang", "llamacpp", "other")
REAL = ["built-in", "hybrid", pytest.param("preset", marks=needs("llama-server"))]
EVERY = CURRENT | TRANSLATED

HELLO = [{"role": "user", "content": "hello"}]
FLAG = {"type": "object", "properties": {"ok": {"type": "boolean"}}, "required": ["ok"], "additionalProperties": False}
TOOLS = [{"type": "function", "function": {"name": name, "parameters": FLAG}} for name in ("read", "write")]
NAMED = {"type": "function", "function": {"name": "write"}}
CALL = {"id": "c1", "type": "function", "function": {"name": "read", "arguments": '{"ok": true}'}}
PICTURE = {"type": "image_url", "image_url": {"url": "data:image/png;base64," + base64.b64encode(b"\x89PNG....").decode()}}
SCHEMA = {"type": "json_schema", "json_schema": {"name": "response", "schema": FLAG}}
SAMPLED = {"max_tokens": 7, "temperature": 0.5, "top_p": 0.9}
GREEDY = {"max_tokens": 7, "temperature": 0}
USAGE = {"prompt_tokens": 9, "completion_tokens": 2, "total_tokens": 11, "prompt_tokens_details": {"cached_tokens": 7}}
# The APIs that can state it, its messages and its fields.
REQUESTS = {
    "plain": (EVERY, HELLO, SAMPLED),
    "tools": (EVERY, HELLO, {**SAMPLED, "tools": TOOLS}),
    "a named tool": (CURRENT, HELLO, {**SAMPLED, "tools": TOOLS, "tool_choice": NAMED}),
    "a tool's result": (
        CURRENT,
        [*HELLO, {"role": "assistant", "content": "", "tool_calls": [CALL]}, {"role": "tool", "content": "7", "tool_call_id": "c1"}],
        SAMPLED,
    ),
    "a picture": (CURRENT, [{"role": "user", "content": [{"type": "text", "text": "see"}, PICTURE]}], SAMPLED),
    "a schema": (CURRENT, HELLO, {**SAMPLED, "response_format": SCHEMA}),
    "an engine's own field": (CURRENT, HELLO, {**SAMPLED, "min_p": 0.25}),
}
REJECTIONS = {
    "long": "This model's maximum context length is 8 tokens.",
    "longer": "The decoder prompt (length 5000) is longer than the maximum model length of 4096.",
    "schema": "Invalid schema for function 'f': In context=(), 'required' is missing.",
}
COMPARED = ("messages", "tools", "tool_choice", "response_format", "max_tokens", "temperature", "top_p", "min_p")


def respond(call):
    """Answer a chat with two tokens, or with a call if it offers tools. Like vLLM, count in every event if that is asked for."""
    if call.path == "/tokenize" and "messages" in call.request_seen.json and call.server.owner in ("vllm", "sglang"):
        count = 9 + 20 * len(call.request_seen.json.get("tools", ()))
        return call.reply({"count": count, "max_model_len": 8, "tokens": [1] * count})
    if call.path != "/v1/chat/completions":
        return call.reply({"error": {"message": "no such route"}}, 404)
    request = call.request_seen.json
    if rejection := REJECTIONS.get(str(request["messages"][0]["content"])):
        return call.reply({"error": {"message": rejection, "code": 400}}, 400)
    deltas = [{"tool_calls": [{"index": 0, **CALL}]}] if request.get("tools") else [{"content": "It"}, {"content": " is"}]
    reason = "tool_calls" if request.get("tools") else "stop"
    if not request.get("stream"):
        message = {"content": None, "tool_calls": [CALL]} if request.get("tools") else {"content": "It is"}
        return call.reply({"choices": [{"index": 0, "message": {"role": "assistant", **message}, "finish_reason": reason}], "usage": USAGE})
    events = [{"choices": [{"index": 0, "delta": delta}]} for delta in deltas]
    if request.get("stream_options", {}).get("continuous_usage_stats"):
        events = [{**event, "usage": {"prompt_tokens": 9, "completion_tokens": at + 1}} for at, event in enumerate(events)]
    if request.get("return_progress"):
        events.insert(0, {"choices": [], "prompt_progress": {"total": 9, "cache": 7, "processed": 9}})
    events += [{"choices": [{"index": 0, "delta": {}, "finish_reason": reason}]}, {"choices": [], "usage": USAGE}]
    return call.stream([*events, b"data: [DONE]\n\n"])


@pytest.fixture(scope="module")
def servers():
    with ExitStack() as stack:
        started = {owner: stack.enter_context(scripted_server(owner)) for owner in OWNERS}
        for server in started.values():
            server.script = respond
        yield started


@pytest.fixture(scope="module")
def roost(servers, tmp_path_factory):
    folder = tmp_path_factory.mktemp("table")
    dense = write_tiny_gguf(folder / "dense.gguf", chat_template=TEMPLATE, trained=1024)
    entries = {
        owner: f'engine = "openai"\nsource = "http://127.0.0.1:{server.server_port}/v1#upstream"' for owner, server in servers.items()
    }
    entries["basic"] = entries["other"]
    entries["tuned"] = entries["vllm"] + "\nrequest.defaults = { temperature = 0.6, top_p = 0.95 }"
    entries["forced"] = entries["vllm"] + "\nrequest.forced = { temperature = 0 }"
    entries["instructed"] = entries["vllm"] + '\nrequest.system = "Be brief."'
    entries["built-in"] = f'source = "path:{dense}"'
    hybrid = write_tiny_hybrid_gguf(folder / "hybrid.gguf", trained=1024)
    entries["hybrid"] = f'source = "path:{hybrid}"\noptions.chat_template = {json.dumps(TEMPLATE)}'
    entries["weather"] = f'source = "path:{write_weather_model(folder / "weather.gguf")}"'
    if not missing("llama-server"):
        entries["weather-preset"] = entries["weather"] + '\npreset = "llama.cpp"'
        entries["preset"] = f'source = "path:{dense}"\npreset = "llama.cpp"'
    entries["brief"] = entries["built-in"] + "\nlimits.default_max_tokens = 20"
    entries["exact"] = entries["built-in"] + "\nexact = true"
    entries["simulated"] = 'engine = "simulated"\nsource = "published"\nsize = "10MB"\noptions = { time_scale = 0.01 }'
    entries["embedder"] = f'source = "path:{write_tiny_bert(folder / "e.gguf", pooling=gguf.PoolingType.MEAN)}"'
    entries["reranker"] = f'source = "path:{write_tiny_bert(folder / "r.gguf", is_reranker=True)}"'
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", SEARCH_PATH)
        with example_cluster(folder, "".join(f"[models.{name}]\n{entry}\n" for name, entry in entries.items())) as cluster:
            yield cluster


@pytest.fixture
def client(roost):
    with Client(roost.grpc_address) as opened:
        yield opened


def through(apis, roost, model, messages=HELLO, **fields):
    return {name: send(roost, model, messages, uuid.uuid4().hex, **fields) for name, send in apis.items()}


def assert_all_equal(results, expected=None):
    assert results == dict.fromkeys(results, results["OpenAI"] if expected is None else expected)


@pytest.mark.parametrize("owner", OWNERS)
@pytest.mark.parametrize("name", REQUESTS)
def test_the_server_receives_the_same_request_and_the_caller_the_same_answer(roost, servers, owner, name):
    apis, messages, fields = REQUESTS[name]
    received, results = {}, {}
    for label, send in apis.items():
        results[label] = send(roost, owner, messages, uuid.uuid4().hex, **fields)
        body = servers[owner].received[-1].json
        received[label] = {field: body.get(field) for field in COMPARED}
    assert_all_equal(received)
    assert_all_equal(results, Result("", [("read", {"ok": True})], (9, 2)) if "tools" in fields else Result("It is", [], (9, 2)))
    assert {result.cached_tokens for result in results.values()} <= {7, None}


@pytest.mark.parametrize("model", ["vllm", "llamacpp", "built-in", "simulated"])
def test_the_records_are_the_same(roost, model):
    ids = {name: uuid.uuid4().hex for name in EVERY.keys() - {"RoostClient"}}  # that one passes no gateway
    results = {name: EVERY[name](roost, model, HELLO, request_id, **GREEDY) for name, request_id in ids.items()}
    records = {name: roost.record(request_id) for name, request_id in ids.items()}
    seen = {name: (each.model, each.outcome, each.prompt_tokens, each.output_tokens, each.is_estimate) for name, each in records.items()}
    assert_all_equal(seen, (model, "ok", *results["OpenAI"].usage, False))
    assert records["gRPC stream"].route == "/roost.api.v1.Inference/StreamChat"


def test_a_picture_may_be_larger_than_the_clusters_own_messages(client, servers):
    client.chat("vllm", [{"role": "user", "parts": [image(b"\x89PNG" + bytes(17_000_000))]}])
    assert len(servers["vllm"].received.pop().body) > 17_000_000


def test_an_absent_field_takes_the_models_default(roost, servers):
    for name, send in CURRENT.items():
        send(roost, "tuned", HELLO, uuid.uuid4().hex)
        assert servers["vllm"].received[-1].json["temperature"] == 0.6, name


@pytest.mark.parametrize("model", [*REAL, "exact", "simulated"])
def test_a_greedy_chat_has_the_same_text_and_counts(roost, model):
    results = through(EVERY, roost, model, **GREEDY)
    assert results["OpenAI"].text
    assert_all_equal(results)


@pytest.mark.parametrize("model", ["weather", pytest.param("weather-preset", marks=needs("llama-server"))])
def test_a_real_servers_tool_call_is_the_same(roost, model):
    weather = {
        "type": "function",
        "function": {"name": "get_weather", "parameters": {"type": "object", "properties": {"city": {"type": "string"}}}},
    }
    results = through(EVERY, roost, model, [{"role": "user", "content": "The weather?"}], tools=[weather], temperature=0, max_tokens=32_000)
    assert results["OpenAI"].calls == [("get_weather", {"city": "Paris"})]
    assert_all_equal(results)


@pytest.mark.parametrize("model", ["weather", pytest.param("weather-preset", marks=needs("llama-server"))])
def test_a_chat_goes_on_after_a_cut_tool_call(roost, client, model):
    cut = {**CALL, "function": {"name": "read", "arguments": '{"city": "Par'}}
    result = {"role": "tool", "content": "Paris is cut", "tool_call_id": "c1"}
    results = through(CURRENT, roost, model, [*HELLO, {"role": "assistant", "content": "", "tool_calls": [cut]}, result], **GREEDY)
    assert {each.text for each in results.values()} == {WEATHER}
    typed = {"role": "assistant", "tool_calls": [{"id": "c1", "name": "read", "arguments_json": '{"city": "Par'}]}
    assert client.count_tokens(model, [*HELLO, typed, result]) == results["OpenAI"].usage[0]


@pytest.mark.parametrize("model", REAL)
def test_a_real_server_follows_a_schema(roost, model):
    texts = through(CURRENT, roost, model, response_format=SCHEMA, temperature=0, max_tokens=200)
    assert_all_equal({name: texts[name] for name in CURRENT})
    assert {tuple(json.loads(each.text)) for each in texts.values()} == {("ok",)}


@pytest.mark.parametrize("model", REAL)
def test_a_stop_string_ends_a_real_servers_text_at_the_same_place(roost, model):
    text = CURRENT["OpenAI"](roost, model, HELLO, "whole", **GREEDY).text
    results = through(CURRENT, roost, model, stop=[text[len(text) // 2 :][:3]], **GREEDY)
    assert_all_equal({name: (result.text, result.usage[0]) for name, result in results.items()})


@pytest.mark.parametrize(
    ("model", "messages", "fields", "reason"),
    [
        ("unknown", HELLO, {}, "UNKNOWN_MODEL"),
        *((owner, [{"role": "user", "content": "long"}], {}, "CONTEXT_LENGTH_EXCEEDED") for owner in OWNERS),
        *((model, [{"role": "user", "content": "a b " * 900}], {}, "CONTEXT_LENGTH_EXCEEDED") for model in ("built-in", "exact")),
        ("vllm", [{"role": "user", "content": "longer"}], {}, "CONTEXT_LENGTH_EXCEEDED"),
        ("other", [{"role": "user", "content": "schema"}], {}, "INVALID_FIELD"),
        *((model, HELLO, {"functions": [TOOLS[0]["function"]]}, "INVALID_FIELD") for model in ("llamacpp", "built-in")),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_an_error_has_the_same_reason(roost, model, messages, fields, reason):
    assert_all_equal(through(CURRENT, roost, model, messages, **GREEDY, **fields), Result(error=reason))


@pytest.mark.parametrize("model", [*REAL, "simulated", "vllm"])
def test_a_count_of_tokens_is_that_of_the_chat(client, model):
    options = {} if model in ("simulated", "vllm") else {"tools": [tool("read", "Reads.", FLAG)]}
    assert client.count_tokens(model, HELLO, **options) == client.chat(model, HELLO, max_tokens=1, **options).usage.prompt_tokens


@pytest.mark.parametrize("model", REAL)
def test_a_completion_has_the_text_and_logprobs_of_http(roost, client, model):
    expected = ok(roost.http.post("/v1/completions", json={"model": model, "prompt": "hello", "logprobs": 2, **GREEDY}))["choices"][0]
    whole = client.complete(model, "hello", top_logprobs=2, **GREEDY)
    deltas = [event.delta for event in client.stream_complete(model, "hello", top_logprobs=2, **GREEDY)]
    assert whole.text == "".join(delta.content for delta in deltas) == expected["text"]
    assert [each.token for each in whole.logprobs] == expected["logprobs"]["tokens"]
    assert [each.logprob for delta in deltas for each in delta.logprobs] == pytest.approx(expected["logprobs"]["token_logprobs"], abs=0.05)
    assert whole.finish_reason == api.FINISH_REASON_LENGTH


def test_reasoning_and_logprobs_are_typed(roost, client):
    thinking = [{"role": "user", "content": "think"}]
    expected = ok(roost.http.post("/v1/chat/completions", json={"model": "built-in", "messages": thinking, **GREEDY}))
    assert client.chat("built-in", thinking, **GREEDY).message.reasoning == expected["choices"][0]["message"]["reasoning_content"]
    assert "".join(event.delta.reasoning for event in client.stream_chat("built-in", thinking, **GREEDY))
    assert {len(each.alternatives) for each in client.chat("built-in", HELLO, top_logprobs=2, **GREEDY).logprobs} == {2}
    assert client.count_tokens("built-in", HELLO, reasoning=False) > client.count_tokens("built-in", HELLO)


def test_embeddings_and_rankings_are_those_of_http(roost, client):
    texts = ["a b", "c", "b a c"]
    expected = ok(roost.http.post("/v1/embeddings", json={"model": "embedder", "input": texts, "dimensions": 8}))
    embedded = client.embed("embedder", texts, dimensions=8)
    assert [list(each.values) for each in embedded.embeddings] == [pytest.approx(each["embedding"], abs=1e-4) for each in expected["data"]]
    assert embedded.usage.prompt_tokens == expected["usage"]["prompt_tokens"]
    ranked = ok(roost.http.post("/v1/rerank", json={"model": "reranker", "query": "a", "documents": texts}))["results"]
    best = client.rerank("reranker", "a", texts, top_n=2).results
    assert [(each.index, each.score) for each in best] == [(each["index"], pytest.approx(each["relevance_score"])) for each in ranked[:2]]
    for model in ("built-in", "simulated"):
        with pytest.raises(InvalidField):
            client.rerank(model, "a", texts)


@pytest.mark.parametrize("choice", ["auto", "none", "required", "write"])
def test_a_count_follows_the_tool_choice_and_may_exceed_the_context(client, choice):
    options = {"tools": [tool("read", "Reads.", FLAG), tool("write", "Writes.", FLAG)], "tool_choice": choice}
    assert client.count_tokens("weather", HELLO, **options) == client.chat("weather", HELLO, max_tokens=1, **options).usage.prompt_tokens
    assert client.count_tokens("built-in", "a b " * 900, **options) > 1024


@needs("llama-server")
def test_a_count_on_a_started_llama_cpp_may_exceed_the_context(client):
    assert client.count_tokens("preset", "a b " * 900) > 1024


def test_vllm_counts_with_its_tokenizer_unless_that_would_ignore_a_field(client, servers):
    assert client.count_tokens("instructed", HELLO) == 9
    received = servers["vllm"].received[-1]
    assert (received.path, [each["role"] for each in received.json["messages"]]) == ("/tokenize", ["system", "user"])
    assert client.count_tokens("vllm", HELLO, extra={"reasoning_effort": "low"}) == 9
    assert servers["vllm"].received[-1].path == "/v1/chat/completions"


def test_vllms_tokenizer_gets_earlier_reasoning_under_the_name_that_it_reads(client, servers):
    client.count_tokens("instructed", [*HELLO, api.Message(role="assistant", content="Hi", reasoning="A greeting"), *HELLO])
    received = servers["vllm"].received[-1]
    assert received.path == "/tokenize"
    assert [each.get("reasoning") for each in received.json["messages"]] == [None, None, "A greeting", None]


def test_sglang_counts_with_its_tokenizer_unless_it_is_too_old_for_a_chat(client, servers, monkeypatch):
    assert client.count_tokens("sglang", HELLO, extra={"reasoning_effort": "low"}) == 9
    assert servers["sglang"].received[-1].path == "/tokenize"

    def older(call):
        return call.reply({"object": "error", "message": "prompt: Field required"}, 400) if call.path == "/tokenize" else respond(call)

    monkeypatch.setattr(servers["sglang"], "script", older)
    assert client.count_tokens("sglang", HELLO) == 9


@pytest.mark.parametrize(
    ("owner", "options", "expected"),
    [("vllm", {"priority": 3}, -3), ("vllm", {"priority": 3, "extra": {"priority": -7}}, -7), ("other", {"priority": 3}, None)],
)
def test_a_priority_reaches_only_a_server_that_is_known_to_read_it(client, servers, owner, options, expected):
    client.chat(owner, HELLO, **options)
    assert servers[owner].received[-1].json.get("priority") == expected


def test_a_request_that_the_server_rejects_is_recorded_as_the_callers_fault(roost):
    for name in CURRENT.keys() - {"RoostClient"}:
        request_id = uuid.uuid4().hex
        EVERY[name](roost, "vllm", [{"role": "user", "content": "schema"}], request_id, **GREEDY)
        assert roost.record(request_id).outcome == "invalid_field", name


def test_a_count_generates_one_token_under_the_callers_name_for_the_limit(client, servers):
    assert client.count_tokens("other", HELLO, extra={"max_completion_tokens": 50}) == 9
    received = servers["other"].received[-1].json
    assert (received["max_completion_tokens"], "max_tokens" in received) == (1, False)
    assert "/tokenize" not in [each.path for each in servers["other"].received]


@pytest.mark.parametrize("wanted", [0, 2])
def test_a_sampled_completion_has_as_many_alternatives_as_were_asked_for(client, wanted):
    logprobs = client.complete("built-in", "hello", max_tokens=8, temperature=2, seed=1, top_logprobs=wanted).logprobs
    assert {len(each.alternatives) for each in logprobs} == {wanted}


def test_a_server_that_knows_only_the_basics_is_served(client, servers, monkeypatch):
    def basic(call):
        for name in call.request_seen.json.keys() & {"stream_options", "encoding_format"}:
            return call.reply({"error": {"message": f"unknown field {name}"}}, 400)
        return call.reply({"choices": [{"message": {"content": "Hi"}, "finish_reason": "stop"}], "data": [{"embedding": [3, 4, 5]}]})

    monkeypatch.setattr(servers["other"], "script", basic)
    events = list(client.stream_chat("basic", HELLO))
    assert "".join(event.delta.content for event in events) == events[-1].finished.message.content == "Hi"
    assert list(client.embed("basic", "a").embeddings[0].values) == [3, 4, 5]
    assert list(client.embed("basic", "a", dimensions=2).embeddings[0].values) == pytest.approx([0.6, 0.8])


def test_a_model_that_its_server_lacks_is_not_the_callers_fault(client, servers, monkeypatch):
    monkeypatch.setattr(servers["other"], "script", lambda call: call.reply({"error": {"message": "This is a chat model."}}, 404))
    with pytest.raises(InvalidField) as caught:
        client.complete("basic", "a")
    assert caught.value.field == "model"
    monkeypatch.setattr(servers["other"], "script", lambda call: call.reply({"error": {"message": "The model x does not exist."}}, 404))
    with pytest.raises(EngineFailed):
        client.chat("basic", HELLO)


def test_an_unsupported_switch_is_named_as_in_the_proto(client):
    with pytest.raises(InvalidField) as caught:
        client.chat("simulated", HELLO, reasoning=False)
    assert caught.value.field == "reasoning.enabled"


@pytest.mark.parametrize("model", ["built-in", "brief", "exact", "simulated"])
def test_tritons_request_parameters_fail_no_request_and_keep_its_length(roost, model):
    def text_with(**parameters):
        request = open_inference_pb2.ModelInferRequest(model_name=model, parameters=parameters)
        request.inputs.add(name="text_input", datatype="BYTES", shape=[1]).contents.bytes_contents.append(b"hello")
        request.inputs.add(name="return_num_output_tokens", datatype="BOOL", shape=[1]).contents.bool_contents.append(True)
        with grpc.insecure_channel(roost.grpc_address) as channel:
            text, count = open_inference_pb2_grpc.GRPCInferenceServiceStub(channel).ModelInfer(request).outputs
        return text.contents.bytes_contents[0][:10], count.contents.uint_contents[0]

    assert text_with(min_p={"string_param": "0.1"}, n={"int64_param": 2}, bad_words={"string_param": "no"}) == text_with()


def test_a_request_parameter_that_the_server_rejects_is_dropped_and_leaves_one_record(roost, servers, monkeypatch):
    def strict(call):
        if "min_p" in call.request_seen.json:
            return call.reply({"error": {"message": "unknown field min_p"}}, 400)
        return call.stream([{"choices": [{"index": 0, "text": "Hi", "finish_reason": "stop"}]}, b"data: [DONE]\n\n"])

    monkeypatch.setattr(servers["other"], "script", strict)
    request = open_inference_pb2.ModelInferRequest(model_name="basic", id="strict", parameters={"min_p": {"string_param": "0.1"}})
    request.inputs.add(name="text_input", datatype="BYTES", shape=[1]).contents.bytes_contents.append(b"hello")
    with grpc.insecure_channel(roost.grpc_address) as channel:
        [text] = open_inference_pb2_grpc.GRPCInferenceServiceStub(channel).ModelInfer(request).outputs
    assert (text.contents.bytes_contents[0], roost.record("strict").outcome) == (b"Hi", "ok")


def triton(roost, *, is_streamed, **settings):
    """Return the tensors of each response, by name."""
    request = open_inference_pb2.ModelInferRequest(model_name="built-in")
    for name, text in {"text_input": "hello", "sampling_parameters": json.dumps({"max_tokens": 7, **settings})}.items():
        request.inputs.add(name=name, datatype="BYTES", shape=[1]).contents.bytes_contents.append(text.encode())
    switches = {"stream": is_streamed, "return_finish_reason": True, "return_num_input_tokens": True, "return_num_output_tokens": True}
    for name, is_on in {**switches, "return_logprobs": False}.items():
        request.inputs.add(name=name, datatype="BOOL", shape=[1]).contents.bool_contents.append(is_on)
    with grpc.insecure_channel(roost.grpc_address) as channel:
        responses = list(open_inference_pb2_grpc.GRPCInferenceServiceStub(channel).ModelStreamInfer(iter([request])))
    assert not responses[-1].error_message
    outputs = [each.infer_response.outputs for each in responses]
    return [{one.name: [*one.contents.bytes_contents, *one.contents.uint_contents][0] for one in each} for each in outputs]


@pytest.mark.parametrize("is_streamed", [False, True])
@pytest.mark.parametrize("settings", [{"n": 1}, {"ignore_eos": "True", "min_p": "0.1"}], ids=["neutral", "for the server"])
def test_tritons_port_has_the_same_text_and_counts(roost, client, is_streamed, settings):
    expected = client.complete("built-in", "hello", **GREEDY)
    responses = triton(roost, is_streamed=is_streamed, **settings)
    assert b"".join(each["text_output"] for each in responses).decode() == expected.text
    assert sum(each["num_output_tokens"] for each in responses) == 7
    assert (responses[-1]["finish_reason"], responses[-1]["num_input_tokens"]) == (b"length", expected.usage.prompt_tokens)


def triton_text(roost, model, **settings):
    request = open_inference_pb2.ModelInferRequest(model_name=model)
    for name, text in (("text_input", "hello"), ("sampling_parameters", json.dumps(settings))):
        request.inputs.add(name=name, datatype="BYTES", shape=[1]).contents.bytes_contents.append(text.encode())
    with grpc.insecure_channel(roost.grpc_address) as channel:
        return open_inference_pb2_grpc.GRPCInferenceServiceStub(channel).ModelInfer(request).outputs[0].contents.bytes_contents[0]


@pytest.mark.parametrize("setting", [{"min_tokens": 3}, {"stop_token_ids": [5]}, {"repetition_penalty": 3}, {"logprobs": 2}], ids=str)
def test_tritons_port_rejects_a_setting_that_llama_cpp_would_ignore_by_its_name(roost, setting):
    with pytest.raises(grpc.RpcError) as raised:
        triton_text(roost, "built-in", max_tokens=7, **setting)
    assert raised.value.details().startswith(f"sampling_parameters.{min(setting)}:")


def test_tritons_min_tokens_at_the_limit_keep_llama_cpp_from_stopping(roost):
    assert len(triton_text(roost, "weather", max_tokens=200, min_tokens=200)) > len(triton_text(roost, "weather", max_tokens=200))


@pytest.mark.parametrize("model", ["built-in", "exact"])
def test_a_penalty_changes_the_text(client, model):
    texts = {client.complete(model, "hello", max_tokens=40, temperature=0, frequency_penalty=penalty).text for penalty in (-2, 2)}
    assert len(texts) == 2


@pytest.mark.parametrize("model", REAL)
def test_a_prompt_beyond_the_trained_context_is_not_told_to_increase_it(client, model):
    with pytest.raises(InvalidField) as raised:
        client.chat(model, "a b " * 900, max_tokens=2)
    assert "increasing" not in str(raised.value)


def test_every_listing_leaves_out_the_same_models(roost, client):
    assert {each.name for each in client.models()} == roost.offered()
