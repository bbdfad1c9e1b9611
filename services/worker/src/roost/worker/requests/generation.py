"""A request, the output that it resumes, and its response events. Validation errors use the field names of worker.proto."""

from dataclasses import KW_ONLY, dataclass, field
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.conversations import describe
from roost.cluster.decision import Tenant
from roost.cluster.errors import InvalidField
from roost.cluster.limits import GENERATION_ID_BYTES, MAX_WAITED_S, REROUTE_ATTEMPTS, URGENT_REROUTE_ATTEMPTS
from roost.cluster.names import check_model_name, check_priority, check_request_id, check_worker_name
from roost.cluster.prefix import NO_HASHES, PromptHashes, check_hashes
from roost.cluster.replica import MAX_REPLICAS_PER_WORKER, Replica
from roost.cluster.values import value
from roost.cluster.worker_state import CacheResult
from roost.flow.stream_events import FinishReason, Progress, ResumePolicy
from roost.relay.routes import MAX_BODY_BYTES, HttpChunk, HttpRequest
from roost.worker.core.outbox import MAX_DECISION_ID
from roost.worker.engines.interface import Resume
from roost.worker.engines.upstream.slots import RequestOrigin

MAX_TOKENS: Final = 1_048_576  # covers the longest context windows
MAX_TEXT_BYTES: Final = 8 * 1024 * 1024  # half of the gRPC message limit; the prompt may use the other half
MAX_FINGERPRINT: Final = 1_024
MAX_REASON: Final = 512
MAX_RESUMES: Final = 1_000_000
UNKNOWN_REASON: Final = "an earlier resume was approximate"
MAX_ATTEMPT = 1_000_000
MAX_STALL_FAILOVERS = 8  # attempts after which a stalled generation no longer fails over


@dataclass(frozen=True, slots=True)
class Generated:
    """The output that a client received before its request moved to this worker. Raises InvalidField if a field is out of range."""

    text: str = ""
    tokens: int = 0  # 0: the generation starts over
    fingerprint: str = ""
    resumes: int = 0
    approximate_because: str = ""  # why the output may differ from an uninterrupted run
    handed_over_s: float | None = None  # seconds since the previous worker migrated the request; None if that worker failed
    handed_over_by: str = ""

    def __post_init__(self) -> None:
        if not 0 <= self.tokens <= MAX_TOKENS:
            raise InvalidField("generated.tokens", f"must be 0-{MAX_TOKENS} (got {self.tokens})")
        if self.text and not self.tokens:
            raise InvalidField("generated.tokens", "is 0 but text is set; give the number of tokens received")
        if self.tokens and not self.text:
            raise InvalidField("generated.text", f"is empty but {self.tokens} tokens were received; give their text")
        if self.handed_over_s is not None and not 0 <= self.handed_over_s <= MAX_WAITED_S:
            raise InvalidField("generated.handed_over_s", f"must be 0-{MAX_WAITED_S:g} (got {self.handed_over_s:g})")
        if self.handed_over_by:
            check_worker_name(self.handed_over_by, "generated.handed_over_by")
        _check_lengths(self)

    def resume(self, policy: ResumePolicy) -> Resume | None:
        """Return the output so far in the form that an engine needs to resume after a failover, or None if there is no output yet."""
        if not self.tokens:
            return None
        return Resume(self.tokens, text=self.text, fingerprint=self.fingerprint, policy=policy)


def _check_lengths(generated: Generated) -> None:
    size_bytes = len(generated.text) if len(generated.text) > MAX_TEXT_BYTES else len(generated.text.encode("utf-8", "replace"))
    if size_bytes > MAX_TEXT_BYTES:
        raise InvalidField("generated.text", f"takes {size_bytes} bytes or more; at most {MAX_TEXT_BYTES} (8 MiB) are allowed")
    if len(generated.fingerprint) > MAX_FINGERPRINT:
        raise InvalidField("generated.fingerprint", f"has {len(generated.fingerprint)} characters; at most {MAX_FINGERPRINT} are allowed")
    if len(generated.approximate_because) > MAX_REASON:
        raise InvalidField(
            "generated.approximate_because", f"has {len(generated.approximate_because)} characters; at most {MAX_REASON} are allowed"
        )
    if not 0 <= generated.resumes <= MAX_RESUMES:
        raise InvalidField("generated.resumes", f"must be 0-{MAX_RESUMES} (got {generated.resumes})")


NOTHING_GENERATED: Final = Generated()


@value
class GenerationRequest:
    """A validated request. Fields are as in RequestEnvelope in worker.proto. Raises InvalidField if one is out of range."""

    model: str
    http: HttpRequest
    request_id: str = ""
    priority: int = 0
    max_tokens: int = 0
    _: KW_ONLY
    decision_id: str = ""
    waited_s: float = 0.0
    time_left_s: float = 0.0
    waited_for_load: bool = False
    generated: Generated = NOTHING_GENERATED
    generation_id: bytes = b""
    attempt: int = 0
    resume_policy: ResumePolicy = ResumePolicy.FAST
    spare_copies: tuple[Replica, ...] = ()
    cache_peer: str = ""
    replica: int = 0
    starts_replica: bool = False
    hashes: PromptHashes = NO_HASHES  # `prefix_blocks` and `prefix_bytes`
    session: int = 0
    tenant: Tenant | None = None  # verified against the caller's identity
    owner: str = ""  # likewise
    cluster_has_had_keys: bool = False  # set by the worker
    requested_priority: int = 0  # `asked_priority` in worker.proto
    caller: str = ""  # scoped to the identity of the RPC's caller
    reports_start: bool = False
    reports_acceptance: bool = False
    is_background: bool = False
    must_finish: bool = False  # set by the worker for background work that it has stopped too often

    def __post_init__(self) -> None:
        check_request_id(self.request_id)
        check_model_name(self.model)
        check_priority(self.priority)
        if len(self.http.body) > MAX_BODY_BYTES:
            raise InvalidField("body", f"has {len(self.http.body)} bytes; at most {MAX_BODY_BYTES} are allowed")
        if self.max_tokens < 0:
            raise InvalidField("max_tokens", f"must be 0 (the model's default) or more (got {self.max_tokens})")
        if len(self.decision_id) > MAX_DECISION_ID:
            raise InvalidField("decision_id", f"has {len(self.decision_id)} characters; at most {MAX_DECISION_ID} are allowed")
        if not 0 <= self.waited_s <= MAX_WAITED_S:
            raise InvalidField("waited_s", f"must be 0-{MAX_WAITED_S:g} (got {self.waited_s})")
        if not 0 <= self.time_left_s <= MAX_WAITED_S:
            raise InvalidField("time_left_s", f"must be 0 (no deadline) to {MAX_WAITED_S:g} (got {self.time_left_s})")
        _check_attempt(self)
        _check_replica(self.replica)
        if self.cache_peer:
            check_worker_name(self.cache_peer, "cache_peer")
        check_hashes(*self.hashes)

    def origin_for(self, spec: ModelSpec) -> RequestOrigin:
        """Return whose KV caches the request may use, where its conversation may be, and how schedulers know that conversation."""
        turn = describe(spec.name, self.owner, self.hashes, self.session)
        return RequestOrigin(self.owner, self.cache_peer, turn, cluster_has_had_keys=self.cluster_has_had_keys)

    @property
    def is_resumable(self) -> bool:
        """Whether the caller allows another worker to resume this generation."""
        return bool(self.generation_id) and self.resume_policy is not ResumePolicy.NEVER

    @property
    def can_reroute(self) -> bool:
        """Whether the request may be sent to another worker while queued here. Only its first attempts may, to prevent routing loops."""
        return self.attempt in REROUTE_ATTEMPTS and self.is_resumable

    @property
    def can_reroute_urgently(self) -> bool:
        """Whether the request may be sent to another worker if its replica here is displaced, or its load is overdue."""
        return self.attempt in URGENT_REROUTE_ATTEMPTS and self.is_resumable

    @property
    def can_fail_over_on_stall(self) -> bool:
        """Whether the request may fail over to another worker when its engine stalls, which is allowed up to an attempt limit."""
        return self.attempt <= MAX_STALL_FAILOVERS and self.is_resumable

    @property
    def resume(self) -> Resume | None:
        """The earlier output to continue from after a failover or migration, or None for a new generation."""
        return self.generated.resume(self.resume_policy)


def _check_replica(replica: int) -> None:
    if not 0 <= replica <= MAX_REPLICAS_PER_WORKER:
        raise InvalidField("replica", f"must be 0 (any) to {MAX_REPLICAS_PER_WORKER} (got {replica})")


def _check_attempt(request: GenerationRequest) -> None:
    if len(request.generation_id) not in (0, GENERATION_ID_BYTES):
        raise InvalidField("generation_id", f"must be {GENERATION_ID_BYTES} random bytes, or empty (has {len(request.generation_id)})")
    if not 0 <= request.attempt <= MAX_ATTEMPT:
        raise InvalidField("attempt", f"must be 0-{MAX_ATTEMPT} (got {request.attempt})")
    if request.attempt and not request.generation_id:
        raise InvalidField("attempt", "requires generation_id")
    if request.resume_policy is ResumePolicy.NEVER and request.generated.tokens:
        raise InvalidField("resume_policy", "is NEVER but generated is set; omit generated, or use EXACT or FAST")


@value
class AcceptedEvent:
    """Event: the worker has accepted the request and queued it behind `queue_position` others.

    `fingerprint` identifies the engine and weights; it is empty until the model is loaded.
    """

    request_id: str
    worker_id: str
    cache_result: CacheResult
    queue_position: int
    fingerprint: str = ""
    model: str = field(default="", compare=False)
    is_waiting: bool = False


@dataclass(frozen=True, slots=True)
class StartedEvent:
    """Event: tells the client which engine and weights (`fingerprint`) generate its output. Sent at a stream's start.

    `approximate_because` says why the output may differ from an uninterrupted run, and is empty if the output is exact.
    """

    fingerprint: str
    approximate_because: str


@value
class PhaseTimes:
    """The seconds (0.0 or more) that a request spent in each phase."""

    queued_s: float
    load_s: float
    prefill_s: float
    decode_s: float
    restart_s: float = 0.0  # the part of `load_s` that came after the queue


@value
class CompletedEvent:
    """The final event of a generation, with token counts over all attempts.

    `approximate_because` says why a failover may have changed the text.
    """

    reason: FinishReason
    prompt_tokens: int
    completion_tokens: int
    times: PhaseTimes
    cache_result: CacheResult
    resumes: int = 0
    approximate_because: str = ""
    cached_tokens: int = field(default=0, compare=False)
    is_estimate: bool = field(default=False, compare=False)


GenerationEvent = AcceptedEvent | Progress | StartedEvent | HttpChunk | CompletedEvent
