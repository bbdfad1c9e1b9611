"""Decide, for one running request, whether its model needs a longer context, or it must be sent again with a lower output limit."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.embedding import Input
from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import engine_kind
from roost.relay.messages import HttpChunk
from roost.worker.context.demand import ContextDemand, demand_of
from roost.worker.context.growth import ModelGrowth, can_grow
from roost.worker.context.overflow import lowered_max_tokens, rejected_prompt_tokens, with_context
from roost.worker.core.jobs import Job
from roost.worker.engines.interface import FinishReason, Sampling
from roost.worker.engines.upstream.request_body import UpstreamBody

MAX_ERROR_BYTES: Final = 8192  # of a response that are searched; some servers repeat the prompt


class RequestFit:
    """Fits one request and its model's context to each other. `resumed_tokens` counts the output from before a failover.

    Every remedy doubles the context or lowers the output limit, so a request is sent only a few times.
    """

    def __init__(self, growth: ModelGrowth, prompt: Input | UpstreamBody, sampling: Sampling, resumed_tokens: int) -> None:
        self.sampling = sampling
        self._growth = growth
        self._prompt = prompt
        self._resumed_tokens = resumed_tokens

    @property
    def _demand(self) -> ContextDemand:
        return demand_of(self._prompt, self.sampling.max_tokens if self.sampling.max_tokens_is_explicit else 0)

    def before_wait(self, job: Job) -> None:
        """Tell the model what a request needs that cannot start at once."""
        self._growth.request_waits(job, lambda: self._demand)

    def before_start(self, loaded: ModelSpec, job: Job) -> None:
        """Ask for a longer context or more slots than `loaded` has, if the request or those behind it need them."""
        if can_grow(loaded):
            self._growth.grow_for(loaded, job, self._demand)

    def after_response(self, loaded: ModelSpec, chunk: HttpChunk) -> HttpChunk | None:
        """Return a server's error response for the client, or None if the request is to be sent again."""
        if self._remedy(loaded, chunk.body[:MAX_ERROR_BYTES].decode("latin-1")):
            return None
        if loaded.context_limit <= loaded.context_tokens:
            return chunk
        return replace(chunk, body=with_context(chunk.body.decode("latin-1"), loaded.context_limit).encode("latin-1"))

    def after_error(self, loaded: ModelSpec, error: InvalidField) -> None:
        """Raise InvalidField for an engine's rejection, unless the request is to be sent again."""
        if self._remedy(loaded, error.problem):
            return
        if loaded.context_limit <= loaded.context_tokens or rejected_prompt_tokens(error.problem) is None:
            raise error
        raise InvalidField(error.field, with_context(error.problem, loaded.context_limit)) from error

    def finished(self, loaded: ModelSpec, reason: FinishReason | None, prompt_tokens: int, completion_tokens: int) -> None:
        """Record whether the context cut the answer short. `prompt_tokens` is 0 if the server did not count them."""
        if not loaded.grows_context or not completion_tokens:
            return
        self._growth.record_length(loaded, prompt_tokens + completion_tokens)
        if prompt_tokens:
            is_full = prompt_tokens + completion_tokens >= loaded.context_tokens - 1
        else:
            is_full = reason is FinishReason.LENGTH and 2 * (self._demand.prompt_tokens + completion_tokens) > loaded.context_tokens
        if is_full and not 0 < self._demand.max_tokens <= completion_tokens:
            self._growth.record_cut(loaded)

    def _remedy(self, loaded: ModelSpec, message: str) -> bool:
        """Put the cause of a rejection right, and return whether that was possible."""
        demand = self._demand
        if loaded.grows_context and (tokens := rejected_prompt_tokens(message)) is not None:
            return self._growth.grows_after_rejection(loaded, demand, tokens)
        sent = demand.max_tokens - self._resumed_tokens
        if (
            sent <= 1
            or not engine_kind(loaded.engine).is_external
            or not (tokens := lowered_max_tokens(message, sent, demand.prompt_tokens))
        ):
            return False
        if isinstance(self._prompt, UpstreamBody):
            self._prompt.bound_output(self._resumed_tokens + tokens, only_given=True)
        else:
            self.sampling = replace(self.sampling, max_tokens=self._resumed_tokens + tokens)
        return True
