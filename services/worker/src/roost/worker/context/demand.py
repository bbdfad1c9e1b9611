"""Estimate how much context a request needs, without a tokenizer. No IO."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from roost.cluster.chat import Chat, text_of_prompt
from roost.cluster.embedding import Embedding, Input
from roost.relay.routes import COMPLETIONS, Task
from roost.worker.engines.upstream.request_body import UpstreamBody

BYTES_PER_TOKEN: Final = 4  # English prose
DENSE_FACTOR: Final = 1.5  # code, JSON and other languages have up to this many more tokens per byte
SHORT_ANSWER_TOKENS: Final = 512
USUAL_ANSWER_TOKENS: Final = 4096  # for a request without a limit
LONG_ANSWER_TOKENS: Final = 16_384  # a higher limit only means "do not cut the answer"

_MEDIA: Final = re.compile(rb"[A-Za-z0-9+/\\]{1024,}")  # base64 data, whose length says nothing about its tokens


class ContextDemand(NamedTuple):
    """A request's estimated prompt length, and its limit on output tokens (0: none). With `ignores_eos` it runs to that limit."""

    prompt_tokens: int = 0
    max_tokens: int = 0
    ignores_eos: bool = False

    def after(self, prompt_tokens: int) -> int:
        """Return the context that holds a prompt of `prompt_tokens` and the output that is likely to follow it."""
        short = min(self.max_tokens or SHORT_ANSWER_TOKENS, SHORT_ANSWER_TOKENS)
        return prompt_tokens + max(short, self.max_tokens * self.ignores_eos)

    @property
    def likely_tokens(self) -> int:
        """The context below which the request would probably be rejected or cut short."""
        return self.after(self.prompt_tokens)

    @property
    def ample_tokens(self) -> int:
        """The context that leaves space for a long answer."""
        answer_tokens = min(self.max_tokens or USUAL_ANSWER_TOKENS, LONG_ANSWER_TOKENS)
        return max(self.likely_tokens, round(DENSE_FACTOR * self.prompt_tokens) + answer_tokens)


NO_DEMAND: Final = ContextDemand(0, 1)


def demand_of(prompt: Input | UpstreamBody, max_tokens: int) -> ContextDemand:
    """Estimate a request's needs. `max_tokens` is the limit of a request that is not forwarded, or 0."""
    if isinstance(prompt, Embedding):
        return NO_DEMAND
    if not isinstance(prompt, UpstreamBody):
        ignores_eos = isinstance(prompt, Chat) and prompt.option_values().get("ignore_eos") is True
        return ContextDemand(len(text_of_prompt(prompt)) // BYTES_PER_TOKEN, max_tokens, ignores_eos)
    if prompt.route.task is not Task.GENERATE:
        return NO_DEMAND
    body = prompt.http.body
    text_bytes = len(_MEDIA.sub(b"", body) if b"base64" in body else body)
    is_batch = prompt.route is COMPLETIONS and not prompt.is_one_generation
    return ContextDemand(0 if is_batch else text_bytes // BYTES_PER_TOKEN, prompt.max_tokens, prompt.ignores_eos)
