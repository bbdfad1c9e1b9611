"""Read an engine's rejection of a request for its length. No IO.

The patterns follow the messages of llama.cpp, vLLM, SGLang, TGI, OpenAI and Roost's simulated engine.
"""

import re
from typing import Final

_PROMPT_TOO_LONG: Final = re.compile(r"exceeds the available context size|larger than the max context size|the context holds")
_REJECTED_PROMPT: Final = re.compile(
    r"(?:\(|has |prompt of )(\d+) tokens(?:\) (?:exceeds|is larger)|; the context)|n_prompt_tokens\W+(\d+)"
)
_REJECTED_INPUT: Final = re.compile(r"input \((\d{1,12}) tokens\) is too large to process")  # for an encoder's batch
_LOADED_CONTEXT: Final = re.compile(
    r"(context size \(|batch size: |the context holds |more than (?=\d+ tokens; the context)|\"n_ctx\": ?)\d+"
)

_NAMES_OUTPUT: Final = re.compile(r"max_(?:completion_|new_|output_)?tokens|(?:in|for) the completion|\d+ output tokens")
_SERVER_LIMIT: Final = re.compile(
    r"(?:context length (?:is|of) |greater than (?:\w+ ?= ?)+|supports at most |max_new_tokens`? must be <= )(\d+)"
    r"|context limit: [\d +]+> (\d+)"
)
_COUNTED_PROMPT: Final = re.compile(
    r"(?<!at least )\b(\d+) (?:input tokens|in (?:the|your) (?:messages|prompt)|tokens from the input|`inputs` tokens)"
    r"|context limit: (\d+) \+"
)
_PAGED_LIMIT: Final = re.compile(r"maximum model length of (\d+)|(?:maximum allowed length|model's context length) \((\d+) tokens")
_PAGED_PROMPT: Final = re.compile(r"prompt \(length (\d+)\)|[Ii]nput (?:length )?\((\d+)")


def rejected_prompt_tokens(message: str) -> int | None:
    """Return the length of a prompt that llama.cpp found too long for its context, 0 if it gave none, or None for any other error."""
    if found := _REJECTED_INPUT.search(message):
        return int(found[1]) - 1  # unlike a prompt, it may fill the whole context
    return _number(_REJECTED_PROMPT, message) if _PROMPT_TOO_LONG.search(message) else None


def exceeded_context(message: str) -> tuple[int, int] | None:
    """Return the context that vLLM or SGLang has rejected a request for, and the prompt's tokens (0: not stated). Otherwise return None."""
    if not (limit := _number(_SERVER_LIMIT, message) or _number(_PAGED_LIMIT, message)):
        return None
    return limit, _number(_COUNTED_PROMPT, message) or _number(_PAGED_PROMPT, message)


def with_server_context(message: str, present: int, reachable: int) -> str:
    """Make such an error state the context that the model can grow to, instead of its present one."""
    return re.sub(rf"(?<=context length is ){present}\b", str(reachable), message)


def is_cache_full(message: str) -> bool:
    """Return whether llama.cpp has failed a request because its shared KV cache was full."""
    return "Context size has been exceeded" in message


def with_context(message: str, tokens: int) -> str:
    """Make llama.cpp's error for a long prompt state the context that the model can grow to, instead of its present one."""
    return _LOADED_CONTEXT.sub(rf"\g<1>{tokens}", message)


def lowered_max_tokens(message: str, sent: int, estimated_prompt_tokens: int) -> int:
    """Return the output limit to try after a server has rejected a limit of `sent`, or 0 if a lower one would not help.

    Some servers stop counting the prompt once it does not fit. Then the estimate is tried, and after that half of the last limit.
    """
    if not (_NAMES_OUTPUT.search(message) and (limit := _number(_SERVER_LIMIT, message))):
        return 0
    if prompt_tokens := _number(_COUNTED_PROMPT, message):
        return limit - prompt_tokens if 0 < limit - prompt_tokens < sent else 0
    return next((tokens for tokens in (limit, limit - estimated_prompt_tokens) if 0 < tokens < sent), sent // 2)


def _number(pattern: re.Pattern[str], message: str) -> int:
    found = pattern.search(message)
    return int((found[1] or found[2])[:12]) if found else 0
