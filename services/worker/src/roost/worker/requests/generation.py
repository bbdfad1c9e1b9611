"""The generation request and its response events. Validation errors use the field names of worker.proto."""

import math
from dataclasses import KW_ONLY, dataclass, field, fields

from roost.cluster.catalogue import ModelSpec
from roost.cluster.chat import Chat
from roost.cluster.conversations import describe
from roost.cluster.embedding import Embedding, Input
from roost.cluster.errors import InvalidField
from roost.cluster.limits import GENERATION_ID_BYTES, MAX_PROMPT_BYTES, MAX_WAITED_S, OVERDUE_REROUTE_ATTEMPTS, REROUTE_ATTEMPTS
from roost.cluster.models.replica_names import MAX_REPLICAS_PER_WORKER
from roost.cluster.names import check_model_name, check_priority, check_request_id, check_victims, check_worker_name
from roost.cluster.prefix import NO_HASHES, PromptHashes, check_hashes
from roost.cluster.values import value
from roost.cluster.worker_state import CacheResult
from roost.placement.queueing.fairness import Tenant
from roost.relay.messages import MAX_BODY_BYTES, HttpChunk, HttpRequest
from roost.relay.stream_rules import prefers_rerun
from roost.worker.core.reporting.outcomes import MAX_DECISION_ID
from roost.worker.engines.interface import FinishReason, Resume, ResumePolicy, Sampling, SamplingParams
from roost.worker.engines.upstream.slots import RequestOrigin
from roost.worker.requests.resume_point import NOTHING_GENERATED, Generated

MAX_TEMPERATURE = 2.0
MAX_TOP_K = 1_000
MAX_STOPS = 8
MAX_STOP_CHARACTERS = 64
MAX_SEED = 2**32 - 1
MAX_PENALTY = 2.0
MAX_LOGPROBS = 20
MAX_INHERITED = 16
MAX_ATTEMPT = 1_000_000
MAX_STALL_FAILOVERS = 8  # attempts after which a stalled generation no longer fails over

_SAMPLING_FIELDS = tuple(each.name for each in fields(SamplingParams))


@value
class GenerationRequest:
    """A validated request. Fields are as in GenerateRequest in worker.proto. Raises InvalidField if one is out of range."""

    model: str
    prompt: str = ""
    request_id: str = ""
    priority: int = 0
    max_tokens: int = 0
    _: KW_ONLY
    # Those of SamplingParams. Inheriting them would make this class frozen, and several times slower to construct.
    temperature: float = 0.0
    top_p: float = 0.0  # as on the wire, 0 means unset
    repeat_penalty: float = 0.0  # likewise
    top_k: int = 0
    seed: int | None = None
    stop: tuple[str, ...] = ()
    presence_penalty: float = 0.0
    frequency_penalty: float = 0.0
    logprobs: int | None = None
    inherited_sampling: tuple[str, ...] = ()
    decision_id: str = ""
    waited_s: float = 0.0
    time_left_s: float = 0.0
    waited_for_load: bool = False
    generated: Generated = NOTHING_GENERATED
    generation_id: bytes = b""
    attempt: int = 0
    resume_policy: ResumePolicy = ResumePolicy.FAST
    chat: Chat | None = None
    embedding: Embedding | None = None
    spare_copies: tuple[str, ...] = ()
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
    is_background: bool = False
    must_finish: bool = False  # set by the worker for background work that it has stopped too often
    http: HttpRequest | None = None  # set by Forward, in place of a prompt

    def __post_init__(self) -> None:
        check_request_id(self.request_id)
        check_model_name(self.model)
        check_priority(self.priority)
        if self.http is not None:
            if len(self.http.body) > MAX_BODY_BYTES:
                raise InvalidField("body", f"has {len(self.http.body)} bytes; at most {MAX_BODY_BYTES} are allowed")
        elif self.chat is None and self.embedding is None:
            _check_prompt(self.prompt)
        elif self.prompt or (self.chat and self.embedding):
            raise InvalidField("embed" if self.chat is None else "messages", "set only one of prompt, messages and embed")
        if self.max_tokens < 0:
            raise InvalidField("max_tokens", f"must be 0 (the model's default) or more (got {self.max_tokens})")
        _check_sampling(self)
        _check_stops(self.stop)
        if len(self.decision_id) > MAX_DECISION_ID:
            raise InvalidField("decision_id", f"has {len(self.decision_id)} characters; at most {MAX_DECISION_ID} are allowed")
        if not 0 <= self.waited_s <= MAX_WAITED_S:
            raise InvalidField("waited_s", f"must be 0-{MAX_WAITED_S:g} (got {self.waited_s})")
        if not 0 <= self.time_left_s <= MAX_WAITED_S:
            raise InvalidField("time_left_s", f"must be 0 (no deadline) to {MAX_WAITED_S:g} (got {self.time_left_s})")
        _check_attempt(self)
        _check_replica(self.replica)
        check_victims(self.spare_copies, "spare_copies")
        if self.cache_peer:
            check_worker_name(self.cache_peer, "cache_peer")
        check_hashes(*self.hashes)

    def origin_for(self, spec: ModelSpec) -> RequestOrigin:
        """Return whose KV caches the request may use, where its conversation may be, and how schedulers know that conversation."""
        turn = describe(spec.name, self.owner, self.hashes, self.session)
        return RequestOrigin(self.owner, self.cache_peer, turn, cluster_has_had_keys=self.cluster_has_had_keys)

    @property
    def engine_input(self) -> Input:
        """The input for the engine: a chat, an embedding request or a plain prompt."""
        return self.chat or self.embedding or self.prompt

    @property
    def is_resumable(self) -> bool:
        """Whether the caller allows another worker to resume this generation."""
        return bool(self.generation_id) and self.resume_policy is not ResumePolicy.NEVER

    @property
    def can_reroute(self) -> bool:
        """Whether the request may be sent to another worker while queued here. Only its first attempts may, to prevent routing loops."""
        return self.attempt in REROUTE_ATTEMPTS and self.is_resumable

    @property
    def can_leave_overdue_load(self) -> bool:
        """Whether the request may be sent to another worker if its model's load here is overdue."""
        return self.attempt in OVERDUE_REROUTE_ATTEMPTS and self.is_resumable

    @property
    def can_fail_over_on_stall(self) -> bool:
        """Whether the request may fail over to another worker when its engine stalls, which is allowed up to an attempt limit."""
        return self.attempt <= MAX_STALL_FAILOVERS and self.is_resumable

    @property
    def resume(self) -> Resume | None:
        """The earlier output to continue from after a failover or migration, or None for a new generation."""
        return self.generated.resume(self.resume_policy)

    def sampling_for(self, spec: ModelSpec) -> Sampling:
        """Resolve the sampling defaults for a model, and lower `max_tokens` to its limit. Raises InvalidField for longer resumed output."""
        max_tokens = min(self.max_tokens, spec.max_tokens) or spec.tokens_unless_told(is_chat=self.chat is not None)
        if self.generated.first_index > max_tokens:
            resumed_tokens = self.generated.first_index
            raise InvalidField(
                "generated.tokens", f"must be at most max_tokens, {max_tokens} (got {resumed_tokens}); send the first attempt's max_tokens"
            )
        params = {name: getattr(self, name) for name in _SAMPLING_FIELDS}
        params.update(top_p=self.top_p or 1.0, repeat_penalty=self.repeat_penalty or 1.0)
        is_explicit = self.max_tokens > 0 or self.chat is None
        stated = dict(params)
        if self.generated.seed_was_chosen and "seed" not in spec.request_for(self.model).fields:
            stated["seed"] = None
        return Sampling(max_tokens, self.request_id, is_explicit, self.origin_for(spec), prefers_rerun(stated.get, spec), **params)


def _check_prompt(prompt: str) -> None:
    if not prompt:
        raise InvalidField("prompt", "is empty; give the text to continue, or messages")
    size_bytes = len(prompt) if prompt.isascii() or len(prompt) > MAX_PROMPT_BYTES else len(prompt.encode())
    if size_bytes > MAX_PROMPT_BYTES:
        raise InvalidField("prompt", f"takes {size_bytes} bytes or more; at most {MAX_PROMPT_BYTES} (8 MiB) are allowed")


def _check_sampling(request: GenerationRequest) -> None:
    if not (math.isfinite(request.temperature) and 0.0 <= request.temperature <= MAX_TEMPERATURE):
        raise InvalidField("temperature", f"must be 0.0 (greedy) to {MAX_TEMPERATURE} (got {request.temperature})")
    if not (math.isfinite(request.top_p) and 0.0 <= request.top_p <= 1.0):
        raise InvalidField("top_p", f"must be above 0.0 and up to 1.0, or 0 to disable (got {request.top_p})")
    if len(request.inherited_sampling) > MAX_INHERITED:
        raise InvalidField("inherited_sampling", f"has {len(request.inherited_sampling)} names; at most {MAX_INHERITED} are allowed")
    if not 0 <= request.top_k <= MAX_TOP_K:
        raise InvalidField("top_k", f"must be 0 (disabled) to {MAX_TOP_K} (got {request.top_k})")
    if request.seed is not None and not 0 <= request.seed <= MAX_SEED:
        raise InvalidField("seed", f"must be 0 to {MAX_SEED} (got {request.seed})")
    if request.logprobs is not None and not 0 <= request.logprobs <= MAX_LOGPROBS:
        raise InvalidField("logprobs", f"must be 0-{MAX_LOGPROBS} or unset (got {request.logprobs})")
    if request.presence_penalty or request.frequency_penalty or request.repeat_penalty:
        _check_penalties(request)


def _check_penalties(request: GenerationRequest) -> None:
    for name, penalty in (("presence_penalty", request.presence_penalty), ("frequency_penalty", request.frequency_penalty)):
        if not (math.isfinite(penalty) and -MAX_PENALTY <= penalty <= MAX_PENALTY):
            raise InvalidField(name, f"must be {-MAX_PENALTY} to {MAX_PENALTY} (got {penalty})")
    if not (math.isfinite(request.repeat_penalty) and 0.0 <= request.repeat_penalty <= MAX_PENALTY):
        raise InvalidField("repeat_penalty", f"must be above 0.0 and up to {MAX_PENALTY}, or 0 for none (got {request.repeat_penalty})")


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
    if request.resume_policy is ResumePolicy.NEVER and request.generated.first_index:
        raise InvalidField("resume_policy", "is NEVER but generated is set; omit generated, or use EXACT or FAST")


def _check_stops(stops: tuple[str, ...]) -> None:
    if len(stops) > MAX_STOPS:
        raise InvalidField("stop", f"has {len(stops)} entries; at most {MAX_STOPS} are allowed")
    for index, stop in enumerate(stops):
        if not 1 <= len(stop) <= MAX_STOP_CHARACTERS:
            raise InvalidField(f"stop[{index}]", f"must have 1-{MAX_STOP_CHARACTERS} characters (has {len(stop)})")


@value
class AcceptedEvent:
    """Event: the worker has accepted the request and queued it behind `queue_position` others.

    `seed` is None if sampling is not random. `fingerprint` identifies the engine and weights; it is empty until the model is loaded.
    """

    request_id: str
    worker_id: str
    cache_result: CacheResult
    queue_position: int
    seed: int | None = None
    fingerprint: str = ""
    resumed_from: int = 0
    model: str = field(default="", compare=False)
    is_waiting: bool = False


@dataclass(frozen=True, slots=True)
class StartedEvent:
    """Event: tells the client which engine and weights (`fingerprint`) generate its output. Sent after a model load or a failover.

    `approximate_because` says why the output may differ from an uninterrupted run, and is empty if the output is exact.
    """

    fingerprint: str
    approximate_because: str


@dataclass(frozen=True, slots=True)
class NumberedToken:
    """One output token. `index` counts without gaps from 0, or from the resume point."""

    index: int
    id: int
    text: str
    delta: str = ""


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


@dataclass(frozen=True, slots=True)
class DequeuedEvent:
    """Event: a request with `reports_start` has left the queue."""


GenerationEvent = AcceptedEvent | DequeuedEvent | StartedEvent | NumberedToken | HttpChunk | CompletedEvent
