"""Tell the core what one request needs of its model's KV cache, and decide what follows a rejection for its length. No IO."""

import math
from dataclasses import replace
from functools import cached_property
from typing import Final, NamedTuple

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import COMMAND, MAX_CONTEXT_TOKENS, engine_kind
from roost.cluster.models.auto_size import RESPONSE_TOKENS, AutoSize
from roost.cluster.prefix import TOKEN_BYTES
from roost.relay.routes import HttpChunk
from roost.worker.context.demand import ContextDemand, demand_of, unpausable_tokens
from roost.worker.context.overflow import (
    exceeded_context,
    is_cache_full,
    lowered_max_tokens,
    rejected_prompt_tokens,
    with_context,
    with_server_context,
)
from roost.worker.core.memory.growth import AWAITS_COUNT, paged_need
from roost.worker.core.memory.options import DENSE_FACTOR, NO_NEED, CacheNeed
from roost.worker.engines.upstream.errors import with_context_setting
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.kvcache.admission import LONG_TOKENS, Shortage

SPARSE_FACTOR: Final = 4  # hardly any text has this many times fewer tokens than estimated
DOUBTFUL_SHARE: Final = 0.5  # of a model's context; a prompt that is estimated above it may be too long
UNCOUNTED_FACTOR: Final = 1.25  # on a context that a server has found too short, without saying by how much
FILLED_SHARE: Final = 0.9  # of the cache that a server states; its context may be some blocks shorter
CONTEXT_SLACK: Final = 8  # a server may end a response this many tokens before its context's end
STEP_AFTER_CUT: Final = 2048  # the further output that a response which has filled its cache may evict for
MAX_ERROR_BYTES: Final = 8192  # of a response that are searched; some servers repeat the prompt


class ResponseEnd(NamedTuple):
    """A server's token counts for a response, and how many of its choices have ended at a limit."""

    prompt_tokens: int
    output_tokens: int
    choices_at_limit: int = 1


class RequestFit:
    """One request's needs. `resumed_tokens` counts the output from before a failover."""

    def __init__(self, prompt: UpstreamBody, resumed_tokens: int) -> None:
        self.lacks_memory = False  # a larger cache might have held it, but there was none to be had
        self.counted_tokens: int | None = None  # of its prompt, once a server has been asked; 0 if it has not said
        self.is_counted_from_files = False  # as far as those could show that it is too long
        self.needs_whole_limit = False  # it has a limit, and has failed before because its response filled the cache
        self._stated_limit = prompt.max_tokens  # `lower_max_tokens` may send less
        self._tokens_after_cut = 0  # of output that the next attempt is sure of
        self._prompt = prompt
        self._resumed_tokens = resumed_tokens

    @cached_property
    def _demand(self) -> ContextDemand:
        return demand_of(self._prompt)

    def estimated_need(self, spec: ModelSpec) -> CacheNeed:
        """Return what the request probably needs of a model."""
        if spec.auto_size is not None:
            return self._need_on_arrival(
                spec.auto_size, min(DOUBTFUL_SHARE * spec.auto_size.context_limit, spec.auto_size.reachable_tokens)
            )
        if not (spec.grows_context or spec.cache_tokens):
            return NO_NEED
        limit = spec.context_limit or MAX_CONTEXT_TOKENS  # it is unknown until the model's file is there
        need = self._demand.need(limit)
        if spec.engine == COMMAND and not spec.cache_tokens and need is not NO_NEED:  # its responses cannot be paused
            whole = self._demand.prompt_tokens + min(self._demand.max_tokens, LONG_TOKENS)
            return need.merged(CacheNeed(likely=min(whole, limit)))
        if need is NO_NEED:
            return need
        tokens = unpausable_tokens(
            self._prompt, self._demand.max_tokens, resumes_grammars=spec.engine != COMMAND, ignores_tools=spec.template_lacks_tools
        )
        return need.merged(self._demand.need_with(tokens, limit)) if tokens else need

    def need_before_download(self) -> CacheNeed:
        """Return what the request needs of a vLLM or SGLang server whose model is not known yet."""
        unknown = AutoSize(0, 0, 0, 0, context_limit=MAX_CONTEXT_TOKENS, reachable_tokens=0, response_tokens=RESPONSE_TOKENS)
        return self._need_on_arrival(unknown, 0)

    def _need_on_arrival(self, size: AutoSize, doubtful_tokens: float) -> CacheNeed:
        """Return a need that evicts no model and starts no replica for a prompt which the server may refuse."""
        need = self.paged_need(size)
        if self._demand.prompt_tokens < doubtful_tokens or self._prompt.field("truncate_prompt_tokens", int) is not None:
            return need
        return need._replace(required=AWAITS_COUNT)

    def paged_need(self, size: AutoSize) -> CacheNeed:
        """Return what the request needs of a vLLM or SGLang server."""
        size = self._with_sure_response(size)
        prompt, tokens = self._prompt, self.counted_tokens or self._demand.prompt_tokens
        if prompt.field("truncate_prompt_tokens", int) is None:
            return paged_need(size, tokens, self._demand.max_tokens, is_counted=bool(self.counted_tokens))
        # vLLM would cut such a prompt to its present context, instead of rejecting it.
        tokens = self.counted_tokens or round(DENSE_FACTOR * (tokens or len(prompt.http.body) // TOKEN_BYTES))
        return paged_need(size, min(tokens, size.context_limit - 1), self._demand.max_tokens, is_counted=True)

    def _with_sure_response(self, size: AutoSize) -> AutoSize:
        """Return `size` with the response that this request is sure of: its whole limit if it is known to use that."""
        max_tokens, prompt = self._demand.max_tokens, self._prompt
        if self._tokens_after_cut:
            return size._replace(response_tokens=self._tokens_after_cut)
        if self.needs_whole_limit:
            return size._replace(response_tokens=max_tokens)
        if max_tokens <= size.response_tokens:
            return size
        tokens = max_tokens if prompt.ignores_eos else prompt.field("min_tokens", int) or 0
        return size._replace(response_tokens=max(size.response_tokens, tokens))

    def doubtful_tokens(self, size: AutoSize) -> int:
        """Return the cache below which a server should count the prompt before it grows, or 0 if that would decide nothing."""
        demand = self._demand
        if self.counted_tokens is not None or not 0 < demand.prompt_tokens <= SPARSE_FACTOR * size.context_limit:
            return 0
        return min(size.context_limit, round(DENSE_FACTOR * demand.prompt_tokens) + (demand.max_tokens or size.response_tokens))

    def need_to_go_on(self, tokens: int, output_tokens: int) -> CacheNeed:
        """Return the need of a request that cannot start or go on in less than `tokens`. It has generated `output_tokens`."""
        # A long response without a limit ends rather than evict a model or push weights to RAM.
        is_optional = not self._demand.max_tokens and self._resumed_tokens + output_tokens >= LONG_TOKENS
        return CacheNeed(0 if is_optional else tokens, tokens, self._demand.ample_after(tokens))

    def needs_for(self, shortage: Shortage, output_tokens: int) -> list[CacheNeed]:
        """Return the needs to try in turn for a request that has the cache to itself. What it merely wants evicts no model."""
        least = self.need_to_go_on(shortage.own_tokens, output_tokens)
        if shortage.wanted_tokens <= shortage.own_tokens:
            return [least]
        least = least.merged(CacheNeed(ample=shortage.wanted_tokens))
        return [least.merged(CacheNeed(likely=shortage.wanted_tokens)), least]

    def need_after_rejection(self, loaded: ModelSpec, message: str) -> CacheNeed | None:
        """Return the need of a request that the server has rejected with `message`, or None if no larger cache would help."""
        if loaded.cache_tokens and is_cache_full(message):  # by the inputs of one request, which nobody had counted
            return CacheNeed(2 * loaded.cache_tokens)
        tokens = rejected_prompt_tokens(message)
        if tokens is None or not loaded.grows_context or tokens >= loaded.context_limit:
            return None
        if not tokens and self._demand.prompt_tokens > 2 * loaded.context_limit:
            return None
        # The server has not counted it. Doubling the context keeps the attempts few.
        tokens = tokens or max(self._demand.prompt_tokens, 2 * loaded.context_tokens)
        return self._demand.exact_need(max(tokens, loaded.context_tokens), loaded.context_limit)

    def paged_need_after_rejection(self, size: AutoSize, context_tokens: int, prompt_tokens: int) -> CacheNeed | None:
        """Return the need of a request that vLLM or SGLang has rejected for its context, or None if no larger cache would help.

        `prompt_tokens` is the count in its error, or 0.
        """
        size = self._with_sure_response(size)
        demand, limit = self._demand, size.context_limit
        output_tokens = min(demand.max_tokens or size.response_tokens, size.response_tokens)
        counted = prompt_tokens or self.counted_tokens or 0
        if max(context_tokens, counted) >= limit or demand.prompt_tokens > SPARSE_FACTOR * limit:
            return None
        if counted and counted + output_tokens > context_tokens:
            return paged_need(size, counted, demand.max_tokens, is_counted=True)
        if demand.prompt_tokens and len(self._prompt.prompt_json().split()) >= limit:  # each word takes at least one token
            return None
        required = max(round(UNCOUNTED_FACTOR * context_tokens), round(demand.prompt_tokens / DENSE_FACTOR) + output_tokens)
        likely = max(required, round(DENSE_FACTOR * demand.prompt_tokens) + output_tokens)
        return CacheNeed(min(required, limit), min(likely, limit))

    def gives_up_wish(self, loaded: ModelSpec, message: str) -> bool:
        """Lower a rejected output limit as far as the response that is sure, before a server grows for it. Return whether that may help."""
        size = loaded.auto_size
        if size is None or not size.size_bytes:
            return False
        return self.lower_max_tokens(loaded, message, self._with_sure_response(size).response_tokens)

    def lower_max_tokens(self, loaded: ModelSpec, message: str, least_tokens: int = 1) -> bool:
        """Lower an output limit that a server such as vLLM has rejected with `message`. Return whether that may help."""
        demand = self._demand
        sent = demand.max_tokens - self._resumed_tokens
        if sent <= least_tokens or not engine_kind(loaded.engine).is_external:
            return False
        tokens = lowered_max_tokens(message, sent, self.counted_tokens or demand.prompt_tokens)
        if not tokens:
            return False
        self._prompt.set_output_limit(self._resumed_tokens + max(tokens, least_tokens))
        del self._demand
        return True

    def cut_tokens(self, size: AutoSize, cache_tokens: int, ending: ResponseEnd) -> int:
        """Return the tokens at which vLLM or SGLang has cut a response, or 0 if no larger cache would have let it go on.

        The cause is either its cache of `cache_tokens`, or an output limit that was lowered for that cache.
        """
        prompt, stated_limit = self._prompt, self._stated_limit
        tokens = ending.prompt_tokens + ending.output_tokens
        lowered_end = ending.prompt_tokens + prompt.max_tokens if prompt.max_tokens < stated_limit else math.inf
        if prompt.is_batch:  # the counts are sums
            is_early = ending.output_tokens < ending.choices_at_limit * stated_limit
            tokens = min(tokens, cache_tokens)
        else:
            if prompt.choices > 1:
                tokens = int(min(tokens, cache_tokens, lowered_end))
            is_early = not stated_limit or tokens < ending.prompt_tokens + stated_limit
        is_for_cache = tokens >= min(FILLED_SHARE * cache_tokens, lowered_end)  # and not for a default limit of the server
        return tokens if is_early and is_for_cache and tokens < size.context_limit - CONTEXT_SLACK else 0

    def may_be_endless(self, size: AutoSize, ending: ResponseEnd) -> bool:
        """Return whether a response without a limit has had what any response is sure of. It then ends rather than evict a model in use."""
        return not self._stated_limit and ending.output_tokens >= size.response_tokens * self._prompt.choices

    def need_beyond(self, size: AutoSize, prompt_tokens: int, cut_tokens: int) -> CacheNeed:
        """Return the cache that takes a response beyond the `cut_tokens` at which its server has ended it."""
        stated_limit = self._stated_limit
        likely = min(prompt_tokens + stated_limit if stated_limit else 2 * cut_tokens, size.context_limit)
        return CacheNeed(min(cut_tokens + STEP_AFTER_CUT, likely), likely, is_earned=not stated_limit)

    def need_after_cut(self, size: AutoSize, ending: ResponseEnd, cut_tokens: int, kept_tokens: int) -> CacheNeed:
        """Give a response its whole limit back, and return its need. Its next attempt has `kept_tokens` of the output in its prompt."""
        prompt, stated_limit = self._prompt, self._stated_limit
        prompt_tokens = 0 if prompt.is_batch else ending.prompt_tokens
        if stated_limit:
            prompt.set_output_limit(stated_limit)
        self._demand = self._demand._replace(max_tokens=stated_limit)
        self._resumed_tokens = kept_tokens
        self._tokens_after_cut = cut_tokens - prompt_tokens - kept_tokens + STEP_AFTER_CUT
        self.counted_tokens = prompt_tokens + kept_tokens
        return self.need_beyond(size, ending.prompt_tokens, cut_tokens)

    def was_cut(self, loaded: ModelSpec, prompt_tokens: int, output_tokens: int) -> bool:
        """Return whether a response has ended only because the model's present context is full."""
        is_full = prompt_tokens + output_tokens >= loaded.context_tokens - 1
        return is_full and loaded.context_tokens < loaded.context_limit and not 0 < self._demand.max_tokens <= output_tokens


def message_of_response(chunk: HttpChunk) -> str:
    """Return the start of a server's error response, as text to search."""
    return chunk.body[:MAX_ERROR_BYTES].decode("latin-1")


def response_for_client(loaded: ModelSpec, chunk: HttpChunk) -> HttpChunk:
    """Return a server's error response, stating the context that the model can grow to if the prompt exceeds that too."""
    if loaded.auto_size is not None:
        return replace(chunk, body=_with_reachable_context(loaded.auto_size, chunk.body.decode("latin-1")).encode("latin-1"))
    if not _exceeds_limit(loaded, message_of_response(chunk)):
        return chunk
    return replace(chunk, body=with_context(chunk.body.decode("latin-1"), loaded.context_limit).encode("latin-1"))


def error_for_client(loaded: ModelSpec, error: InvalidField) -> InvalidField:
    """Return an engine's rejection, stating the context that the model can grow to if the prompt exceeds that too."""
    if loaded.auto_size is not None and (problem := _with_reachable_context(loaded.auto_size, error.problem)) != error.problem:
        return InvalidField(error.field, problem)
    problem = with_context(error.problem, loaded.context_limit) if _exceeds_limit(loaded, error.problem) else error.problem
    if loaded.engine == COMMAND and loaded.cache_tokens and rejected_prompt_tokens(problem) is not None:
        problem = with_context_setting(loaded, problem)
    return error if problem == error.problem else InvalidField(error.field, problem)


def _with_reachable_context(size: AutoSize, message: str) -> str:
    exceeded = exceeded_context(message[:MAX_ERROR_BYTES]) if size.size_bytes else None
    return message if exceeded is None else with_server_context(message, exceeded[0], max(exceeded[0], size.reachable_tokens))


def _exceeds_limit(loaded: ModelSpec, message: str) -> bool:
    tokens = rejected_prompt_tokens(message)
    return tokens is not None and loaded.context_tokens < loaded.context_limit and not 0 < tokens < loaded.context_limit
