"""Each engine gets an output field under the name that it reads, or the request is rejected by that field's name."""

import re

import pytest
from anthropic.types.beta import message_create_params
from openai.types.chat import completion_create_params
from openai.types.responses import response_create_params

from roost.cluster.errors import InvalidField
from roost.cluster.models.request_settings import RequestSettings, meant_by
from roost.relay.output_fields import FieldDialect, engine_fields, needs_chat, standard_fields
from roost.relay.routes import CHAT, COMPLETIONS, EMBEDDINGS, LLAMA_COMPLETION, MESSAGES, RERANK, RESPONSES, Task

LLAMA, VLLM, SGLANG = FieldDialect
SCHEMA = {"type": "integer"}
FORMAT = {"type": "json_schema", "json_schema": {"name": "response", "schema": SCHEMA}}


def sent(engine, fields, route=CHAT):
    if route.task is Task.GENERATE:
        fields = {name: value for name, value in (fields | standard_fields(route, fields, fields.get)).items() if value is not None}
    return fields | engine_fields(engine, route, fields, fields.get)


@pytest.mark.parametrize(
    ("engine", "fields", "wanted"),
    [
        (LLAMA, {"repetition_penalty": 1.2}, {"repeat_penalty": 1.2}),
        (VLLM, {"repeat_penalty": 1.2}, {"repetition_penalty": 1.2}),
        (SGLANG, {"n_predict": 5, "n_cmpl": 2}, {"max_tokens": 5, "n": 2}),
        (VLLM, {"max_new_tokens": 5, "max_output_tokens": 5, "stop_sequences": ["a"]}, {"max_tokens": 5, "stop": ["a"]}),
        (VLLM, {"topP": 0.5, "maxTokens": 9, "max_tokens": 5}, {"top_p": 0.5, "max_tokens": 5}),
        (VLLM, {"thinking_budget_tokens": 9}, {"thinking_token_budget": 9}),
        (LLAMA, {"thinking_token_budget": 9}, {"thinking_budget_tokens": 9}),
        (SGLANG, {"include_stop_str_in_output": True}, {"no_stop_trim": True}),
        (LLAMA, {"min_tokens": 5, "max_tokens": 5}, {"ignore_eos": True}),
        (LLAMA, {"response_format": "json_object"}, {"response_format": {"type": "json_object"}}),
        (LLAMA, {"guided_json": '{"type": "integer"}'}, {"response_format": FORMAT}),
        (VLLM, {"json_schema": SCHEMA}, {"response_format": FORMAT}),
        (VLLM, {"guided_regex": "a+"}, {"structured_outputs": {"regex": "a+"}}),
        (VLLM, {"grammar": 'root ::= "a"'}, {"structured_outputs": {"grammar": 'root ::= "a"'}}),
        (SGLANG, {"structured_outputs": {"grammar": 'root ::= "a"'}}, {"ebnf": 'root ::= "a"'}),
        (VLLM, {"enable_thinking": False}, {"chat_template_kwargs": {"enable_thinking": False}}),
        (LLAMA, {"thinking": {"type": "disabled"}}, {"chat_template_kwargs": {"enable_thinking": False}}),
        (LLAMA, {"reasoning": {"effort": "low"}}, {"reasoning_effort": "low"}),
    ],
    ids=str,
)
def test_another_engines_name_is_translated(engine, fields, wanted):
    assert sent(engine, fields).items() >= wanted.items()


def test_choices_become_a_regular_expression_that_matches_only_them():
    pattern = sent(SGLANG, {"guided_choice": ["a.b", "c|d"]})["regex"]
    assert [bool(re.fullmatch(pattern, text)) for text in ("a.b", "c|d", "axb", "c")] == [True, True, False, False]


@pytest.mark.parametrize(
    ("engine", "route", "fields"),
    [
        (LLAMA, CHAT, {"guided_regex": "a+"}),
        (LLAMA, CHAT, {"guided_choice": "yes"}),
        (LLAMA, CHAT, {"structured_outputs": "json"}),
        (LLAMA, CHAT, {"guided_choice": ["a"], "grammar": 'root ::= "b"'}),
        (LLAMA, CHAT, {"guided_choice": ["a"], "response_format": FORMAT}),
        (LLAMA, CHAT, {"repetition_penalty": 1.2, "repeat_penalty": 1.1}),
        (LLAMA, CHAT, {"max_new_tokens": 5, "max_tokens": 6}),
        (LLAMA, CHAT, {"min_tokens": 3, "max_tokens": 6}),
        (LLAMA, CHAT, {"system": "Be brief."}),
        (LLAMA, LLAMA_COMPLETION, {"stop_token_ids": [2]}),
        (LLAMA, EMBEDDINGS, {"truncate_prompt_tokens": -1}),
        (LLAMA, RERANK, {"max_tokens_per_doc": 100}),
        (SGLANG, CHAT, {"bad_words": ["a"]}),
        (SGLANG, COMPLETIONS, {"best_of": 3}),
        (VLLM, CHAT, {"mirostat": 2}),
        (VLLM, CHAT, {"functions": [{"name": "read"}]}),
        (VLLM, COMPLETIONS, {"tools": [{"type": "function"}]}),
        (VLLM, CHAT, {"temprature": 0}),
        (VLLM, CHAT, {"max_token": 5}),
        (VLLM, CHAT, {"stops": ["."]}),
        (VLLM, CHAT, {"tool": {"type": "function"}}),
        (LLAMA, CHAT, {"repetition_penalty": "x"}),
        (VLLM, CHAT, {"frequency_penatly": 1}),
        (VLLM, CHAT, {"extra_body": {"top_k": 1}}),
    ],
    ids=lambda value: getattr(value, "path", str(value)),
)
def test_what_an_engine_would_ignore_is_rejected_by_name(engine, route, fields):
    with pytest.raises(InvalidField) as raised:
        sent(engine, fields, route)
    assert raised.value.field.partition(".")[0] == next(iter(fields))


@pytest.mark.parametrize("engine", FieldDialect)
def test_labels_unknown_fields_and_values_without_effect_pass_unchanged(engine):
    fields = {"user": "ada", "trace": 1, "top_a": 0, "speed": 1, "options": {"num_ctx": 8192}, "structured_outputs": {}}
    fields |= {"mirostat": 0, "typical_p": 1.0, "skip_special_tokens": True, "bad_words": [], "use_beam_search": False}
    assert sent(engine, fields) == fields


def test_no_field_of_an_sdk_is_taken_for_a_misspelling():
    kinds = (
        completion_create_params.CompletionCreateParamsStreaming,
        response_create_params.ResponseCreateParamsStreaming,
        message_create_params.MessageCreateParamsStreaming,
    )
    assert [name for kind in kinds for name in kind.__annotations__ if meant_by(name)] == []


def test_a_request_of_another_api_becomes_a_chat_only_for_fields_that_its_route_lacks():
    assert not needs_chat(MESSAGES, ["model", "messages", "system", "max_tokens", "stop_sequences", "thinking", "metadata"])
    assert not needs_chat(RESPONSES, ["model", "input", "instructions", "max_output_tokens", "tools", "reasoning", "include"])
    assert all(needs_chat(route, [name]) for route in (MESSAGES, RESPONSES) for name in ("seed", "guided_json", "temprature"))


def test_a_models_settings_cover_every_name_of_a_field():
    request = {"repetition_penalty": 1.5}
    assert RequestSettings(defaults={"repeat_penalty": 1.1}).changes(request.get) == {}
    assert RequestSettings(forced={"repeat_penalty": 1.1}).changes(request.get) == {"repeat_penalty": 1.1, "repetition_penalty": None}
