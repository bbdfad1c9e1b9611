"""Parse an OpenAI request into the arguments of `Generating.generate`. No IO.

If an unsupported field would affect the output, the request is rejected with an error that names the field.
"""

import json
import secrets
import sys
import zlib
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from roost.cluster.chat import Chat, ChatMessage, Prompt, check_messages
from roost.cluster.errors import InvalidField, NotServedHere
from roost.cluster.limits import MAX_PROMPT_BYTES
from roost.cluster.names import check_priority, nearest_names
from roost.relay.json_fields import repaired
from roost.relay.routes import CHAT, COMPLETIONS, EMBEDDINGS
from roost.worker.engines.interface import NO_EMBEDDINGS, Sampling
from roost.worker.engines.upstream.request_body import UpstreamBody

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
# Passed on unchanged as chat options. The engine checks them.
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
_KNOWN: Final = _PARSED | _IGNORED | _INACTIVE | _CHAT_OPTIONS | _FIXED.keys()
_UNSET: Final = -1  # no limit or no seed, as in llama.cpp, vLLM and LM Studio
MAX_STOPS: Final = 8
MAX_STOP_CHARACTERS: Final = 64


class EngineCall(NamedTuple):
    """A validated request for one choice. `includes_usage`: its stream ends with the token counts."""

    prompt: Prompt
    sampling: Sampling
    includes_usage: bool


def read_call(request: UpstreamBody, request_id: str = "") -> EngineCall:
    """Parse a chat or completion. Raises InvalidField, or NotServedHere if the gateway must send it in another form."""
    if request.route is EMBEDDINGS:
        raise InvalidField("input", NO_EMBEDDINGS)
    if request.route not in (CHAT, COMPLETIONS):
        raise NotServedHere(f"the {request.spec.engine} engine has no HTTP server", f"forward to {CHAT.path} or {COMPLETIONS.path}")
    body = _read_body(request.encode(request.client_model, {}))
    _check_names(body)
    check_priority(_integer(body, "priority"))  # no server reads one on another scale
    prompts = [_chat(body)] if request.route is CHAT else _prompts(body)
    if (choices := _integer(body, "n", default=1)) < 1:
        raise InvalidField("n", f"must be 1 or more (got {choices})")
    if choices * len(prompts) > 1:
        raise NotServedHere(f"the {request.spec.engine} engine generates one choice at a time", "forward each choice")
    stream_options = body.get("stream_options", {})
    if not isinstance(stream_options, dict):
        raise InvalidField("stream_options", "must be an object")
    return EngineCall(prompts[0], _sampling(body, request, request_id), _flag(stream_options, "include_usage"))


def _read_body(text: bytes) -> Body:
    """Parse a JSON object and drop its null fields, which clients send for unset ones."""
    try:
        body = json.loads(repaired(text) if b"\\ud" in text or b"\\uD" in text else text)
    except (ValueError, RecursionError) as error:
        raise InvalidField("body", f"is not JSON: {error}") from None
    return {name: value for name, value in body.items() if value is not None}


def _prompts(body: Body) -> list[Prompt]:
    for name in sorted(_CHAT_OPTIONS & body.keys()):
        if body[name] not in (*_NEUTRAL.get(name, ()), {}, []):
            raise InvalidField(name, "is not supported for completions; use /v1/chat/completions")
    given = body.get("prompt")
    listed = given if isinstance(given, list) else [given]
    prompts = [one for one in listed if isinstance(one, str)]
    if not prompts or len(prompts) < len(listed):
        raise InvalidField("prompt", "must be a string or a list of strings; this engine does not accept token ids")
    for prompt in prompts:
        if not prompt:
            raise InvalidField("prompt", "is empty; give the text to continue")
        if (size_bytes := len(prompt.encode("utf-8", "replace"))) > MAX_PROMPT_BYTES:
            raise InvalidField("prompt", f"has {size_bytes} bytes; at most {MAX_PROMPT_BYTES} (8 MiB) are allowed")
    return [*prompts]


def _chat(body: Body) -> Prompt:
    messages = body.get("messages")
    if not isinstance(messages, list) or not messages:
        raise InvalidField("messages", 'must be a list of messages, such as [{"role": "user", "content": "Hello"}]')
    check_messages(len(messages))
    return Chat(tuple(_message(index, message) for index, message in enumerate(messages)), _chat_options(body))


def _check_names(body: Body) -> None:
    for name, value in body.items():
        if name in _FIXED and not any(value == fixed for fixed in _FIXED[name]):
            got = "" if isinstance(value, str) else f" (got {json.dumps(value)[:80]})"  # a string may be prompt text, and errors are logged
            raise InvalidField(name, f"must be {json.dumps(_FIXED[name][0])} on this engine{got}")
        if name not in _KNOWN:
            nearest = nearest_names(name, _KNOWN)
            hint = f"; did you mean {', '.join(nearest)}?" if nearest else ""
            raise InvalidField(name, f"is not a parameter of this engine{hint}")


def _sampling(body: Body, request: UpstreamBody, request_id: str) -> Sampling:
    """Return the sampling settings, with OpenAI's defaults."""
    spec, is_chat = request.spec, request.route is CHAT
    max_tokens = _token_limit(body, "max_completion_tokens") or _token_limit(body, "max_tokens")
    temperature = _in_range("temperature", _number(body, "temperature", 1.0), 0, 2)
    repeat_penalty = _number(body, "repeat_penalty", 0.0) or _number(body, "repetition_penalty", 0.0)
    return Sampling(
        min(max_tokens, spec.max_tokens) or spec.tokens_unless_told(is_chat=is_chat),
        request_id,
        max_tokens_is_explicit=max_tokens > 0 or not is_chat,
        origin=request.origin,
        prefers_rerun=request.prefers_rerun,
        temperature=temperature,
        top_p=_in_range("top_p", _number(body, "top_p", 1.0), 0, 1) or 1.0,
        top_k=_in_range("top_k", _limit(body, "top_k"), 0, 1000),
        seed=_seed(body, request.generation_id, is_sampled=temperature > 0),
        stop=_stops(body),
        presence_penalty=_in_range("presence_penalty", _number(body, "presence_penalty", 0.0), -2, 2),
        frequency_penalty=_in_range("frequency_penalty", _number(body, "frequency_penalty", 0.0), -2, 2),
        repeat_penalty=_in_range("repeat_penalty", repeat_penalty, 0, 2) or 1.0,
        logprobs=None if (logprobs := _logprobs(body)) is None else _in_range("logprobs", logprobs, 0, 20),
    )


def _in_range[N: (int, float)](name: str, number: N, low: int, high: int) -> N:
    if not low <= number <= high:
        raise InvalidField(name, f"must be {low} to {high} (got {number!s:.80})")
    return number


def _seed(body: Body, generation_id: bytes, *, is_sampled: bool) -> int | None:
    """Return the request's seed, or else one that all its attempts share, so that a failover does not change the text."""
    if (seed := _integer(body, "seed", default=_UNSET)) != _UNSET:
        return seed % 2**32  # OpenAI's seed is a signed 64-bit integer
    if not is_sampled:
        return None
    return zlib.crc32(generation_id) if generation_id else secrets.randbits(32)


def _token_limit(body: Body, name: str) -> int:
    """Read a field such as `max_tokens`. Return 0, meaning no limit, if the field is absent or -1. Raises InvalidField below 1."""
    if name in body and _integer(body, name) < 1 and body[name] != _UNSET:
        raise InvalidField(name, "must be 1 or more; for no limit, omit it or send -1")
    return _in_range(name, _limit(body, name), 0, 2**31 - 1)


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
    stops = [one for one in stops if one]  # chat UIs send an empty string for a blank field
    if len(stops) > MAX_STOPS:
        raise InvalidField("stop", f"has {len(stops)} entries; at most {MAX_STOPS} are allowed")
    for index, one in enumerate(stops):
        if len(one) > MAX_STOP_CHARACTERS:
            raise InvalidField(f"stop[{index}]", f"must have 1-{MAX_STOP_CHARACTERS} characters (has {len(one)})")
    return tuple(stops)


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


def _integer(body: Body, name: str, default: int = 0) -> int:
    return int(_checked_number(body, name, default, "a whole number", _is_integer))


def _is_integer(value: object) -> bool:
    """Return whether `value` is a whole number. 3.0 counts, because some languages write all JSON numbers that way."""
    return isinstance(value, int | float) and not isinstance(value, bool) and value % 1 == 0


def _checked_number(body: Body, name: str, default: float, expected: str, is_valid: Callable[[object], bool]) -> float:
    value = body.get(name, default)
    if not is_valid(value) or not isinstance(value, int | float):
        raise InvalidField(name, f"must be {expected} (got {json.dumps(value)[:80]})")
    return value
