"""What OpenAI's clients ask for, read from their JSON. What would change the answer and is not offered is refused by name. Pure."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

from roost.client import ResumePolicy
from roost.client.requests import GenerateOptions
from roost.cluster.chat import Chat, ChatMessage, Prompt, check_messages
from roost.cluster.embedding import Embedding, Input
from roost.cluster.errors import InvalidField
from roost.cluster.names import nearest_names

Body = Mapping[str, object]

# Said for others than the model, or meant to make it faster: the answer is the same without them.
_HARMLESS: Final = frozenset(
    {
        "cache_prompt", "keep_alive", "metadata", "prediction", "prompt_cache_key", "prompt_cache_retention", "safety_identifier",
        "service_tier", "store",
    }
)  # fmt: skip
# How something is done that is not done at all: each belongs to a switch below that is off. Forms send all that they show.
_IDLE: Final = frozenset(
    {
        "dry_allowed_length", "dry_base", "dry_penalty_last_n", "dry_sequence_breakers", "dynatemp_exponent", "mirostat_eta",
        "mirostat_tau", "xtc_threshold",
    }
)  # fmt: skip
# What only an engine with a chat API of its own can do; each is passed on as it is.
_PASSED: Final = frozenset(
    {
        "chat_template_kwargs", "enable_thinking", "function_call", "functions", "ignore_eos", "logit_bias", "min_p", "min_tokens",
        "parallel_tool_calls", "reasoning", "reasoning_effort", "response_format", "structured_outputs", "thinking", "tool_choice", "tools",
        "verbosity",
    }
)  # fmt: skip
# Offered in one way only: anything else is refused by name. Programs that were written for vLLM or llama.cpp send all that they know, most
# of it as it would be anyway.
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
_NEUTRAL: Final[Mapping[str, tuple[object, ...]]] = {
    "function_call": ("none", "auto"),
    "ignore_eos": (False,),
    "min_p": (0,),
    "min_tokens": (0,),
    "parallel_tool_calls": (True, False),
    "response_format": ({"type": "text"},),
    "tool_choice": ("none", "auto"),
}
_READ: Final = frozenset(
    {
        "frequency_penalty", "logprobs", "max_completion_tokens", "max_tokens", "messages", "model", "n", "presence_penalty", "priority",
        "prompt", "repeat_penalty", "repetition_penalty", "seed", "stop", "stream", "stream_options", "temperature", "top_k",
        "top_logprobs", "top_p", "user",
    }
)  # fmt: skip
_OF_EMBEDDINGS: Final = frozenset({"dimensions", "encoding_format", "input", "model", "priority", "user"})
_ENCODINGS: Final = ("float", "base64")
_NONE: Final = -1  # for a bound or a seed, as llama.cpp, vLLM and LM Studio have it, and what was written for them
MOST_CHOICES: Final = 128  # OpenAI's own bound of n
_GZIP: Final = b"\x1f\x8b"
_KNOWN: Final = _READ | _HARMLESS | _IDLE | _PASSED | _FIXED.keys()


@dataclass(frozen=True, slots=True)
class Question:
    """A body that makes sense. `options` are `RoostClient.generate`'s; `is_packed`: embeddings are wanted as bytes in base64.

    Each of `prompts` is to be continued `copies` times, in that order. `told_again` is what the answer repeats of the body.
    """

    model: str
    prompts: tuple[Input, ...]
    options: GenerateOptions
    copies: int = 1
    is_streamed: bool = False
    has_usage: bool = False
    user: str = ""
    is_packed: bool = False
    told_again: Mapping[str, object] = field(default_factory=dict)

    @property
    def prompt(self) -> Input:
        """The first one; all are of one kind."""
        return self.prompts[0]

    @property
    def choices(self) -> int:
        """How many texts the answer has."""
        return len(self.prompts) * self.copies


def read_body(text: bytes) -> Body:
    """Raises InvalidField for what is no JSON object."""
    if text.startswith(_GZIP):
        raise InvalidField("body", "is compressed and does not say so; send Content-Encoding: gzip with it")
    try:
        body = json.loads(text)
        if b"\\ud" in text or b"\\uD" in text:
            body = json.loads(_whole_characters(json.dumps(body, ensure_ascii=False)))
    except (ValueError, RecursionError) as error:
        raise InvalidField("body", f"is not JSON: {error}") from None
    if not isinstance(body, dict):
        raise InvalidField("body", "must be a JSON object")
    return {name: value for name, value in body.items() if value is not None}  # clients write null for what they leave out


def _whole_characters(text: str) -> str:
    """Halves of characters, as clients leave them that cut a text within an emoji, become what stands for the unreadable."""
    return text.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")


def read_model(text: bytes) -> str:
    """The model that a body of any endpoint names. Raises InvalidField."""
    return _text(read_body(text), "model")


def read_completion(body: Body) -> Question:
    """Of /v1/completions. Raises InvalidField."""
    _check_names(body)
    for name in sorted(_PASSED & body.keys()):
        if body[name] not in (*_NEUTRAL.get(name, ()), {}, []):
            raise InvalidField(name, "is not offered for completions; use /v1/chat/completions")
    prompt = body.get("prompt")
    prompts = [one for one in prompt if isinstance(one, str)] if isinstance(prompt, list) else [prompt] if isinstance(prompt, str) else []
    if not prompts or (isinstance(prompt, list) and len(prompts) < len(prompt)):
        raise InvalidField("prompt", "must be a text or a list of texts; token ids are not taken")
    return _question(body, *prompts)


def read_chat(body: Body) -> Question:
    """Of /v1/chat/completions. Raises InvalidField."""
    _check_names(body)
    messages = body.get("messages")
    if not isinstance(messages, list) or not messages:
        raise InvalidField("messages", 'must be a list of messages, such as [{"role": "user", "content": "Hello"}]')
    check_messages(len(messages))
    return _question(body, Chat(tuple(_message(at, message) for at, message in enumerate(messages)), _chat_options(body)))


def read_embedding(body: Body) -> Question:
    """Of /v1/embeddings. Raises InvalidField."""
    for name in body.keys() - _OF_EMBEDDINGS:
        raise InvalidField(name, f"is no parameter of embeddings; those are {', '.join(sorted(_OF_EMBEDDINGS))}")
    given, encoding = body.get("input"), body.get("encoding_format", "float")
    listed: list[object] = given if isinstance(given, list) else [given]
    inputs = tuple(text for text in listed if isinstance(text, str))
    if len(inputs) < len(listed):
        advice = "LangChain sends texts with check_embedding_ctx_length=False"
        raise InvalidField("input", f"must be a text or a list of texts; token ids are not taken ({advice})")
    if encoding not in _ENCODINGS:
        raise InvalidField("encoding_format", f"must be {' or '.join(_ENCODINGS)} (got {json.dumps(encoding)[:80]})")
    return Question(
        model=_text(body, "model"),
        prompts=(Embedding(inputs, _whole(body, "dimensions")),),
        options=GenerateOptions(priority=_whole(body, "priority"), resume=ResumePolicy.NEVER),  # they come at once, or not at all
        user=str(body.get("user", ""))[:128],
        is_packed=encoding == "base64",
    )


def _question(body: Body, *prompts: Prompt) -> Question:
    copies = _whole(body, "n") if "n" in body else 1
    if not 1 <= copies * len(prompts) <= MOST_CHOICES or copies < 1:
        asked = f"got {copies}" if len(prompts) == 1 else f"got {copies} for each of {len(prompts)} prompts"
        raise InvalidField("n", f"must be 1 or more, and an answer has at most {MOST_CHOICES} texts ({asked})")
    stream_options = body.get("stream_options", {})
    if not isinstance(stream_options, dict):
        raise InvalidField("stream_options", "must be an object")
    return Question(
        model=_text(body, "model"),
        prompts=prompts,
        copies=copies,
        options=_options(body),
        is_streamed=_flag(body, "stream"),
        has_usage=_flag(stream_options, "include_usage"),
        user=str(body.get("user", ""))[:128],
    )


def _check_names(body: Body) -> None:
    for name, value in body.items():
        if name in _FIXED and not any(value == fixed for fixed in _FIXED[name]):
            got = "" if isinstance(value, str) else f" (got {json.dumps(value)[:80]})"  # a suffix is a prompt, and refusals are logged
            raise InvalidField(name, f"is offered as {json.dumps(_FIXED[name][0])} only{got}")
        if name not in _KNOWN:
            nearest = nearest_names(name, _KNOWN)
            hint = f"; did you mean {', '.join(nearest)}?" if nearest else ""
            raise InvalidField(name, f"is no parameter that is known here{hint}")


def _options(body: Body) -> GenerateOptions:
    """As OpenAI's API means them: without a temperature it is 1."""
    options = GenerateOptions(temperature=_number(body, "temperature", 1.0), top_p=_number(body, "top_p", 1.0), stop=_stops(body))
    options["max_tokens"] = _most(body, "max_completion_tokens") or _most(body, "max_tokens")
    options["top_k"] = _bound(body, "top_k")
    options["priority"] = _whole(body, "priority")
    options["presence_penalty"] = _number(body, "presence_penalty", 0.0)
    options["frequency_penalty"] = _number(body, "frequency_penalty", 0.0)
    options["repeat_penalty"] = _number(body, "repeat_penalty", 0.0) or _number(body, "repetition_penalty", 0.0)  # llama.cpp's name, vLLM's
    seed = _whole(body, "seed") if "seed" in body else _NONE
    if seed != _NONE:
        options["seed"] = seed % 2**32  # theirs has 64 bits and a sign
    options["logprobs"] = _logprobs(body)
    return options


def _most(body: Body, name: str) -> int:
    """0 where there is none, which nobody means who asks for 0 tokens."""
    if name in body and _whole(body, name) == 0:
        raise InvalidField(name, "must be 1 or more; leave it out, or say -1, for as many as the model may write")
    return _bound(body, name)


def _bound(body: Body, name: str) -> int:
    """0 where there is none."""
    bound = _whole(body, name)
    return 0 if bound == _NONE else bound


def _logprobs(body: Body) -> int | None:
    """A chat asks by yes or no, and for a number of others beside it; a completion by the number."""
    wanted = body.get("logprobs", False)
    if "messages" not in body:
        return None if wanted is False else _whole(body, "logprobs")
    if not isinstance(wanted, bool):
        raise InvalidField("logprobs", "must be true or false for a chat; top_logprobs says how many others are to be told")
    if body.get("top_logprobs") and not wanted:
        raise InvalidField("top_logprobs", "needs logprobs to be true")
    return _whole(body, "top_logprobs") if wanted else None


def _stops(body: Body) -> tuple[str, ...]:
    stop = body.get("stop", [])
    stops = [stop] if isinstance(stop, str) else stop
    if not isinstance(stops, list) or not all(isinstance(one, str) for one in stops):
        raise InvalidField("stop", "must be a text or a list of texts")
    return tuple(filter(None, stops))  # forms send an empty one where nothing was filled in


def _message(at: int, message: object) -> ChatMessage:
    """Text stands as it is; what else a message has travels beside it."""
    if not isinstance(message, dict):
        raise InvalidField(f"messages[{at}]", "must be an object with role and content")
    role, content = message.get("role"), message.get("content")
    if not isinstance(role, str):
        raise InvalidField(f"messages[{at}].role", "must be a text, such as user")
    more = {name: value for name, value in message.items() if name not in ("role", "content") and value is not None}
    if isinstance(content, list):
        texts = [part.get("text") for part in content if isinstance(part, dict) and part.get("type") == "text"]
        if len(texts) == len(content) and all(isinstance(text, str) for text in texts):
            content = "\n".join(map(str, texts))  # as vLLM and llama.cpp join them
        else:
            content, more = "", {**more, "content": content}
    if not isinstance(content, str | None):
        raise InvalidField(f"messages[{at}].content", "must be a text or a list of parts")
    return ChatMessage(role, content or "", json.dumps(more) if more else "")


def _chat_options(body: Body) -> str:
    """What is asked of the engine's own chat API; empty where it would change nothing."""
    has_tools = bool(body.get("tools") or body.get("functions"))
    asked = {
        name: body[name]
        for name in sorted(_PASSED & body.keys())
        if (has_tools and "tool" in name) or body[name] not in (*_NEUTRAL.get(name, ()), {}, [])
    }
    return json.dumps(asked) if asked else ""


def _text(body: Body, name: str) -> str:
    value = body.get(name)
    if not isinstance(value, str) or not value:
        raise InvalidField(name, "is required, as a text")
    return value


def _flag(body: Body, name: str) -> bool:
    value = body.get(name)
    if not isinstance(value, bool | None):
        raise InvalidField(name, f"must be true or false (got {json.dumps(value)[:80]})")
    return value is True


def _number(body: Body, name: str, default: float) -> float:
    return _checked(body, name, default, "a finite number", _is_finite)


def _is_finite(value: object) -> bool:
    """JSON integers have no size limit, so one may not fit a float."""
    return isinstance(value, int | float) and not isinstance(value, bool) and abs(value) <= sys.float_info.max


def _whole(body: Body, name: str) -> int:
    return int(_checked(body, name, 0, "a whole number", _is_whole))


def _is_whole(value: object) -> bool:
    """3.0 is, too: some languages write all numbers so."""
    return isinstance(value, int | float) and not isinstance(value, bool) and value % 1 == 0


def _checked(body: Body, name: str, default: float, what: str, is_right: Callable[[object], bool]) -> float:
    value = body.get(name, default)
    if not is_right(value) or not isinstance(value, int | float):
        raise InvalidField(name, f"must be {what} (got {json.dumps(value)[:80]})")
    return value
