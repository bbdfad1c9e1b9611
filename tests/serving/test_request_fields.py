"""Each request field of the OpenAI, Anthropic and Ollama SDKs is applied, rejected by name, or documented as ignored for a GGUF model."""

import base64
import json
import math
import re
from pathlib import Path

import gguf
import ollama
import pytest
from anthropic.types import message_create_params as messages
from anthropic.types.beta import message_create_params as beta_messages
from engine_subjects import needs_xllamacpp
from example_cluster import example_cluster, needs, ok
from installed_servers import SEARCH_PATH
from ollama import _types as ollama_types
from openai.types import completion_create_params, embedding_create_params
from openai.types.chat import completion_create_params as chat_create_params
from openai.types.responses import response_create_params
from openai.types.shared_params import Reasoning
from tiny_encoders import WIDTH, write_tiny_bert
from tiny_gguf import write_tiny_gguf

from roost.cluster.models.ollama_options import option_fields

pytestmark = [pytest.mark.slow, needs_xllamacpp]
MANUAL = (Path(__file__).parents[2] / "docs/reference/http.md").read_text()
CHAT, COMPLETIONS, EMBEDDINGS, RESPONSES, MESSAGES = (
    f"/v1/{name}" for name in ("chat/completions", "completions", "embeddings", "responses", "messages")
)
HELLO = [{"role": "user", "content": "hello"}]
GREEDY = {"temperature": 0, "max_tokens": 4}
OLLAMA = {"stream": False, "options": {"temperature": 0, "num_predict": 4}}
REQUESTS = {
    CHAT: {"messages": HELLO, **GREEDY},
    COMPLETIONS: {"prompt": "hello", **GREEDY},
    EMBEDDINGS: {"model": "embedder", "input": ["a b", "c"]},
    RESPONSES: {"input": "hello", "temperature": 0, "max_output_tokens": 4},
    MESSAGES: {"messages": HELLO, **GREEDY},
    "/api/chat": {"messages": HELLO, **OLLAMA},
    "/api/generate": {"prompt": "hello", **OLLAMA},
    "/api/embed": {"model": "embedder", "input": ["a b", "c"]},
}
# Qwen's formats for tool calls and reasoning, which llama.cpp recognizes.
TEMPLATE = (
    "{% for tool in tools or [] %}{{ tool.function.name }} {% endfor %}{% if enable_thinking is false %}ba be bi {% endif %}"
    "{% for m in messages %}<|im_start|>{{ m.role }}\n"
    "{% if m.reasoning_content %} <think>{{ m.reasoning_content }}</think>{% endif %}{{ m.content or '' }}"
    '{% for call in m.tool_calls or [] %}<tool_call>\n{"name": "{{ call.function.name }}", '
    '"arguments": {{ call.function.arguments | tojson }}}\n</tool_call>{% endfor %}<|im_end|>\n{% endfor %}'
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% if messages[-1].content == 'think' %} <think>{% endif %}{% endif %}"
)
TOOLS = [{"type": "function", "function": {"name": name, "parameters": {"type": "object"}}} for name in ("read", "write")]
SCHEMA = {"enum": [7, 8]}

SAMPLING = "frequency_penalty logit_bias logprobs max_tokens n presence_penalty seed stop stream_options temperature top_p"
APPLIED = {
    "Chat": f"""{SAMPLING} max_completion_tokens messages parallel_tool_calls prompt_cache_key reasoning_effort response_format
        service_tier tool_choice tools top_logprobs""",
    "Completions": f"{SAMPLING} echo prompt",
    "Embeddings": "dimensions encoding_format input",
    "Responses": """include input instructions max_output_tokens metadata parallel_tool_calls previous_response_id prompt_cache_key
        reasoning reasoning.effort service_tier store temperature text tool_choice tools top_logprobs top_p""",
    "Messages": "max_tokens messages output_config service_tier stop_sequences system thinking tool_choice tools",
    "Ollama": "dimensions format images input keep_alive logprobs messages options prompt raw system think tools top_logprobs truncate",
}
SENT_AS_HEADERS = {"betas", "user_profile_id", "workspace_id"}
REJECTED = [  # path, field, a value with an effect, and one without
    (CHAT, "audio", {"voice": "alloy", "format": "wav"}, None),
    (CHAT, "modalities", ["text", "audio"], ["text"]),
    (CHAT, "functions", [{"name": "read"}], []),
    (CHAT, "function_call", {"name": "read"}, "auto"),
    (CHAT, "moderation", {"model": "guard"}, None),
    (CHAT, "web_search_options", {}, None),
    (CHAT, "guided_regex", "a+", ""),
    (CHAT, "stop_token_ids", [2], []),
    (EMBEDDINGS, "truncate_prompt_tokens", 8, None),
    (COMPLETIONS, "suffix", "end", ""),
    (COMPLETIONS, "best_of", 3, 1),
    (RESPONSES, "background", True, False),
    (RESPONSES, "conversation", "conv_1", None),
    (RESPONSES, "prompt", {"id": "pmpt_1"}, None),
    (RESPONSES, "moderation", {"model": "guard"}, None),
    (MESSAGES, "compaction", {"type": "summarize"}, None),
    (MESSAGES, "container", "container_1", None),
    (MESSAGES, "mcp_servers", [{"type": "url", "name": "files"}], []),
    (MESSAGES, "thread", {"type": "continue", "previous_message_id": "msg_1"}, {"type": "create"}),
    (MESSAGES, "resumption", {"type": "enabled", "token": "a"}, {"type": "enabled"}),
    ("/api/generate", "template", "{{ .Prompt }}", ""),
    ("/api/generate", "context", [1, 2], []),
    ("/api/generate", "suffix", "end", ""),
    ("/api/chat", "_debug_render_only", True, False),
]
PATHS = {
    "Chat": CHAT,
    "Completions": COMPLETIONS,
    "Embeddings": EMBEDDINGS,
    "Responses": RESPONSES,
    "Messages": MESSAGES,
    "Ollama": "/api/",
}


def sdk_fields(api):
    if api == "Ollama":
        kinds = (ollama_types.ChatRequest, ollama_types.GenerateRequest, ollama_types.EmbedRequest, ollama_types.EmbeddingsRequest)
        return {name for kind in kinds for name in kind.model_fields} | {f"options.{name}" for name in ollama.Options.model_fields}
    kinds = {
        "Chat": [chat_create_params.CompletionCreateParamsStreaming],
        "Completions": [completion_create_params.CompletionCreateParamsStreaming],
        "Embeddings": [embedding_create_params.EmbeddingCreateParams],
        "Responses": [response_create_params.ResponseCreateParamsStreaming],
        "Messages": [messages.MessageCreateParamsStreaming, beta_messages.MessageCreateParamsStreaming],
    }[api]
    nested = {f"reasoning.{name}" for name in Reasoning.__annotations__} if api == "Responses" else set()
    return {name for kind in kinds for name in kind.__annotations__} - SENT_AS_HEADERS | nested


def documented(heading, api):
    """Return the fields that the table under `heading` lists for an API."""
    section = MANUAL.partition(f"### {heading}\n")[2].partition("\n#")[0]
    rows = [line.split("|") for line in section.splitlines() if line.startswith("|")]
    return {name for row in rows if api in row[1] for name in re.findall(r"`([\w.]+)`", row[2])}


@pytest.mark.parametrize("api", PATHS)
def test_every_field_of_an_sdk_is_applied_rejected_or_documented_as_ignored(api):
    applied = {"model", "stream", *APPLIED[api].split()}
    rejected = {name for path, name, *_ in REJECTED if path.startswith(PATHS[api])}
    ignored = documented("Ignored fields", api)
    options = {f"options.{name}" for name in ollama.Options.model_fields if option_fields(name, 1)}
    assert sdk_fields(api) - applied - options - rejected - ignored == set()
    assert rejected <= documented("Rejected fields", api)
    assert not ignored & (applied | rejected)


@pytest.fixture(scope="module", params=["", pytest.param('preset = "llama.cpp"', marks=needs("llama-server"))], ids=["built-in", "preset"])
def post(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("cluster")
    chat = write_tiny_gguf(folder / "chat.gguf", chat_template=TEMPLATE, trained=1024)
    embedder = write_tiny_bert(folder / "embedder.gguf", pooling=gguf.PoolingType.MEAN)
    catalogue = f'[models.chat]\n{request.param}\nsource = "path:{chat}"\n[models.embedder]\n{request.param}\nsource = "path:{embedder}"\n'
    catalogue += 'args = ["--embeddings"]\n' if request.param else ""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", SEARCH_PATH)
        with example_cluster(folder, catalogue) as roost:
            yield lambda path, **fields: roost.http.post(path, json={"model": "chat", **REQUESTS[path], **fields})


def assert_rejected(response, name):
    assert (response.status_code, name in response.text) == (400, True), response.text


@pytest.mark.parametrize(("path", "name", "value", "neutral"), REJECTED)
def test_an_unsupported_field_is_rejected_by_name_unless_it_has_no_effect(post, path, name, value, neutral):
    assert_rejected(post(path, **{name: value}), name)
    ok(post(path, **{name: neutral}))


@pytest.mark.parametrize("api", PATHS)
def test_a_request_with_the_ignored_fields_is_answered(post, api):
    path = "/api/generate" if api == "Ollama" else PATHS[api]
    fields = {name: {} for name in documented("Ignored fields", api) if "." not in name}
    fields |= {name: value for name, value in {"user": "ada", "store": True, "shift": True}.items() if name in fields}
    ok(post(path, **fields))


def vectors(response):
    body = ok(response)
    found = body.get("embeddings") or [row["embedding"] for row in body["data"]]
    return [list(memoryview(base64.b64decode(each)).cast("f")) if isinstance(each, str) else each for each in found]


@pytest.mark.parametrize(("path", "fields"), [(EMBEDDINGS, {}), (EMBEDDINGS, {"encoding_format": "base64"}), ("/api/embed", {})])
def test_dimensions_cuts_and_normalizes_each_vector(post, path, fields):
    whole = vectors(post(path, dimensions=None, **fields))
    for size in (1, 8, WIDTH):
        wanted = [[number / math.hypot(*vector[:size]) for number in vector[:size]] for vector in whole]
        assert vectors(post(path, dimensions=size, **fields)) == [pytest.approx(vector, abs=1e-3) for vector in wanted]
    for size in (1.5, "8"):
        assert_rejected(post(path, dimensions=size, **fields), "dimensions")
    for size in (WIDTH + 1, 0, -1):
        if path == EMBEDDINGS:
            assert_rejected(post(path, dimensions=size, **fields), "dimensions")
        else:
            assert len(vectors(post(path, dimensions=size))[0]) == WIDTH


def prompt_tokens(response):
    usage = ok(response)["usage"]
    return usage.get("prompt_tokens") or usage["input_tokens"] + usage.get("cache_read_input_tokens", 0)


def test_a_tool_choice_offers_only_its_tools(post):
    write = {"type": "function", "function": {"name": "write"}}
    allowed = {"type": "allowed_tools", "allowed_tools": {"mode": "auto", "tools": [write]}}
    alone = prompt_tokens(post(CHAT, tools=TOOLS[1:]))
    assert prompt_tokens(post(CHAT, tools=TOOLS)) > alone
    assert [prompt_tokens(post(CHAT, tools=TOOLS, tool_choice=choice)) for choice in (write, allowed)] == [alone, alone]
    flat = [{"type": "function", **tool["function"]} for tool in TOOLS]
    assert ok(post(RESPONSES, tools=flat, tool_choice={"type": "function", "name": "write"}))["usage"]["input_tokens"] == alone
    for choice in (write, {"type": "custom", "custom": {"name": "read"}}, {}):
        assert_rejected(post(CHAT, tools=TOOLS[:1], tool_choice=choice), "tool_choice")


def test_more_choices_than_slots_have_the_same_checks(post):
    assert_rejected(post(CHAT, n=64, functions=[{"name": "read"}]), "functions")


@pytest.mark.parametrize("stream", [False, True])
def test_logprobs_come_without_alternatives_if_none_are_wanted(post, stream):
    response = post(CHAT, logprobs=True, top_logprobs=0, stream=stream)
    events = [line[6:] for line in response.text.splitlines() if line.startswith("data: {")] if stream else [response.text]
    choices = [choice for event in events for choice in json.loads(event)["choices"] if choice["logprobs"]]
    entries = [entry for choice in choices for entry in choice["logprobs"]["content"]]
    assert entries
    assert all(entry["logprob"] <= 0 and entry["top_logprobs"] == [] for entry in entries)


def test_an_output_format_applies_on_every_route(post):
    wanted = {"type": "json_schema", "json_schema": {"name": "seven", "schema": SCHEMA}}
    assert ok(post(COMPLETIONS, response_format=wanted))["choices"][0]["text"].strip() in ("7", "8")
    assert ok(post("/api/generate", raw=True, format=SCHEMA))["response"].strip() in ("7", "8")
    assert ok(post(COMPLETIONS, json_schema={"const": {"forced": "text"}}, max_tokens=200))["choices"][0]["text"].count('"forced"') == 1
    assert post(COMPLETIONS, json_schema={"type": "nonsense"}).status_code == 400
    message = ok(post(MESSAGES, max_tokens=200, output_config={"format": {"type": "json_schema", "schema": SCHEMA}}))
    assert message["content"][-1]["text"].strip() in ("7", "8")


def text_of(response):
    body = ok(response)
    if "choices" in body:
        return body["choices"][0].get("text") or body["choices"][0]["message"]["content"]
    if "output" in body:
        return body["output"][-1]["content"][0]["text"]
    return body["content"][-1]["text"] if "content" in body else body.get("response") or body["message"]["content"]


@pytest.mark.parametrize("path", [CHAT, COMPLETIONS, RESPONSES, MESSAGES, "/api/chat", "/api/generate"])
def test_vllms_fields_apply_and_a_misspelt_one_is_rejected_in_every_api(post, path):
    for fields in ({"guided_choice": ['"', "7"]}, {"structured_outputs": {"choice": ['"', "7"]}}):
        assert text_of(post(path, **fields)) in ('"', "7")
    assert_rejected(post(path, frequency_penatly=1), "frequency_penalty")
    assert_rejected(post(path, bad_words=["ba"]), "bad_words")


def test_other_names_of_the_limit_the_stop_strings_and_the_penalty_apply(post):
    whole = text_of(post(COMPLETIONS, max_tokens=30))
    for name in ("max_new_tokens", "max_output_tokens", "max_completion_tokens"):
        assert ok(post(COMPLETIONS, max_tokens=None, **{name: 3}))["usage"]["completion_tokens"] == 3
    assert ok(post(COMPLETIONS, max_tokens=30, stop_sequences=[whole[3]]))["choices"][0]["text"] == whole.partition(whole[3])[0]
    penalized = [text_of(post(COMPLETIONS, max_tokens=30, **{name: 0.2})) for name in ("repeat_penalty", "repetition_penalty")]
    assert penalized[0] == penalized[1] != whole
    assert text_of(post("/api/generate", raw=True, options={"temperature": 0, "max_tokens": 30, "repetition_penalty": 0.2})) == penalized[0]
    for path in (CHAT, COMPLETIONS):
        assert text_of(post(path, max_tokens=200, guided_json=SCHEMA)).strip() in ("7", "8")
    for name, value in (("response_format", "yaml"), ("response_format", {"schema": SCHEMA}), ("stop", 7)):
        assert_rejected(post(CHAT, **{name: value}), name)


def test_anthropics_thinking_can_be_turned_off(post):
    assert prompt_tokens(post(MESSAGES, thinking={"type": "disabled"})) > prompt_tokens(
        post(CHAT, chat_template_kwargs={"enable_thinking": True})
    )


def test_anthropics_thinking_ends_at_its_budget(post):
    def blocks(budget):
        body = ok(
            post(
                MESSAGES,
                max_tokens=40,
                thinking={"type": "enabled", "budget_tokens": budget},
                messages=[{"role": "user", "content": "think"}],
            )
        )
        return [block["type"] for block in body["content"]]

    assert (blocks(39), blocks(4)) == (["thinking"], ["thinking", "text"])


@pytest.mark.parametrize("pattern", [r"^\d{3}$", r"[a-c]{3}", r"^(?:[\w-]{2}|x)\.\d$"])
def test_a_completion_follows_a_schema_as_pydantic_writes_it(request, post, pattern):
    if "preset" in request.node.name:
        pytest.skip("llama.cpp's own server converts the schema")
    code = {"title": "Code", "type": "object", "properties": {"title": {"type": "string", "pattern": pattern}}, "required": ["title"]}
    schema = {"$defs": {"Code": code}, "type": "object", "properties": {"code": {"$ref": "#/$defs/Code"}}, "required": ["code"]}
    text = ok(post(COMPLETIONS, json_schema=schema, max_tokens=300, temperature=0))["choices"][0]["text"]
    assert re.search(pattern, json.loads(text)["code"]["title"])
    ok(post(COMPLETIONS, json_schema={"type": "object", "properties": {"any": {"title": "Any"}}}))
