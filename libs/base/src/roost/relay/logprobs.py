"""Convert log probabilities between the formats of chats and completions. No IO."""

import itertools
from collections.abc import Mapping
from typing import Final, NotRequired, TypedDict

MIN_LOGPROB: Final = -9999.0  # OpenAI's stand-in for minus infinity, which JSON cannot represent


class TokenLogprob(TypedDict):
    """A token's log probability. `top_logprobs` holds the most likely tokens at the same position."""

    token: str
    logprob: float
    bytes: NotRequired[list[int]]
    top_logprobs: NotRequired[list[TokenLogprob]]


def completion_logprobs(entries: list[TokenLogprob], offset: int) -> dict[str, object]:
    """Return log probabilities in the format of /v1/completions. `offset` is the first token's character offset."""
    tokens = [entry["token"] for entry in entries]
    return {
        "tokens": tokens,
        "token_logprobs": [entry["logprob"] for entry in entries],
        "top_logprobs": [{one["token"]: one["logprob"] for one in (*entry.get("top_logprobs", ()), entry)} for entry in entries],
        "text_offset": list(itertools.accumulate(map(len, tokens[:-1]), initial=offset)),
    }


def from_completion_logprobs(raw: Mapping[str, object]) -> list[dict[str, object]]:
    """Convert completions-API logprobs (parallel lists) to chat-API entries. Return [] if they are malformed."""
    tokens, logprobs, tops = (raw.get(name) for name in ("tokens", "token_logprobs", "top_logprobs"))
    if not isinstance(tokens, list) or not isinstance(logprobs, list) or len(tokens) != len(logprobs):
        return []
    tops = tops if isinstance(tops, list) and len(tops) == len(tokens) else [None] * len(tokens)
    return [
        {
            **logprob_entry(str(token), _number(logprob)),
            "top_logprobs": [logprob_entry(str(other), _number(one)) for other, one in _items(top)],
        }
        for token, logprob, top in zip(tokens, logprobs, tops, strict=True)
    ]


def _items(top: object) -> list[tuple[object, object]]:
    return list(top.items()) if isinstance(top, dict) else []


def _number(value: object) -> float:
    return float(value) if isinstance(value, int | float) else MIN_LOGPROB


def logprob_entry(text: str, logprob: float) -> dict[str, object]:
    """Return a token and its log probability in the format of chats."""
    return {"token": text, "logprob": max(logprob, MIN_LOGPROB), "bytes": list(text.encode("utf-8", "replace"))}
