"""One call to one worker, and what it inherits from the calls before it. No IO."""

from dataclasses import dataclass, replace
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.fingerprints import weights_digest
from roost.flow.config import FlowConfig
from roost.flow.events import FlowEvent, WorkerChoice, WorkerLost, WorkerRejected
from roost.flow.stream_events import Accepted, Exactness, ResumePolicy, Started
from roost.flow.worker_failures import FailureKind, is_model_failure, model_failure_in, overflow_in
from roost.relay.routes import HttpChunk, counts_streamed_tokens

MAX_HELD_BYTES: Final = 1024 * 1024  # of events without a token


@dataclass(slots=True)
class Transcript:
    """What the next worker must know of a stream so far. The caller keeps the output itself."""

    has_output: bool = False
    tokens: int = 0
    repeated_tokens: int = 0  # of those, that a rerun has yet to generate again
    fingerprint: str = ""  # of the weights and settings that began the output; empty if unknown
    resumes: int = 0  # failovers and migrations
    exactness: Exactness = Exactness.UNKNOWN  # whether they left the output unchanged
    approximate_because: str = ""
    left_worker: str = ""  # the worker that the stream was last on
    handed_over_at: float | None = None  # when that worker migrated it; None if it failed

    def add(self, chunk: HttpChunk) -> None:
        """Count a stream's chunk, without the tokens that the caller has from an earlier attempt."""
        self.has_output = True
        if chunk.status:
            self.repeated_tokens = 0 if chunk.is_continuation else self.tokens
        if self.repeated_tokens:
            self.tokens += max(0, chunk.tokens - self.repeated_tokens)
            self.repeated_tokens = max(0, self.repeated_tokens - chunk.tokens)
        else:
            self.tokens += chunk.tokens


class Attempt[DecisionT: WorkerChoice]:
    """Decides what a worker's events mean for this request, because some responses are a reason to try again elsewhere.

    Before the first output, another worker or model may do better:
    - A prompt that exceeds this worker's context goes to a longer one, if the scheduler has named that chance.
    - A request for a group tries its next model if this one fails. So a stream's events are held back until one has a token.

    After it, the worker must be able to resume: it needs the same weights, and the same text if the caller has asked for that.
    `exceeded_tokens` is the longest context that an earlier attempt has found too short.
    """

    __slots__ = ("_config", "_doubts_weights", "_may_find_longer_context", "_transcript", "decision", "held")

    def __init__(self, decision: DecisionT, config: FlowConfig, transcript: Transcript, exceeded_tokens: int) -> None:
        self.decision = decision
        self.held: HttpChunk | None = None  # the stream so far, if it is held back
        self._config = config
        self._transcript = transcript
        self._may_find_longer_context = decision.short_context_tokens > exceeded_tokens
        # Until the worker shows the same weights, its model of that name may be another one.
        self._doubts_weights = transcript.has_output and bool(weights_digest(transcript.fingerprint))
        if not transcript.has_output:
            transcript.fingerprint = ""

    def review(self, event: FlowEvent[DecisionT]) -> FlowEvent[DecisionT] | None:
        """Return the event, or the failure that it amounts to. Return None if it is held back."""
        if type(event) is HttpChunk and not event.status and self.held is None:  # every token but the first
            return event
        return self._review_resumed(event) if self._transcript.has_output else self._review_first(event)

    def _review_first(self, event: FlowEvent[DecisionT]) -> FlowEvent[DecisionT] | None:
        if type(event) is Accepted or type(event) is Started:
            self._transcript.fingerprint = event.fingerprint or self._transcript.fingerprint
        elif type(event) is WorkerRejected:
            if self._may_find_longer_context and event.kind is FailureKind.TOO_SMALL:
                return WorkerRejected(event.error, FailureKind.SHORT_CONTEXT)
            if self.decision.has_fallback and is_model_failure(event.error, event.kind):
                return WorkerRejected(event.error, FailureKind.MODEL_FAILED)
        elif type(event) is HttpChunk:
            return self._review_first_chunk(event)
        return event

    def _review_first_chunk(self, chunk: HttpChunk) -> FlowEvent[DecisionT] | None:
        if self._may_find_longer_context and (error := overflow_in(chunk)) is not None:
            return WorkerRejected(error, FailureKind.SHORT_CONTEXT)
        if not self.decision.has_fallback:
            return chunk
        if (error := model_failure_in(chunk, self._config.path)) is not None:
            return WorkerRejected(error, FailureKind.MODEL_FAILED)
        return self._hold_until_token(chunk) if chunk.is_stream else chunk

    def _hold_until_token(self, chunk: HttpChunk) -> HttpChunk | None:
        if self.held is not None:
            chunk = replace(self.held, body=self.held.body + chunk.body, tokens=chunk.tokens)
        if chunk.tokens or len(chunk.body) >= MAX_HELD_BYTES or not counts_streamed_tokens(self._config.path):
            self.held = None
            return chunk
        self.held = chunk
        return None

    def _review_resumed(self, event: FlowEvent[DecisionT]) -> FlowEvent[DecisionT]:
        why = self._why_not_resumed(event)
        return WorkerLost(why, FailureKind.CANNOT_RESUME) if why else event

    def _why_not_resumed(self, event: FlowEvent[DecisionT]) -> str:
        if type(event) is Accepted or type(event) is Started:
            return self._mismatch(event)
        if not self._doubts_weights:
            return ""
        # The first worker took this request, so a rejection says more about this worker's model than about the request.
        if type(event) is WorkerRejected and event.kind is None and isinstance(event.error, InvalidField):
            return str(event.error)
        if type(event) is HttpChunk and event.status >= 400:
            return f"its server returned {event.status} for the resumed response"
        return ""

    def _mismatch(self, event: Accepted | Started) -> str:
        if self._doubts_weights and weights_digest(event.fingerprint) not in ("", weights_digest(self._transcript.fingerprint)):
            return "has other weights under this model's name"
        if event.fingerprint or type(event) is Started:
            self._doubts_weights = False
        if type(event) is Started and self._config.resume is ResumePolicy.EXACT and event.exactness is not Exactness.EXACT:
            return f"cannot resume exactly: {event.approximate_because or 'no reason given'}"
        return ""
