"""The mutable state of one simulated request."""

from dataclasses import dataclass
from typing import Protocol

from roost.cluster.conversations import HeldConversation, describe
from roost.cluster.decision import Decision, Tenant
from roost.cluster.errors import RoostError
from roost.cluster.limits import REROUTE_ATTEMPTS, URGENT_REROUTE_ATTEMPTS
from roost.cluster.prefix import NO_HASHES, TOKEN_BYTES, PromptHashes, TextBytes
from roost.cluster.replica import Replica
from roost.flow.flow import Flow
from roost.sim.prefixes import BlockIds
from roost.worker.core.agent_tasks import PLAIN_STEP, TaskStep
from roost.worker.core.jobs import Job


class RequestHost(Protocol):
    """The interface of the simulated worker on which a request is queued or running."""

    @property
    def number(self) -> int:
        """The worker's index among the simulated cluster's workers, from 0."""

    @property
    def node_id(self) -> str:
        """The worker's name."""

    def record_prefill(self, model: str, token_s: float, kv_token_bytes: int) -> None:
        """Record the model's prefill time and KV cache size per token, for the worker's reports."""

    def record_cache_capacity(self, replica: Replica, tokens: int) -> None:
        """Record the size that a loaded model's server states for its KV cache."""

    def first_token(self, req: SimRequest) -> None:
        """Record that a running request's prefill is over."""

    def fail(self, req: SimRequest, error: RoostError) -> None:
        """End a running request with its server's error."""

    def leave(self, req: SimRequest, *, is_ok: bool) -> None:
        """Remove a request from this worker, freeing its concurrency slot and its reference to the model."""

    def finish(self, req: SimRequest) -> None:
        """Complete the request if the simulated clock has reached the time of its last token."""


@dataclass(eq=False, slots=True)
class SimRequest:
    """The state of one simulated request, from arrival to completion."""

    number: int
    model: str
    arrival_s: float
    service_s: float = 0.0  # unused if the duration is computed from the token counts
    prompt_tokens: int = 0
    output_tokens: int = 0
    client: int = -1  # index of its closed-loop client; -1 in an open loop
    first_sidecar: int = 0  # index of the sidecar that its client calls first
    priority: int = 0
    is_background: bool = False
    tenant: Tenant | None = None
    requested_priority: int = 0  # always 0: the simulator caps no priorities
    caller: str = ""  # always empty: the simulator has no API keys
    conversation: int = 0  # see `Ask`
    blocks: BlockIds | None = None  # of its prompt, if its trace has them
    hashes: PromptHashes = NO_HASHES  # of its prompt, as its client has sent them
    token_bytes: float = 0.0  # of its text; 0.0 for the usual
    is_embedding: bool = False  # it has no hashes, and its response comes in one piece
    cached_tokens: int = -1  # of its prompt; -1 if its server has no prefix cache
    is_cache_hidden: bool = False  # its server does not report `cached_tokens`
    step: TaskStep = PLAIN_STEP
    calls_tool: bool = False  # its response is a tool call
    group: str = ""  # the group that it asked for, once `model` is the one that was chosen
    excluded: frozenset[str] = frozenset()
    decision: Decision | None = None  # the latest decision
    waited_for_load: bool = False  # it waited in the scheduler for a model load, so it counts as a join, not a hit
    time_left_s: float = 0.0  # until its deadline, as sent to the latest worker; 0.0 if none
    flow: Flow[str, Decision] | None = None
    worker: RequestHost | None = None
    job: Job | None = None
    due_at: float = -1.0  # when it will finish on its current worker; completion events for other times are ignored
    first_token_at: float = -1.0
    # For token-based timing: the tokens left at time `as_of`, and the current seconds per token.
    tokens_left: float = 0.0
    as_of: float = 0.0
    token_s: float = 0.0
    delivered_share: float = 0.0  # fraction of the response already delivered before a failover or migration
    has_kv_cache: bool = False  # migrated with its KV cache, so the next worker copies it instead of running prefill

    def description(self, model: str) -> HeldConversation | None:
        """Describe its conversation, or return None if its prompt is short or has no hashes."""
        return describe(model, "" if self.tenant is None else self.tenant.name, self.hashes, self.conversation)

    @property
    def input_bytes(self) -> TextBytes:
        """The size of an input that has no hashes, or 0."""
        return TextBytes(round(self.prompt_tokens * (self.token_bytes or TOKEN_BYTES)) if self.is_embedding else 0)

    @property
    def decision_id(self) -> str:
        """The id of the scheduler's latest routing decision for this request, or "" if there is none."""
        return "" if self.decision is None else self.decision.decision_id

    @property
    def spare_copies(self) -> tuple[Replica, ...]:
        """The models that the scheduler told this request's worker to evict first, because they have enough replicas elsewhere."""
        return () if self.decision is None else self.decision.spare_copies

    @property
    def can_reroute(self) -> bool:
        """Whether a worker may send this queued request back to be routed again. Only a request's first few attempts allow that."""
        return self.flow is not None and self.flow.attempt in REROUTE_ATTEMPTS

    @property
    def can_reroute_urgently(self) -> bool:
        """Whether a worker may send this request back if its replica is displaced, or its load is overdue."""
        return self.flow is not None and self.flow.attempt in URGENT_REROUTE_ATTEMPTS and not self.is_background
