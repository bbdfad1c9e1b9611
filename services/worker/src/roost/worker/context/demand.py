"""Estimate how much KV cache a request needs, without a tokenizer. No IO."""

from typing import Final, NamedTuple

from msgspec import Raw

from roost.cluster.prefix import TOKEN_BYTES
from roost.relay.json_fields import with_short_media
from roost.relay.routes import COMPLETIONS, INFILL, LLAMA_COMPLETION, Task
from roost.worker.core.memory.options import DENSE_FACTOR, NO_NEED, CacheNeed
from roost.worker.engines.upstream.generation_body import GENERATING_PATHS, GenerationBody
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.kvcache.admission import LONG_TOKENS

SIDE_SHARE: Final = 0.125  # of a long prompt, left free beside it for short requests
INFILL_TOKENS: Final = 2048  # to which llama.cpp cuts the text around the cursor
SHORT_ANSWER_TOKENS: Final = 512
USUAL_ANSWER_TOKENS: Final = 3072  # for a request with a higher limit, or none
MAX_SPARE_TOKENS: Final = 32_768  # an agent that starts later has a short history, however long that of a running one is


class ContextDemand(NamedTuple):
    """A request's estimated prompt length, and its limit on output tokens (0: none). With `ignores_eos` it runs to that limit."""

    prompt_tokens: int = 0
    max_tokens: int = 0
    ignores_eos: bool = False

    def need(self, context_limit: int) -> CacheNeed:
        """Return the cache that the request needs, judging by the estimate. A prompt that is probably too long evicts nothing."""
        if self.prompt_tokens > DENSE_FACTOR * context_limit:
            return NO_NEED
        required = round(self.prompt_tokens / DENSE_FACTOR) if self.prompt_tokens < context_limit else 0
        output_tokens = self.max_tokens if self.ignores_eos and self.max_tokens else self._output_up_to(SHORT_ANSWER_TOKENS)
        likely = round((1 + SIDE_SHARE) * self.prompt_tokens) + output_tokens
        return CacheNeed(required, min(likely, context_limit), self.ample_after(self.prompt_tokens))

    def need_with(self, output_tokens: int, context_limit: int) -> CacheNeed:
        """Return the cache that holds the prompt and this much output, which could not pause for a restart later.

        No other such request can get a restart while this one runs, so their space is planned for too.
        """
        likely = min(round((1 + SIDE_SHARE) * self.prompt_tokens) + output_tokens, context_limit)
        ample = round(DENSE_FACTOR * self.prompt_tokens) + output_tokens + USUAL_ANSWER_TOKENS
        return CacheNeed(0, likely, ample, spare=min(likely, MAX_SPARE_TOKENS))

    def exact_need(self, prompt_tokens: int, context_limit: int) -> CacheNeed:
        """Return the cache that the request needs, given the length of its prompt."""
        required = min(prompt_tokens + self._output_up_to(SHORT_ANSWER_TOKENS), context_limit)
        return CacheNeed(required, required, self.ample_after(prompt_tokens))

    def ample_after(self, tokens: int) -> int:
        """Return the cache that leaves space after `tokens` for the answer and the next turns."""
        if self.ignores_eos and self.max_tokens:
            return round(DENSE_FACTOR * (tokens + self.max_tokens))
        return round(DENSE_FACTOR * tokens) + self._output_up_to(USUAL_ANSWER_TOKENS)

    def _output_up_to(self, tokens: int) -> int:
        return min(self.max_tokens or tokens, tokens)


NO_DEMAND: Final = ContextDemand(0, 1)


def unpausable_tokens(prompt: UpstreamBody, max_tokens: int, *, resumes_grammars: bool, ignores_tools: bool) -> int:
    """Return the output that a stream is promised, or 0: all of one that cannot be continued, and a tool call if it offers tools."""
    if not prompt.http.is_stream or prompt.route.task is not Task.GENERATE:
        return 0
    if prompt.route.path in GENERATING_PATHS and prompt.route is not INFILL:
        body = GenerationBody(prompt.route.path, prompt.http.body)
        if not body.can_continue(resumes_grammars=resumes_grammars):
            return max_tokens or LONG_TOKENS
    tokens = LONG_TOKENS + SHORT_ANSWER_TOKENS
    return min(max_tokens or tokens, tokens) if prompt.offers_tools and not ignores_tools else 0


def demand_of(prompt: UpstreamBody) -> ContextDemand:
    """Estimate a request's needs."""
    if prompt.route.task is not Task.GENERATE:
        return NO_DEMAND
    is_batch = prompt.route in (COMPLETIONS, LLAMA_COMPLETION) and not prompt.is_one_generation
    tokens = 0 if is_batch else len(with_short_media(prompt.http.body)) // TOKEN_BYTES
    if prompt.route is INFILL:  # llama.cpp silently drops the `input_extra` that does not fit beside a whole batch and twice the output
        extra_bytes = len(prompt.field("input_extra", Raw) or b"")
        tokens = INFILL_TOKENS + round(DENSE_FACTOR * extra_bytes / TOKEN_BYTES) + 2 * prompt.max_tokens
    return ContextDemand(tokens, prompt.max_tokens, prompt.ignores_eos)
