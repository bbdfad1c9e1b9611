"""Parse an OpenAI request into arguments for a worker's gRPC `Generate` method. No IO.

If an unsupported field would affect the output, the request is rejected with an error that names the field.
"""

import json
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from roost.client import ResumePolicy
from roost.client.requests import GenerateOptions
from roost.cluster.chat import Chat, ChatMessage, Prompt, check_messages
from roost.cluster.embedding import Embedding, Input
from roost.cluster.errors import InvalidField
from roost.cluster.names import nearest_names
from roost.relay.json_fields import repaired
from roost.relay.output_fields import standard_fields
from roost.relay.routes import CHAT, COMPLETIONS, Route

Body = Mapping[str, object]

# Metadata and performance hints, which do not change the output.
_IGNORED: Final = frozenset(
    {
        "cache_prompt", "keep_alive", "metadata", "prediction", "prompt_cache_key", "prompt_cache_retention", "safety_identifier",
        "service_tier", "store",
    }
)  # fmt: skip
# Settings of samplers that _FIXED keeps off. Chat UIs send every setting that they show.
_INACTIVE: Final = frozenset(
    {
        "dry_allowed_length", "dry_base", "dry_penalty_last_n", "dry_sequence_breakers", "dynatemp_exponent", "mirostat_eta",
        "mirostat_tau", "xtc_threshold",
    }
)  # fmt: skip
# Passed on unchanged as chat options. An older worker's `openai` engine sends them to its server; other engines check them.
_CHAT_OPTIONS: Final = frozenset(
    {
        "chat_template_kwargs", "enable_thinking", "function_call", "functions", "guided_choice", "guided_grammar", "guided_json",
        "guided_regex", "ignore_eos", "logit_bias", "min_p", "min_tokens",
        "parallel_tool_calls", "reasoning", "reasoning_effort", "response_format", "structured_outputs", "thinking", "tool_choice", "tools",
        "verbosity",
    }
)  # fmt: skip
# Accepted only with these values. Clients written for vLLM or llama.cpp send many such fields with their defaults.
_FIXED: Final[Mapping[str, tuple[object, ...]]] = {
    "add_generation_prompt": (True,),
    "bad_words": ([],),
    "best_of": (1,),
    "continue_final_message": (False,),
    "dry_multiplier": (0,),
    "dynatemp_range": (0,),
    "echo": (False,),
    "include_reasoning": (True,),
    "include_stop_str_in_output": (False,),
    "length_penalty": (1,),
    "mirostat": (0,),
    "modalities": (["text"],),
    "n_probs": (0,),
    "reasoning_format": ("auto",),
    "repeat_last_n": (64,),
    "return_progress": (False,),
    "return_token_ids": (False,),
    "return_tokens_as_token_ids": (False,),
    "separate_reasoning": (True,),
    "skip_special_tokens": (True,),
    "spaces_between_special_tokens": (True,),
    "stop_token_ids": ([],),
    "stream_reasoning": (True,),
    "suffix": ("",),
    "tfs_z": (1,),
    "timings_per_token": (False,),
    "top_a": (0,),
    "top_n_sigma": (-1,),
    "typical_p": (1,),
    "use_beam_search": (False,),
    "xtc_probability": (0,),
}
# Values with which a chat option has no effect.
_NEUTRAL: Final[Mapping[str, tuple[object, ...]]] = {
    "function_call": ("none", "auto"),
    "ignore_eos": (False,),
    "min_p": (0,),
    "min_tokens": (0,),
    "parallel_tool_calls": (True, False),
    "response_format": ({"type": "text"},),
    "tool_choice": ("none", "auto"),
}
_PARSED: Final = frozenset(
    {
        "frequency_penalty", "logprobs", "max_completion_tokens", "max_tokens", "messages", "model", "n", "presence_penalty", "priority",
        "prompt", "repeat_penalty", "repetition_penalty", "seed", "stop", "stream", "stream_options", "temperature", "top_k",
        "top_logprobs", "top_p", "user",
    }
)  # fmt: skip
# As in a forwarded request, a GGUF file or llama.cpp supplies these if the request does not.
INHERITED_SAMPLING: Final = ("min_p", "mirostat", "repeat_penalty", "samplers", "temperature", "top_k", "top_p", "xtc_probability")
_EMBEDDING_FIELDS: Final = frozenset({"dimensions", "encoding_format", "input", "model", "priority", "user"})
_ENCODINGS: Final = ("float", "base64")
_UNSET: Final = -1  # no limit or no seed, as in llama.cpp, vLLM and LM Studio
MAX_CHOICES: Final = 128  # OpenAI's limit for n
_KNOWN: Final = _PARSED | _IGNORED | _INACTIVE | _CHAT_OPTIONS | _FIXED.keys()


@dataclass(frozen=True, slots=True)
class BuiltinRequest:
    """A validated OpenAI request, to run through the `Worker.Generate` RPC. Each prompt gets `n` consecutive choices in the response.

    `options` are keyword arguments of `RoostClient.generate`. `is_base64` asks for base64-encoded embeddings.
    """

    model: str
    prompts: tuple[Input, ...]
    options: GenerateOptions
    n: int = 1
    is_stream: bool = False
    include_usage: bool = False
    user: str = ""
    is_base64: bool = False

    @property
    def prompt(self) -> Input:
        """The request's first prompt. All prompts of a request have the same type: text, chat or embedding input."""
        return self.prompts[0]

    @property
    def choices(self) -> int:
        """The number of choices in the response."""
        return len(self.prompts) * self.n


def read_body(text: bytes) -> Body:
    """Parse a JSON object and drop its null fields, which clients send for unset ones. Raises InvalidField."""
    try:
        body = json.loads(repaired(text) if b"\\ud" in text or b"\\uD" in text else text)
    except (ValueError, RecursionError) as error:
        raise InvalidField("body", f"is not JSON: {error}") from None
    if not isinstance(body, dict):
        raise InvalidField("body", "must be a JSON object")
    return {name: value for name, value in body.items() if value is not None}


def read_completion(body: Body) -> BuiltinRequest:
    """Parse a request to /v1/completions. Raises InvalidField."""
    body = _standardized(body, COMPLETIONS)
    _check_names(body)
    for name in sorted(_CHAT_OPTIONS & body.keys()):
        if body[name] not in (*_NEUTRAL.get(name, ()), {}, []):
            raise InvalidField(name, "is not supported for completions; use /v1/chat/completions")
    prompt = body.get("prompt")
    listed = prompt if isinstance(prompt, list) else [prompt]
    prompts = [one for one in listed if isinstance(one, str)]
    if not prompts or (isinstance(prompt, list) and len(prompts) < len(prompt)):
        raise InvalidField("prompt", "must be a string or a list of strings; this engine does not accept token ids")
    return _generation_request(body, *prompts)


def read_chat(body: Body) -> BuiltinRequest:
    """Parse a request to /v1/chat/completions. Raises InvalidField."""
    body = _standardized(body, CHAT)
    _check_names(body)
    messages = body.get("messages")
    if not isinstance(messages, list) or not messages:
        raise InvalidField("messages", 'must be a list of messages, such as [{"role": "user", "content": "Hello"}]')
    check_messages(len(messages))
    return _generation_request(body, Chat(tuple(_message(index, message) for index, message in enumerate(messages)), _chat_options(body)))


def read_embedding(body: Body) -> BuiltinRequest:
    """Parse a request to /v1/embeddings. Raises InvalidField."""
    for name in body.keys() - _EMBEDDING_FIELDS:
        raise InvalidField(name, f"is not an embeddings parameter of this engine; use {', '.join(sorted(_EMBEDDING_FIELDS))}")
    given, encoding = body.get("input"), body.get("encoding_format", "float")
    listed: list[object] = given if isinstance(given, list) else [given]
    inputs = tuple(text for text in listed if isinstance(text, str))
    if len(inputs) < len(listed):
        advice = "in LangChain, set check_embedding_ctx_length=False"
        raise InvalidField("input", f"must be a string or a list of strings; this engine does not accept token ids ({advice})")
    if encoding not in _ENCODINGS:
        raise InvalidField("encoding_format", f"must be {' or '.join(_ENCODINGS)} (got {json.dumps(encoding)[:80]})")
    return BuiltinRequest(
        model=_string(body, "model"),
        prompts=(Embedding(inputs, _integer(body, "dimensions")),),
        options=GenerateOptions(priority=_integer(body, "priority"), resume=ResumePolicy.NEVER),  # there is no partial output to resume
        user=str(body.get("user", ""))[:128],
        is_base64=encoding == "base64",
    )


def _generation_request(body: Body, *prompts: Prompt) -> BuiltinRequest:
    n = _integer(body, "n") if "n" in body else 1
    if not 1 <= n * len(prompts) <= MAX_CHOICES or n < 1:
        got = f"got {n}" if len(prompts) == 1 else f"got {n} for each of {len(prompts)} prompts"
        raise InvalidField("n", f"must be 1 or more, and a response has at most {MAX_CHOICES} choices ({got})")
    stream_options = body.get("stream_options", {})
    if not isinstance(stream_options, dict):
        raise InvalidField("stream_options", "must be an object")
    return BuiltinRequest(
        model=_string(body, "model"),
        prompts=prompts,
        n=n,
        options=_options(body),
        is_stream=_flag(body, "stream"),
        include_usage=_flag(stream_options, "include_usage"),
        user=str(body.get("user", ""))[:128],
    )


def _standardized(body: Body, route: Route) -> Body:
    changed = {**body, **standard_fields(route, body.keys(), body.get)}
    return {name: value for name, value in changed.items() if value is not None}


def _check_names(body: Body) -> None:
    for name, value in body.items():
        if name in _FIXED and not any(value == fixed for fixed in _FIXED[name]):
            got = "" if isinstance(value, str) else f" (got {json.dumps(value)[:80]})"  # a string may be prompt text, and errors are logged
            raise InvalidField(name, f"must be {json.dumps(_FIXED[name][0])} on this engine{got}")
        if name not in _KNOWN:
            nearest = nearest_names(name, _KNOWN)
            hint = f"; did you mean {', '.join(nearest)}?" if nearest else ""
            raise InvalidField(name, f"is not a parameter of this engine{hint}")


def _options(body: Body) -> GenerateOptions:
    """Return the sampling options, with OpenAI's defaults for an engine that has none of its own."""
    options = GenerateOptions(temperature=_number(body, "temperature", 1.0), top_p=_number(body, "top_p", 1.0), stop=_stops(body))
    options["max_tokens"] = _token_limit(body, "max_completion_tokens") or _token_limit(body, "max_tokens")
    options["top_k"] = _limit(body, "top_k")
    options["priority"] = _integer(body, "priority")
    options["presence_penalty"] = _number(body, "presence_penalty", 0.0)
    options["frequency_penalty"] = _number(body, "frequency_penalty", 0.0)
    options["repeat_penalty"] = _number(body, "repeat_penalty", 0.0) or _number(body, "repetition_penalty", 0.0)
    seed = _integer(body, "seed") if "seed" in body else _UNSET
    if seed != _UNSET:
        options["seed"] = seed % 2**32  # OpenAI's seed is a signed 64-bit integer
    options["logprobs"] = _logprobs(body)
    stated = {"repeat_penalty" if name == "repetition_penalty" else name for name in body}
    options["inherited_sampling"] = [name for name in INHERITED_SAMPLING if name not in stated]
    return options


def _token_limit(body: Body, name: str) -> int:
    """Read a field such as `max_tokens`. Return 0, meaning no limit, if the field is absent or -1. An explicit 0 raises InvalidField."""
    if name in body and _integer(body, name) == 0:
        raise InvalidField(name, "must be 1 or more; for no limit, omit it or send -1")
    return _limit(body, name)


def _limit(body: Body, name: str) -> int:
    """Read the numeric limit `body[name]`; return 0 (unlimited) if it is absent."""
    limit = _integer(body, name)
    return 0 if limit == _UNSET else limit


def _logprobs(body: Body) -> int | None:
    """Return how many top log probabilities the request wants per token, or None if it wants no log probabilities."""
    requested = body.get("logprobs", False)
    if "messages" not in body:
        return None if requested is False else _integer(body, "logprobs")
    if not isinstance(requested, bool):
        raise InvalidField("logprobs", "must be true or false for a chat; top_logprobs sets the number of alternatives")
    if body.get("top_logprobs") and not requested:
        raise InvalidField("top_logprobs", "needs logprobs to be true")
    return _integer(body, "top_logprobs") if requested else None


def _stops(body: Body) -> tuple[str, ...]:
    stop = body.get("stop", [])
    stops = [stop] if isinstance(stop, str) else stop
    if not isinstance(stops, list) or not all(isinstance(one, str) for one in stops):
        raise InvalidField("stop", "must be a string or a list of strings")
    return tuple(filter(None, stops))  # chat UIs send an empty string for a blank field


def _message(index: int, message: object) -> ChatMessage:
    """Parse an OpenAI chat message into its role and text. Other fields, such as tool calls, are kept as a JSON string."""
    if not isinstance(message, dict):
        raise InvalidField(f"messages[{index}]", "must be an object with role and content")
    role, content = message.get("role"), message.get("content")
    if not isinstance(role, str):
        raise InvalidField(f"messages[{index}].role", "must be a string, such as user")
    more = {name: value for name, value in message.items() if name not in ("role", "content") and value is not None}
    if isinstance(content, list):
        texts = [part.get("text") for part in content if isinstance(part, dict) and part.get("type") == "text"]
        if len(texts) == len(content) and all(isinstance(text, str) for text in texts):
            content = "\n".join(map(str, texts))  # as vLLM and llama.cpp join them
        else:
            content, more = "", {**more, "content": content}
    if not isinstance(content, str | None):
        raise InvalidField(f"messages[{index}].content", "must be a string or a list of parts")
    return ChatMessage(role, content or "", json.dumps(more) if more else "")


def _chat_options(body: Body) -> str:
    """Return the request's chat-only options (such as tools) as JSON, or "" if none of them would affect the output."""
    has_tools = bool(body.get("tools") or body.get("functions"))
    options = {
        name: body[name]
        for name in sorted(_CHAT_OPTIONS & body.keys())
        if (has_tools and "tool" in name) or body[name] not in (*_NEUTRAL.get(name, ()), {}, [])
    }
    return json.dumps(options) if options else ""


def _string(body: Body, name: str) -> str:
    value = body.get(name)
    if not isinstance(value, str) or not value:
        raise InvalidField(name, "is required, as a string")
    return value


def _flag(body: Body, name: str) -> bool:
    value = body.get(name)
    if not isinstance(value, bool | None):
        raise InvalidField(name, f"must be true or false (got {json.dumps(value)[:80]})")
    return value is True


def _number(body: Body, name: str, default: float) -> float:
    return _checked_number(body, name, default, "a finite number", _is_finite)


def _is_finite(value: object) -> bool:
    """Return whether `value` is a number that fits a finite float. A JSON integer can be too large for one."""
    return isinstance(value, int | float) and not isinstance(value, bool) and abs(value) <= sys.float_info.max


def _integer(body: Body, name: str) -> int:
    return int(_checked_number(body, name, 0, "a whole number", _is_integer))


def _is_integer(value: object) -> bool:
    """Return whether `value` is a whole number. 3.0 counts, because some languages write all JSON numbers that way."""
    return isinstance(value, int | float) and not isinstance(value, bool) and value % 1 == 0


def _checked_number(body: Body, name: str, default: float, expected: str, is_valid: Callable[[object], bool]) -> float:
    value = body.get(name, default)
    if not is_valid(value) or not isinstance(value, int | float):
        raise InvalidField(name, f"must be {expected} (got {json.dumps(value)[:80]})")
    return value
