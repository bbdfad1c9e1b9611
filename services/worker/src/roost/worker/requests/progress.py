"""Track one request's progress, the time that it spends in each phase, and what it shows of an agent's tool calls. No IO."""

import re
from collections.abc import Callable
from typing import Final

from roost.cluster.worker_state import PromptCacheUse
from roost.flow.stream_events import FinishReason, Phase, Progress
from roost.worker.core.agent_tasks import TaskStep
from roost.worker.core.jobs import Job
from roost.worker.core.request_status import prefill_status
from roost.worker.engines.interface import PrefillDone
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.requests.generation import PhaseTimes

# A quote inside a JSON string is escaped, so no generated text can match. The finish reason is of no use: some servers give "stop".
_TOOL_CALL: Final = re.compile(
    rb'"tool_calls"\s*:\s*\[\s*\{'  # chat completions
    rb'|"function_call"\s*:\s*\{'  # their older form
    rb'|"type"\s*:\s*"(?:tool_use|(?:function|custom_tool|local_shell|shell|apply_patch|computer)_call)"'  # Messages and Responses
)
_TOOL_RESULT: Final = re.compile(rb'_(?:call|use)_id"|"call_id"|"role"\s*:\s*"(?:tool|function)"')
_OVERLAP_BYTES: Final = 128  # a body that is not a stream may be cut anywhere


class RequestProgress:
    """One request's token counts, and the times at which it was accepted, started and produced tokens."""

    def __init__(self) -> None:
        self.job: Job | None = None
        self.prompt_tokens = 0
        self.cached_tokens = 0
        self.is_estimate = False  # the model server gave no counts
        self.tokens = 0
        self.reported_prefill_s = 0.0  # by the model server
        self.approximate_because = ""
        self.used_kv_cache = False
        self.prompt_cache: PromptCacheUse | None = None
        self.request_export: Callable[[int], None] | None = None  # see PrefillDone
        self.is_plain_text = True  # false once a tool call or reasoning was sent: then no other worker can resume it
        self.tool_calls: ToolCallFinder | None = None  # set if the request offers tools
        self.can_continue = True  # see PrefillDone
        self.prefers_rerun = False  # after a stop, it would start again
        self.is_repeatable = False  # see UpstreamBody
        self.repeats_plain_text = False  # its engine has no HTTP server, so the worker gives all attempts one seed
        self.is_rejected = False  # the model server rejected a forwarded request
        self.reason: FinishReason | None = None
        self._resumed_from = 0
        self._reported_tokens = -1
        self._prefilled, self._prefill_total = 0, 0
        self._accepted_at = 0.0
        self._load_s = 0.0
        self._restart_s = 0.0
        self._earlier_prefill_s = 0.0  # before it went back to the queue
        self._earlier_reported_s = 0.0  # the same by the model server, which leaves out a batch that it has not finished
        self._granted_at: float | None = None
        self._decoding_at: float | None = None  # the first token, even if it was held back
        self._first_at: float | None = None
        self._last_at: float | None = None

    def accepted(self, job: Job, resumed_from: int) -> None:
        """Record that the request was queued. `resumed_from` is the number of tokens that the caller already has."""
        self.job = job
        self.tokens = self._resumed_from = resumed_from
        self._accepted_at = job.accepted_at

    @property
    def is_granted(self) -> bool:
        """Whether the request has left the queue: it has an execution slot and its model is loaded."""
        return self._granted_at is not None

    def granted(self, now: float, load_started_at: float, ready_at: float) -> None:
        """Record that the request got a slot. Its model's latest load may have ended before the request arrived.

        If the request has had a slot before, it has mostly waited for other requests since. Then only a restart itself counts as a load.
        """
        began_at = self._accepted_at if self._granted_at is None else max(self._granted_at, load_started_at)
        load_s = max(0.0, min(now, ready_at) - began_at)
        self._load_s += load_s
        if self._granted_at is not None:
            self._restart_s += load_s
        self._granted_at = now

    def prefill_progress(self, done: int, total: int) -> None:
        """Record that the prefill has processed `done` of its `total` tokens."""
        self._prefilled, self._prefill_total = done, total

    def prefill_paused(self, now: float, reported_s: float) -> None:
        """Record that the request has gone back to the queue in its prefill, for which the server has reported `reported_s` so far."""
        self._earlier_reported_s = reported_s
        if self._granted_at is not None:
            self._earlier_prefill_s += now - self._granted_at

    def prefill_done(self, event: PrefillDone) -> None:
        """Record the engine's report that the request's prefill has finished."""
        self.prompt_tokens, self.used_kv_cache, self.request_export = event.prompt_tokens, event.used_state, event.request_export
        self.can_continue = event.can_continue
        self.approximate_because = self.approximate_because or event.approximate_because

    def decoding(self, now: float) -> None:
        """Record that the engine has generated a token that is not sent yet, such as one of a held tool call."""
        if self._decoding_at is None and self._first_at is None:
            self._decoding_at = now

    def token(self, now: float, count: int = 1) -> int:
        """Record `count` new tokens. Return the first one's index in the whole output, counting tokens from before a failover."""
        if self._first_at is None:
            self._first_at = now
        self._last_at = now
        self.tokens += count
        return self.tokens - count

    def running_status(self, now: float) -> Progress | None:
        """Return whether the request is decoding or how far its prefill is, or None if it is still queued."""
        started_at = self._started_at()
        if started_at is None:
            return None
        if self._first_at is not None or self._decoding_at is not None:
            return Progress(Phase.DECODE)
        return prefill_status(self._prefilled, self._prefill_total, now - started_at)

    def _started_at(self) -> float | None:
        """Return when the request got its slot, or None if it has none yet, or went back to the queue before its first token."""
        is_requeued = self.job is not None and self.job.granted_at is None
        return None if is_requeued and self._first_at is None and self._decoding_at is None else self._granted_at

    def finished(self, reason: FinishReason, prompt_tokens: int, completion_tokens: int) -> None:
        """Record the finish reason and token counts that the engine reported. For an unreported count (-1), the worker's own is used."""
        self.reason = reason
        self._reported_tokens = completion_tokens
        if prompt_tokens >= 0:
            self.prompt_tokens = prompt_tokens

    @property
    def completion_tokens(self) -> int:
        """The request's output token count as reported by the engine or, if the engine reported none, the number of tokens streamed."""
        return self.tokens if self._reported_tokens < 0 else self._reported_tokens

    @property
    def tokens_here(self) -> int:
        """The number of tokens that this worker generated for the request, excluding those from before a failover."""
        return self.completion_tokens - self._resumed_from

    @property
    def is_one_piece(self) -> bool:
        """Whether all of the response came at once."""
        return self._first_at == self._last_at

    @property
    def first_token_s(self) -> float:
        """The seconds from when the worker accepted the request to its first token, or 0.0 before that token."""
        return 0.0 if self._first_at is None else self._first_at - self._accepted_at

    def times(self, now: float) -> PhaseTimes:
        """Return the request's load, queue, prefill and decode times until `now`."""
        started_at = self._started_at()
        granted_at = now if started_at is None else started_at
        first_at = now if self._first_at is None else self._first_at
        last_at = now if self._last_at is None else self._last_at
        if self._decoding_at is not None and self._decoding_at >= granted_at:
            first_at = self._decoding_at
        elif self.reported_prefill_s and first_at == last_at:  # it came in one piece, so only its server knows when decoding began
            prefill_left_s = max(0.0, self.reported_prefill_s - self._earlier_reported_s)
            first_at = min(last_at, granted_at + prefill_left_s)
        return PhaseTimes(
            queued_s=max(0.0, granted_at - self._accepted_at - self._load_s - self._earlier_prefill_s),
            load_s=self._load_s,
            prefill_s=self._earlier_prefill_s + first_at - granted_at,
            decode_s=last_at - first_at,
            restart_s=self._restart_s,
        )


def step_of(request: UpstreamBody) -> TaskStep:
    """Return a request's prompt, in a form that the conversation's next prompt extends, and what it shows of tools."""
    prompt, offers_tools = request.prompt_json(), request.offers_tools
    return TaskStep(prompt, offers_tools, offers_tools and _TOOL_RESULT.search(prompt) is not None)


class ToolCallFinder:
    """Searches the JSON of one response, piece by piece."""

    def __init__(self) -> None:
        self.is_found = False
        self._tail = b""

    def feed(self, piece: bytes) -> None:
        """Search the next piece."""
        if not self.is_found:
            text = self._tail + piece
            self.is_found = _TOOL_CALL.search(text) is not None
            self._tail = text[-_OVERLAP_BYTES:]
