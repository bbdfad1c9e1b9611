"""Convert log probabilities from the format of chats to that of completions. No IO."""

from __future__ import annotations

import itertools
from typing import NotRequired, TypedDict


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
