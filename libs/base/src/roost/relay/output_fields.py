"""Apply or reject each field of a request that changes its output. No IO.

Model servers ignore the fields that they do not know. So a request passes two steps, each of which returns the fields to replace:

1. `standard_fields` gives any server's request OpenAI's names where it has another API's, and rejects misspelt ones.
2. `engine_fields` restates the rest for llama.cpp, vLLM or SGLang, and rejects what that engine would ignore.

Each function reads the request through `given`, which returns a field's value, or None for an absent field.
"""

import enum
import json
import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from roost.cluster.errors import InvalidField
from roost.cluster.models.request_settings import OUTPUT_FIELDS, SYNONYMS, meant_by, names_of, respelled
from roost.cluster.values import table
from roost.relay.routes import CHAT, COMPLETIONS, MESSAGES, RESPONSES, Route, Task

Given = Callable[[str], object]


class FieldDialect(enum.Enum):
    """The model servers whose fields are known."""

    LLAMA_CPP = "llama.cpp"
    VLLM = "vLLM"
    SGLANG = "SGLang"


_LLAMA, _VLLM, _SGLANG = FieldDialect.LLAMA_CPP, FieldDialect.VLLM, FieldDialect.SGLANG


class _Support(NamedTuple):
    """The engines that read a field, the values with which it has no effect, and what to do instead."""

    engines: tuple[FieldDialect, ...] = ()
    neutral: tuple[object, ...] = ()
    fix: str = "leave it out"


# The one name under which an engine reads a field that has several. An engine that is missing here lacks the field.
_READ_AS: Final[Mapping[str, Mapping[FieldDialect, str]]] = {
    "max_tokens": {_LLAMA: "max_tokens", _VLLM: "max_tokens", _SGLANG: "max_tokens"},
    "n": {_LLAMA: "n", _VLLM: "n", _SGLANG: "n"},
    "repeat_penalty": {_LLAMA: "repeat_penalty", _VLLM: "repetition_penalty", _SGLANG: "repetition_penalty"},
    "min_tokens": {_VLLM: "min_tokens", _SGLANG: "min_tokens"},
    "thinking_budget_tokens": {_LLAMA: "thinking_budget_tokens", _VLLM: "thinking_token_budget"},
    "include_stop_str_in_output": {_VLLM: "include_stop_str_in_output", _SGLANG: "no_stop_trim"},
    "instruction": {_VLLM: "instruction", _SGLANG: "instruct"},
}
_NUMBERS: Final = _READ_AS.keys() - {"include_stop_str_in_output", "instruction"}
_ALSO_READ: Final[Mapping[FieldDialect, tuple[str, ...]]] = {
    _LLAMA: ("max_completion_tokens", "n_predict", "n_cmpl", "reasoning_budget_tokens"),
    _VLLM: ("max_completion_tokens",),
    _SGLANG: ("max_completion_tokens",),
}
_TO_STANDARD: Final = frozenset(
    {"max_new_tokens", "max_output_tokens", "num_predict", "stop_sequences", "stop_sequence", "stopping_strings", "random_seed"}
)
_TRUNCATION: Final = _Support((_VLLM,), (), "shorten the input yourself; for embeddings, /api/embed cuts it")
_GENERATION: Final[Mapping[str, _Support]] = {
    "adaptive_target": _Support((_LLAMA,), (-1,)),
    "allowed_token_ids": _Support((_VLLM,), (), "use logit_bias or a grammar"),
    "bad_words": _Support((_VLLM,), (), "use logit_bias"),
    "custom_logit_processor": _Support((_SGLANG,)),
    "dry_multiplier": _Support((_LLAMA,), (0,), "use repetition_penalty"),
    "dynatemp_range": _Support((_LLAMA,), (0,), "use temperature"),
    "include_stop_str_in_output": _Support((_VLLM, _SGLANG), (False,)),
    "length_penalty": _Support((_VLLM,), (1,)),
    "min_tokens": _Support((_VLLM, _SGLANG), (0,), "set it to 0, or to max_tokens"),
    "mirostat": _Support((_LLAMA,), (0,)),
    "n_indent": _Support((_LLAMA,), (0,)),
    "n_probs": _Support((_LLAMA,), (0,), "use logprobs"),
    "prompt_embeds": _Support((_VLLM,), (), "send a prompt"),
    "prompt_logprobs": _Support((_VLLM,)),
    "repeat_last_n": _Support((_LLAMA,), (64,)),
    "repetition_detection": _Support((_VLLM,)),
    "samplers": _Support((_LLAMA,)),
    "skip_special_tokens": _Support((_VLLM, _SGLANG), (True,)),
    "stop_regex": _Support((_SGLANG,), (), "use stop"),
    "stop_token_ids": _Support((_VLLM, _SGLANG), (), "give the tokens' texts in stop"),
    "t_max_predict_ms": _Support((_LLAMA,), (0, -1), "use max_tokens"),
    "thinking_budget_tokens": _Support((_LLAMA, _VLLM), (-1,), "use reasoning_effort"),
    "top_n_sigma": _Support((_LLAMA,), (0, -1)),
    "truncate_prompt_tokens": _TRUNCATION,
    "typical_p": _Support((_LLAMA,), (1,)),
    "use_beam_search": _Support((_VLLM,), (False,)),
    "xtc_probability": _Support((_LLAMA,), (0,)),
}
_CHATS: Final[Mapping[str, _Support]] = {
    **_GENERATION,
    "add_generation_prompt": _Support((_LLAMA, _VLLM), (True,), "use continue_final_message"),
    "add_special_tokens": _Support((_VLLM,), (False,)),
    "audio": _Support((), (), "leave it out, and send the text to /v1/audio/speech"),
    "chat_template": _Support((_VLLM,), (), "set the template in the model's entry"),
    "documents": _Support((_VLLM,), (), "put the documents into a message"),
    "function_call": _Support((), ("none", "auto"), "use tool_choice"),
    "functions": _Support((), (), "use tools"),
    "instructions": _Support((), (), "send a system message"),
    "modalities": _Support((), (["text"],), 'send ["text"]'),
    "moderation": _Support((), (), "leave it out, and check the text with a moderation model"),
    "system": _Support((), (), "send a system message"),
    "web_search_options": _Support((), (), "offer a search function in tools"),
}
_PROMPTS: Final[Mapping[str, _Support]] = {
    **_GENERATION,
    "add_special_tokens": _Support((_VLLM,), (True,), "send the prompt as token ids"),
    "tools": _Support((), (), "use /v1/chat/completions"),
}
_EMBEDDINGS: Final[Mapping[str, _Support]] = {
    "add_special_tokens": _Support((_VLLM,), (True,), "send the input as token ids"),
    "embd_normalize": _Support((_LLAMA,), (2,)),
    "embed_dtype": _Support((_VLLM,), ("float32",)),
    "normalize": _Support((), (True,)),
    "truncate_prompt_tokens": _TRUNCATION,
    "use_activation": _Support((_VLLM,), (True,)),
}
_RERANKING: Final[Mapping[str, _Support]] = {
    "instruction": _Support((_VLLM, _SGLANG), (), "put it into the query"),
    "max_chunks_per_doc": _Support((), (), "split the documents yourself"),
    "max_tokens_per_doc": _Support((_VLLM,), (0,), "shorten the documents yourself"),
    "max_tokens_per_query": _Support((_VLLM,), (0,), "shorten the query yourself"),
    "rank_fields": _Support((), (["text"],), "send each document as one text"),
    "truncate_prompt_tokens": _TRUNCATION,
    "use_activation": _Support((_VLLM,), (True,)),
}
_EMPTY: Final[tuple[object, ...]] = (None, "", [])

# The fields that constrain the output: the kind of constraint, by vLLM's names, and the engines that read the field.
_CONSTRAINTS: Final[Mapping[str, tuple[str, tuple[FieldDialect, ...]]]] = {
    "ebnf": ("grammar", (_SGLANG,)),
    "grammar": ("grammar", (_LLAMA,)),
    "guided_choice": ("choice", ()),
    "guided_grammar": ("grammar", ()),
    "guided_json": ("json", ()),
    "guided_regex": ("regex", ()),
    "json_schema": ("json", (_LLAMA,)),
    "regex": ("regex", (_SGLANG,)),
    "structured_outputs": ("", (_VLLM,)),
}
_CONSTRAINT_KINDS: Final = ("json", "json_object", "regex", "choice", "grammar", "structural_tag")
_NAMED_FORMATS: Final = {"json": "json_object", "json_object": "json_object", "text": "text", "": "text"}
_THINKING_SWITCHES: Final = ("enable_thinking", "think", "thinking")
_CONTAINERS: Final = ("extra_body", "generation_config", "options", "parameters", "sampling_params")  # that no server opens

# What a server's own Messages and Responses routes read of the fields above. For any other, the request must become a chat.
_COMMON: Final = frozenset({"chat_template_kwargs", "temperature", "tool_choice", "tools", "top_k", "top_p"})
_READ_ON_ROUTE: Final[Mapping[Route, frozenset[str]]] = {
    MESSAGES: _COMMON | {"max_tokens", "stop_sequences", "system", "thinking"},
    RESPONSES: _COMMON | {"frequency_penalty", "instructions", "max_output_tokens", "presence_penalty", "repetition_penalty", "stop"},
}
CHECKED_FIELDS: Final = frozenset({*OUTPUT_FIELDS, *_CHATS, *_PROMPTS, *_CONSTRAINTS, *_THINKING_SWITCHES})
"""The fields of a generation that are applied or rejected."""


def standard_fields(route: Route, names: Collection[str], given: Given) -> dict[str, object]:
    """Return the changes that give a generation's fields their standard names. None removes a field. Raises InvalidField."""
    changes: dict[str, object] = {}
    for name in names:
        standard = _standard_name(route, name)
        if standard == name:
            _check_unknown(name, given)
            continue
        changes[name] = None
        if (value := given(name)) in _EMPTY:
            continue
        other = changes.get(standard, given(standard))
        if other in _EMPTY:
            changes[standard] = value
        elif other != value and name in SYNONYMS:  # some SDKs send their own option, such as maxTokens, beside the field
            raise InvalidField(name, f"is another name for {standard}, which has another value; send only one of them")
    wanted = changes.get("response_format", given("response_format"))
    if isinstance(wanted, str) and wanted in _NAMED_FORMATS:
        changes["response_format"] = {"type": _NAMED_FORMATS[wanted]}
    return changes


def _standard_name(route: Route, name: str) -> str:
    if name == "max_completion_tokens" and route is COMPLETIONS:
        return "max_tokens"
    known = name if name in CHECKED_FIELDS else respelled(name) or name
    return names_of(known)[0] if known in _TO_STANDARD else known


def _check_unknown(name: str, given: Given) -> None:
    """Raise InvalidField if a field is a misspelt output field, or holds one."""
    if name in CHECKED_FIELDS:
        return
    if (meant := meant_by(name)) and given(name) is not None and given(meant) is None:
        raise InvalidField(name, f"is not a field; did you mean {meant}?")
    if name in _CONTAINERS:
        for inner, value in table(given(name)).items():
            if inner in CHECKED_FIELDS and value is not None and all(given(each) is None for each in names_of(inner)):
                raise InvalidField(f"{name}.{inner}", f"is not read inside {name}; send {inner} at the top level of the request")


def needs_chat(route: Route, names: Collection[str]) -> bool:
    """Return whether a Messages or Responses request has an output field that servers read only in a chat."""
    read = _READ_ON_ROUTE[route]
    return any(name not in read and (name in CHECKED_FIELDS or respelled(name) or meant_by(name)) for name in names)


def engine_fields(engine: FieldDialect, route: Route, names: Collection[str], given: Given) -> dict[str, object]:
    """Return the fields to add, so that `engine` applies all of a request. Raises InvalidField for a field that it cannot apply."""
    support = _support_on(route)
    added: dict[str, object] = {}
    for name in names:
        own_name = names_of(name)[0]
        if own_name in support and engine not in support[own_name].engines:
            added |= _unsupported(engine, name, support[own_name], given)
        elif own_name in _READ_AS and (route.task is Task.GENERATE or own_name in support):
            added |= _renamed(engine, name, given)
    if route.task is Task.GENERATE:
        added |= _constraint_fields(engine, route, names, given)
        if "best_of" in names and given("best_of") not in (None, 1, given("n")):
            raise InvalidField("best_of", f"is not supported by {engine.value}; set n and logprobs, and choose among the completions")
    if route is CHAT:
        added |= _reasoning_fields(names, given)
    return added


def _support_on(route: Route) -> Mapping[str, _Support]:
    if route.task is Task.GENERATE:
        return _CHATS if route is CHAT else _PROMPTS
    if route.task is Task.EMBED:
        return _EMBEDDINGS
    return _RERANKING if route.path.endswith("/rerank") else {}


def _unsupported(engine: FieldDialect, name: str, support: _Support, given: Given) -> dict[str, object]:
    """Return what stands in for a field that the engine lacks. Raises InvalidField unless that has the same effect."""
    value = given(name)
    if value in _EMPTY or value in support.neutral:
        return {}
    if (name == "functions" and given("function_call") == "none") or (name == "add_generation_prompt" and given("continue_final_message")):
        return {}
    if name in names_of("min_tokens"):
        limit = next(filter(None, map(given, ("n_predict", "max_completion_tokens", "max_tokens"))), None)
        is_whole_output = isinstance(limit, int | float) and isinstance(value, int | float) and 0 < limit <= value
        if is_whole_output or given("ignore_eos") is True:
            return {"ignore_eos": True}
    raise InvalidField(name, f"is not supported by {engine.value}; {support.fix}")


def _renamed(engine: FieldDialect, name: str, given: Given) -> dict[str, object]:
    """Return a field under the name that the engine reads."""
    read_as = _READ_AS[names_of(name)[0]].get(engine, name)
    if name == read_as or name in _ALSO_READ[engine]:
        return {}
    value = given(name)
    if value in (None, -1):  # llama.cpp's "no limit"
        return {}
    if names_of(name)[0] in _NUMBERS and type(value) not in (int, float):  # the engine's error would have its own name
        raise InvalidField(name, "must be a number")
    if given(read_as) not in (None, value):
        raise InvalidField(name, f"is another name for {read_as}, which has another value; send only one of them")
    return {read_as: value}


def _reasoning_fields(names: Collection[str], given: Given) -> dict[str, object]:
    """Restate how Qwen's, DeepSeek's, Ollama's and OpenRouter's APIs steer reasoning."""
    added: dict[str, object] = {}
    reasoning = table(given("reasoning")) if "reasoning" in names else {}
    switches = [reasoning.get("enabled"), *(given(name) for name in _THINKING_SWITCHES if name in names)]
    for switch in switches:
        is_on = {"enabled": True, "disabled": False}.get(str(table(switch).get("type")), switch)
        if isinstance(is_on, bool):
            added["chat_template_kwargs"] = {"enable_thinking": is_on, **table(given("chat_template_kwargs"))}
    if reasoning.get("effort") and given("reasoning_effort") is None:
        added["reasoning_effort"] = reasoning["effort"]
    return added


def _constraint_fields(engine: FieldDialect, route: Route, names: Collection[str], given: Given) -> dict[str, object]:
    """Return the engine's own fields for a schema, a grammar, a regular expression or a list of choices. Raises InvalidField."""
    found = {name: given(name) for name in names if name in _CONSTRAINTS}
    found = {name: value for name, value in found.items() if value not in _EMPTY}
    foreign = [name for name in found if engine not in _CONSTRAINTS[name][1]]
    constraints = {name: constraint for name in found if foreign and (constraint := _constraint(name, found[name])) is not None}
    name = next((name for name in foreign if name in constraints), "")
    if not name:
        return {}
    kind, value = constraints[name]
    others = [other for other, constraint in constraints.items() if constraint != (kind, value)]
    wanted = table(given("response_format"))
    is_same_format = kind == "json" and (wanted.get("type") == "json_object" or table(wanted.get("json_schema")).get("schema") == value)
    if wanted.get("type", "text") != "text" and not is_same_format:
        others.append("response_format")
    if others:
        raise InvalidField(name, f"cannot be combined with {others[0]}; send only one of them")
    return _schema_fields(engine, route, value) if kind == "json" else _pattern_fields(engine, name, kind, value)


def _pattern_fields(engine: FieldDialect, name: str, kind: str, value: object) -> dict[str, object]:
    if engine is _VLLM:
        return {"structured_outputs": {kind: value}}
    if kind == "choice" and isinstance(value, list):
        if engine is _SGLANG:
            return {"regex": f"({'|'.join(map(re.escape, value))})"}
        return {"grammar": "root ::= " + " | ".join(map(_grammar_literal, value))}
    if kind == "grammar":
        return {"ebnf" if engine is _SGLANG else "grammar": value}
    if kind == "regex" and engine is _SGLANG:
        return {"regex": value}
    raise InvalidField(name, f"is a {kind}, which is not supported by {engine.value}; send a JSON schema in response_format, or a grammar")


def _constraint(name: str, value: object) -> tuple[str, object] | None:
    """Return the kind and the value of a field's constraint, or None if it has none. Raises InvalidField."""
    kind = _CONSTRAINTS[name][0]
    if not kind:
        kinds = [each for each in _CONSTRAINT_KINDS if table(value).get(each) not in (None, False)]
        if value == {}:
            return None
        if len(kinds) != 1:
            raise InvalidField(name, f"must be an object with one of {', '.join(_CONSTRAINT_KINDS)}")
        kind, value = kinds[0], table(value)[kinds[0]]
    if kind == "json_object":
        return "json", {"type": "object"}
    if kind == "json":
        return kind, _schema(name, value)
    if kind == "choice":
        if not (isinstance(value, list) and value and all(isinstance(each, str) for each in value)):
            raise InvalidField(name, "must have a list of strings to choose from")
    elif not isinstance(value, str):
        raise InvalidField(name, f"must have the {kind} as a string")
    return kind, value


def _schema(name: str, value: object) -> object:
    """Return a JSON schema that may be written as a string. Raises InvalidField."""
    with suppress(ValueError, RecursionError):
        if isinstance(schema := json.loads(value) if isinstance(value, str) else value, dict):
            return schema
    raise InvalidField(name, "must have a JSON schema")


def _schema_fields(engine: FieldDialect, route: Route, schema: object) -> dict[str, object]:
    if engine is _LLAMA and route is not CHAT:
        return {"json_schema": schema}
    fields: dict[str, object] = {"response_format": {"type": "json_schema", "json_schema": {"name": "response", "schema": schema}}}
    if engine is _SGLANG and route is COMPLETIONS:  # it has a field of this name, which must be a string
        fields["json_schema"] = json.dumps(schema)
    return fields


def _grammar_literal(text: str) -> str:
    escaped = re.sub(r'["\\\x00-\x1f]', lambda found: f"\\x{ord(found[0]):02x}", text)
    return f'"{escaped}"'
