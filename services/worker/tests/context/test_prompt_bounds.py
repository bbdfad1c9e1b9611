"""The lower bound on a prompt's tokens, by which it is refused before its model loads."""

import json
import sys
from types import SimpleNamespace

import pytest
from hub_folders import LLAMA_8B, write_folder, write_tokenizer

from roost.cluster.model_spec import ModelSpec
from roost.relay.routes import CHAT, COMPLETIONS, MESSAGES, RESPONSES, HttpRequest
from roost.worker.context.count_child import CountQuery, least_tokens
from roost.worker.context.prompt_texts import looks_longer, takes_whole_prompt, texts_in, token_ids_in
from roost.worker.engines.command.families.hub_model import hub_model_of
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.execution.prompt_length import count_in_child
from roost.worker.recipes.facts import Facts
from roost.worker.recipes.prompt_files import read_prompt_files
from roost.worker.recipes.servers.sizing import longest_context

WORDS = 2000
LONG = "word " * WORDS
EVERY_MESSAGE = "{% for each in messages %}{{ each.role }}: {{ each.content }}{% endfor %}"
QUESTION = {"role": "user", "content": "Why?"}
ANSWER = {"role": "assistant", "content": "So."}


def entry(*args):
    return ModelSpec("m", "command", "path:/m", preset="vllm", args=args, context_tokens=0)


def request(route, **fields):
    return UpstreamBody(HttpRequest(route.path, json.dumps(fields).encode()), "m", entry())


def said(role, content, **more):
    return {"role": role, "content": content, **more}


def parts(kind="text"):
    return [{"type": kind, "text": LONG[: len(LONG) // 2]}, {"type": "image"}, {"type": kind, "text": LONG[len(LONG) // 2 :]}]


@pytest.fixture
def bound(tmp_path):
    tokenizer = str(write_tokenizer(tmp_path))
    return lambda body, template=EVERY_MESSAGE: least_tokens(CountQuery(texts_in(body), 10**6, template, tokenizer))


@pytest.mark.parametrize(
    ("route", "fields"),
    [
        (COMPLETIONS, {"prompt": LONG}),
        (COMPLETIONS, {"prompt": ["word " * 1000, LONG]}),
        (CHAT, {"messages": [said("user", parts())]}),
        (CHAT, {"messages": [said("user", LONG), ANSWER, QUESTION]}),
        (CHAT, {"messages": [said("system", LONG), QUESTION]}),
        (CHAT, {"messages": [QUESTION, said("assistant", f"<think>{LONG}</think>{LONG}"), QUESTION]}),
        (CHAT, {"messages": [QUESTION, said("assistant", LONG, tool_calls=[{}]), said("tool", LONG)]}),
        (MESSAGES, {"system": parts(), "messages": [QUESTION]}),
        (MESSAGES, {"messages": [said("user", parts()), ANSWER, QUESTION]}),
        (MESSAGES, {"messages": [said("user", [{"type": "tool_result", "content": parts()}])]}),
        (MESSAGES, {"messages": [QUESTION, said("assistant", [{"type": "thinking", "thinking": LONG}, *parts()]), QUESTION]}),
        (RESPONSES, {"input": LONG}),
        (RESPONSES, {"instructions": LONG, "input": "Why?"}),
        (RESPONSES, {"input": [said("user", parts("input_text")), ANSWER, QUESTION]}),
        (
            RESPONSES,
            {"input": [QUESTION, said("assistant", LONG), {"type": "function_call"}, {"type": "function_call_output", "output": LONG}]},
        ),
    ],
)
def test_every_form_of_a_prompt_counts_without_what_may_be_dropped(bound, route, fields):
    assert 0.97 * WORDS < bound(request(route, **fields)) <= WORDS


@pytest.mark.parametrize(
    ("template", "kept"),
    [
        (EVERY_MESSAGE, 4),
        (
            "{% for m in messages if m.role != 'system' %}{% generation %}{{ m | tojson(indent=2) }}{% endgeneration %}{% endfor %}",
            3,
        ),
        ("{% for each in messages[-4:] if each.role == 'user' %}{{ each.content }}{% endfor %}", 1),
        ("{{ raise_exception('no') }}", 1),
        ("{% broken", 1),
        ("", 1),
    ],
)
def test_earlier_messages_count_only_if_the_template_keeps_them(bound, template, kept):
    body = request(CHAT, messages=[said(role, LONG) for role in ("system", "user", "tool", "user")])
    assert 0.97 * kept * WORDS < bound(body, template) <= kept * WORDS


@pytest.mark.parametrize("content", ["each.content.split('</seed:think>')[-1]", "each.content[:100]"])
def test_what_a_template_cuts_from_a_message_does_not_count(bound, content):
    body = request(CHAT, messages=[QUESTION, said("assistant", f"<seed:think>{LONG}</seed:think>So."), QUESTION])
    assert bound(body) > 0.97 * WORDS
    assert bound(body, EVERY_MESSAGE.replace("each.content", content)) == 0


@pytest.mark.parametrize(
    ("text", "is_longer"), [("lengthy " * 300, False), ("lengthy " * 500, True), ("a " * 1000, True), ("7" * 1000, True)]
)
def test_a_prompt_looks_long_by_its_bytes_words_or_digits(text, is_longer):
    assert looks_longer([("user", text + " ")], 1000) == is_longer


@pytest.mark.parametrize("messages", [7, [], [7, None], [said(["user"], {"text": 1})], [said("user", [{"type": "text", "text": 1}])]])
@pytest.mark.parametrize("route", [CHAT, MESSAGES, RESPONSES, COMPLETIONS])
def test_a_malformed_prompt_is_left_to_its_server(bound, route, messages):
    assert bound(request(route, messages=messages, input=messages, prompt=messages)) == 0


def test_token_ids_need_no_tokenizer():
    prompts = ([1, 2, 3], [[1], [1, 2, 3]], "text", ["text"], [])
    assert [token_ids_in(request(COMPLETIONS, prompt=prompt)) for prompt in prompts] == [3, 3, 0, 0, 0]


@pytest.mark.parametrize("fields", [{"truncate_prompt_tokens": -1}, {"truncation": "auto"}, {"chat_template": "x"}])
def test_a_prompt_that_its_server_may_shorten_has_no_bound(fields):
    assert takes_whole_prompt(request(RESPONSES, input=LONG, truncation="disabled"))
    assert not takes_whole_prompt(request(RESPONSES, input=LONG, **fields))


@pytest.mark.parametrize("args", [(), ("--tokenizer", "other"), ("--allow-auto-truncate",), ("--chat_template=mine.jinja",)])
def test_the_files_count_unless_the_server_is_told_to_use_others(tmp_path, args):
    store = SimpleNamespace(files_of=lambda _: [write_folder(tmp_path, template=EVERY_MESSAGE)])
    assert read_prompt_files(entry(*args), store) is None
    tokenizer = str(write_tokenizer(tmp_path))
    assert read_prompt_files(entry(*args), store) == (None if args else (EVERY_MESSAGE, tokenizer))


@pytest.mark.parametrize(
    ("config", "args", "tokens"),
    [
        ({"rope_scaling": {"rope_type": "llama3", "factor": 32}}, (), 131_072),
        ({"rope_scaling": {"type": "yarn", "factor": 4, "original_max_position_embeddings": 131_072}}, (), 524_288),
        ({"rope_scaling": {"type": "yarn", "factor": 32, "original_max_position_embeddings": 4096}}, (), 131_072),
        ({"rope_parameters": {"full_attention": {"rope_type": "linear", "factor": 2}}}, (), 262_144),
        ({"seq_length": 8192}, (), 131_072),
        ({}, ("--max-model-len", "200k"), 200_000),
        ({}, ("--hf-overrides", '{"max_position_embeddings": 500000}'), 0),
    ],
)
def test_the_limit_is_the_longest_context_that_a_server_could_read_from_the_files(config, args, tokens):
    model = hub_model_of("vllm", "hf:some/model", {"config.json": json.dumps(LLAMA_8B | config).encode()}, 1)
    assert longest_context(entry(*args), Facts(model=model), None) == tokens


@pytest.mark.slow
async def test_a_damaged_tokenizer_fails_only_its_own_process(tmp_path):
    (path := tmp_path / "tokenizer.json").write_text("{")
    with pytest.raises(ValueError, match="ValueError"):
        await count_in_child(CountQuery([("last", LONG)], 10, tokenizer=str(path)))


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux limits a process's memory")
@pytest.mark.parametrize("code", ["'x' * (messages | length * 10**8 // 4)", "messages.__class__.__mro__[1]"])
async def test_a_template_gets_neither_much_memory_nor_pythons_objects(code):
    query = CountQuery([("user", LONG)], 10, "{% set taken = " + code + " %}" + EVERY_MESSAGE)
    assert await count_in_child(query) == 0
