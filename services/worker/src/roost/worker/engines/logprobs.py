"""Build logprobs in the OpenAI format, as a JSON object sent with each token. No IO.

The shape is `{"logprobs": [{"token", "logprob", "bytes", "top_logprobs": [{"token", "logprob", "bytes"}, …]}]}`. Values are natural
logarithms of the raw model probabilities, before temperature, top-k, top-p and penalties.
"""

from __future__ import annotations

import heapq
import json
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from roost.relay.logprobs import logprob_entry

KEY: Final = "logprobs"


def top_logprobs(logits: Sequence[float], token: int, top: int) -> tuple[float, list[tuple[int, float]]]:
    """Return the logprob of `token`, and the `top` most likely tokens with their logprobs in descending order."""
    highest = max(logits)
    whole = highest + math.log(sum(map(math.exp, [logit - highest for logit in logits])))
    least = heapq.nlargest(top, logits)[-1] if top else math.inf
    likely = [(at, logit - whole) for at, logit in enumerate(logits) if logit >= least] if top else []
    return logits[token] - whole, heapq.nsmallest(top, likely, key=lambda one: -one[1])


def logprobs_delta(logits: Sequence[float], token: int, top: int, token_text: Callable[[int], str]) -> str:
    """Build a token's logprobs JSON from the logits. `token_text` maps a token id to its text."""
    own, likely = top_logprobs(logits, token, top)
    alternatives = [logprob_entry(token_text(other), logprob) for other, logprob in likely]
    return json.dumps({KEY: [{**logprob_entry(token_text(token), own), "top_logprobs": alternatives}]})


def merge_delta(delta: Mapping[str, object], entries: object) -> str:
    """Encode a streamed chunk's non-text output, such as tool calls, and its logprobs as one JSON object. Return "" if it has neither."""
    likely = {KEY: entries} if isinstance(entries, list) and entries else {}
    return json.dumps({**delta, **likely}) if delta or likely else ""
