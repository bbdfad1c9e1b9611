"""Estimate how much context a request needs, without a tokenizer. No IO."""

from __future__ import annotations

from typing import Final, NamedTuple

from msgspec import Raw

from roost.cluster.chat import Chat, text_of_prompt
from roost.cluster.embedding import Embedding, Input
from roost.cluster.model_spec import MAX_PARALLEL
from roost.cluster.prefix import TOKEN_BYTES
from roost.relay.media import with_short_media
from roost.relay.routes import COMPLETIONS, INFILL, LLAMA_COMPLETION, Task
from roost.worker.engines.upstream.request_body import UpstreamBody

DENSE_FACTOR: Final = 1.5  # code, JSON and other languages have up to this many more tokens per byte
INFILL_TOKENS: Final = 2048  # to which llama.cpp cuts the text around the cursor
SHORT_ANSWER_TOKENS: Final = 512
USUAL_ANSWER_TOKENS: Final = 4096  # for a request without a limit
LONG_ANSWER_TOKENS: Final = 16_384  # a higher limit only means "do not cut the answer"


class ContextDemand(NamedTuple):
    """A request's estimated prompt length, and its limit on output tokens (0: none). With `ignores_eos` it runs to that limit.

    Each of its `choices` takes a slot.
    """

    prompt_tokens: int = 0
    max_tokens: int = 0
    ignores_eos: bool = False
    choices: int = 1

    def after(self, prompt_tokens: int) -> int:
        """Return the context that holds a prompt of `prompt_tokens` and the output that is likely to follow it."""
        short = min(self.max_tokens or SHORT_ANSWER_TOKENS, SHORT_ANSWER_TOKENS)
        return prompt_tokens + max(short, self.max_tokens if self.ignores_eos else 0)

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
        return ContextDemand(len(text_of_prompt(prompt)) // TOKEN_BYTES, max_tokens, ignores_eos)
    if prompt.route.task is not Task.GENERATE:
        return NO_DEMAND
    is_batch = prompt.route in (COMPLETIONS, LLAMA_COMPLETION) and not prompt.is_one_generation
    tokens = 0 if is_batch else len(with_short_media(prompt.http.body)) // TOKEN_BYTES
    if prompt.route is INFILL:  # llama.cpp silently drops the `input_extra` that does not fit beside a whole batch and twice the output
        extra_bytes = len(prompt.field("input_extra", Raw) or b"")
        tokens = INFILL_TOKENS + round(DENSE_FACTOR * extra_bytes / TOKEN_BYTES) + 2 * prompt.max_tokens
    return ContextDemand(tokens, prompt.max_tokens, prompt.ignores_eos, int(max(1, min(prompt.choices, MAX_PARALLEL + 1))))
