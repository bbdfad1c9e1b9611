"""Work out what a request has used, and where its time went, from the events of its response. No IO."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from roost.client import Accepted, Completed, Phase, Progress, Scheduled
from roost.client.forwarding import Forward
from roost.cluster.chat import text_of_prompt
from roost.cluster.embedding import Embedding, Input
from roost.cluster.prefix import TOKEN_BYTES
from roost.cluster.worker_state import CacheResult


class Used(NamedTuple):
    """The fields of a RecordedRequest that are measured."""

    prompt_tokens: int
    cached_tokens: int
    output_tokens: int
    is_estimate: bool
    queued_s: float
    load_s: float
    prefill_s: float
    decode_s: float


class Meter:
    """Follows one generation. Without the worker's last event, its figures rest on what the gateway has seen."""

    __slots__ = ("_began_at", "_completed", "_is_loading", "_is_running", "_load_s", "_since")

    def __init__(self, now: float) -> None:
        self._began_at = self._since = now  # `_since`: the last time at which it was known to wait
        self._load_s = 0.0  # in the scheduler's queue
        self._is_loading = self._is_running = False
        self._completed: Completed | None = None

    def add(self, event: object, now: float) -> None:
        """Take an event other than a token."""
        if type(event) is Completed:
            self._completed = event
        elif type(event) is Scheduled:
            if event.decision.waited_for_load and event.attempt == 1:
                self._load_s = now - self._began_at
        elif type(event) is Accepted:
            self._since, self._is_loading = now, event.cache in (CacheResult.COLD_START, CacheResult.JOIN)
            self._is_running = not (self._is_loading or event.queue_position)
        elif type(event) is Progress:
            self._is_running = event.phase in (Phase.PREFILL, Phase.DECODE)
            if not self._is_running:
                self._since, self._is_loading = now, self._is_loading or event.phase is Phase.LOADING

    def used(self, prompt: Input | Forward, tokens: int, first_token_s: float, now: float, *, has_failed: bool) -> Used:
        """Sum up a generation that has sent `tokens`, the first of them after `first_token_s` (-1.0 if none)."""
        total_s = now - self._began_at
        head_s, decode_s = (first_token_s, total_s - first_token_s) if first_token_s >= 0 else (total_s, 0.0)
        if (done := self._completed) is not None:
            prefill_s, load_s = min(done.timings.prefill_s, head_s), self._load_s + done.timings.load_s
            decode_s = decode_s if done.resumes else done.timings.decode_s
            usage, is_estimate = done.usage, done.usage.is_estimate and not has_failed
            counts = usage.prompt_tokens or is_estimate * _estimate(prompt), usage.cached_tokens, usage.completion_tokens
        else:
            is_estimate = tokens > 0 or (self._is_running and not has_failed)
            prefill_s = max(0.0, self._began_at + head_s - self._since) if self._is_running else 0.0
            load_s = head_s if self._is_loading else self._load_s
            counts = is_estimate * _estimate(prompt), 0, tokens
        load_s = min(load_s, head_s - prefill_s)
        return Used(*counts, is_estimate, head_s - prefill_s - load_s, load_s, prefill_s, decode_s)


def _estimate(prompt: Input | Forward) -> int:
    if isinstance(prompt, Forward):
        return len(prompt.prompt_start) // TOKEN_BYTES
    return (sum(map(len, prompt.inputs)) if isinstance(prompt, Embedding) else len(text_of_prompt(prompt))) // TOKEN_BYTES


def combined(parts: Sequence[Used]) -> Used:
    """Sum the generations of one request, such as its choices. The times are those of the slowest."""
    prompt_tokens, cached_tokens, output_tokens, estimates = map(sum, zip(*(part[:4] for part in parts), strict=True))
    return Used(int(prompt_tokens), int(cached_tokens), int(output_tokens), bool(estimates), *max((part[4:] for part in parts), key=sum))
