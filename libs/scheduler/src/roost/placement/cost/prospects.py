"""Gather what is known of a request and a worker's server into the `Prospect` that `work.py` prices."""

from typing import Final

from roost.cluster.prefix import BLOCK_BYTES, TextBytes
from roost.cluster.request import PlacementRequest
from roost.cluster.work import NO_WORK, ModelWork, ServerSpeeds, TypicalRequest
from roost.cluster.worker_state import ModelStatus
from roost.placement.cost.caches import CacheLocations
from roost.placement.cost.eviction import EvictionCosts
from roost.placement.cost.neighbours import requests_if_alone, running_beside
from roost.placement.cost.work import Prospect, queued_share
from roost.placement.cost.workloads import UNMEASURED_TURN_TOKENS, scaled
from roost.placement.state.candidate import Candidate
from roost.placement.state.fleet import Fleet

SHORT_PROMPT: Final = TextBytes(BLOCK_BYTES // 2)  # a prompt without hashes is shorter than a block


class Prospects:
    """Builds prospects."""

    def __init__(self, fleet: Fleet, eviction: EvictionCosts) -> None:
        estimates = eviction.estimates
        self._eviction = eviction
        self._fleet = fleet
        self._tuning = fleet.tuning
        self._estimates = estimates
        self._workloads = estimates.workloads
        self._last_lengths: tuple[PlacementRequest, TypicalRequest, float, float] | None = None  # a decision prices several replicas

    def has_work(self, request: PlacementRequest) -> bool:
        """Return whether the request's time can be told from its tokens. If not, only the workers' slots are priced."""
        if request.prefix or request.session or request.model in self._workloads.typical:
            return True
        return self._fleet.has_gpus_and_cpus and self._estimates.runs_locally(request.model)

    def speeds_on(self, candidate: Candidate, model: str) -> ServerSpeeds:
        """Return the speeds to expect of a worker. Until any has been measured, a CPU is taken to be slower than a GPU beside it."""
        speeds = self._measured_speeds(candidate, model)
        if model in self._workloads.typical or candidate.state.pools:
            return speeds
        if not (self._fleet.has_gpus_and_cpus and self._estimates.runs_locally(model)):
            return speeds
        return scaled(speeds, self._tuning.cpu_slowdown_factor, self._tuning.cpu_slowdown_factor)

    def _measured_speeds(self, candidate: Candidate, model: str) -> ServerSpeeds:
        """Return `Workloads.speeds_on`, which stays the same until some worker reports new speeds for the model."""
        pooled = self._workloads.pooled_speeds(model, is_gpu=bool(candidate.state.pools))
        timing = candidate.state.timings.get(model)
        known = candidate.speeds.get(model)
        if known is None or known[0] is not pooled or known[1] is not timing:
            if timing is None:
                return pooled
            known = candidate.speeds[model] = pooled, timing, self._workloads.speeds_on(candidate.state, model)
        return known[2]

    def typical_of(self, candidate: Candidate, model: str) -> TypicalRequest:
        """Return the model's typical request. Until a worker has reported it, its response fills the service time."""
        typical = self._workloads.typical.get(model)
        if typical is not None:
            return typical
        answer_tokens = self._estimates.model_service_s(candidate, model) / self._tuning.default_step_s
        tokens = UNMEASURED_TURN_TOKENS
        return TypicalRequest(0, tokens, tokens, answer_tokens, self._tuning.default_return_share, tokens)

    def of(self, candidate: Candidate, request: PlacementRequest, caches: CacheLocations | None, now: float) -> Prospect:
        """Return the request's prospect on a worker. `caches` says where its prompt is cached, if that is known."""
        model = request.model
        speeds = self.speeds_on(candidate, model)
        typical = self.typical_of(candidate, model)
        last = self._last_lengths
        if last is None or last[0] is not request or last[1] is not typical:
            last = self._last_lengths = self._lengths(request, typical)
        _, _, prompt_tokens, answer_tokens = last
        work = _work_on(candidate, model, speeds, prompt_tokens, now)
        cached = None if caches is None else caches.on(candidate, speeds)
        cached_tokens = 0 if cached is None else min(cached.tokens, prompt_tokens)
        sharers = 0 if caches is None else caches.match.branches
        is_resident = caches is not None and caches.has_last_turn(candidate.place)
        running = queued_share(work) * self._running_beside(candidate, model)
        if is_resident and candidate.outstanding == 1 and work.conversations <= 1 and len(candidate.statuses) == 1:
            running = max(0.0, running - 1.0)  # that is its own last turn, whose end has yet to be reported
            work = work._replace(prefill_s=0.0, batch_tokens=0)
        return Prospect(
            speeds,
            typical,
            work,
            running,
            prompt_tokens,
            answer_tokens,
            typical.return_share if request.prefix else 0.0,
            cached_tokens,
            0.0 if cached is None else cached.saved_s,
            is_resident,
            caches.size.tokens(caches.match.length) if caches is not None and caches.is_cacheable else 0,
            sharers,
            caches is not None and caches.sessions_replica == candidate.place,
        )

    def _lengths(self, request: PlacementRequest, typical: TypicalRequest) -> tuple[PlacementRequest, TypicalRequest, float, float]:
        """Return the arguments, followed by the expected tokens of the prompt and of the response."""
        prompt_tokens = self.prompt_tokens(request) or typical.prompt_tokens
        if typical.answer_tokens >= 1.0 and not (request.prefix or request.input_bytes or request.prompt_tokens):
            prompt_tokens = min(prompt_tokens, self._workloads.token_size(request.model).tokens(SHORT_PROMPT))
        return request, typical, prompt_tokens, max(1.0, min(request.max_tokens or typical.answer_tokens, typical.answer_tokens))

    def prompt_tokens(self, request: PlacementRequest) -> int:
        """Return the length of the request's prompt or input, or 0 if it is short or unknown."""
        length = request.prefix_bytes or len(request.prefix) * BLOCK_BYTES
        typical = self._workloads.typical.get(request.model)
        if not length and typical is not None and typical.token_bytes:  # until then, the bytes may be those of a recording
            length = request.input_bytes
        return self._workloads.token_size(request.model).tokens(TextBytes(length)) or request.prompt_tokens

    def context_tokens(self, request: PlacementRequest) -> float:
        """Return the context that the request is expected to need. The texts of an embedding each have their own."""
        if not request.prefix:
            return request.prompt_tokens
        typical = self._workloads.typical.get(request.model)
        answer_tokens = 0.0 if typical is None else min(request.max_tokens or typical.answer_tokens, typical.answer_tokens)
        return max(request.prompt_tokens, self.prompt_tokens(request) + answer_tokens)

    def _running_beside(self, candidate: Candidate, model: str) -> float:
        host = candidate.host
        if not (host.outstanding or host.state.shared_ram_id):
            return 0.0
        replica = candidate.replica_of(model)
        if (alone := requests_if_alone(host, replica)) >= 0:
            return alone
        status = candidate.state.models.get(model)
        is_placed = status is not None and status.footprint is not None
        wanted = self._eviction.likely_footprint(candidate, model) if host.state.pools and not is_placed else None
        return running_beside(self._fleet, host, replica, wanted)


def _work_on(candidate: Candidate, model: str, speeds: ServerSpeeds, prompt_tokens: float, now: float) -> ModelWork:
    """Return a server's work now: its last report, less the time since, and with the requests that are on their way."""
    status = candidate.state.models.get(model)
    work = None if status is None else status.work
    if work is None:
        sent = candidate.sent.get(model)
        work = NO_WORK if sent is None else sent.as_work(now)
    if not candidate.outstanding:
        return work if not work.prefill_s else work._replace(prefill_s=0.0)
    prefill_s = max(0.0, work.prefill_s - candidate.entry.age_s(now)) if work.prefill_s else 0.0
    batch_tokens = float(work.batch_tokens)
    if status is not None and not batch_tokens:  # gossip gives only the number of requests
        mean_tokens = work.conversation_tokens / work.conversations if work.conversations else prompt_tokens
        batch_tokens = _running(candidate, status, work) * mean_tokens
    if status is not None and status.queued and model not in candidate.ready:  # they are taken to be like this one
        prefill_s += status.queued * speeds.prefill_s(0.0, prompt_tokens)
        batch_tokens += status.queued * prompt_tokens
    reserved = candidate.reserved.work.get(model)
    if reserved is not None:
        prefill_s += queued_share(work) * reserved.prefill_s
        batch_tokens += reserved.prompt_tokens
    return ModelWork(
        prefill_s,
        round(batch_tokens),
        work.cache_tokens,
        work.conversations,
        work.conversation_tokens,
        work.parallel_share,
        work.confirmed_wait_s,
    )


def _running(candidate: Candidate, status: ModelStatus, work: ModelWork) -> float:
    """Estimate how many of a worker's running requests are one model's. Gossip says only whether it has any."""
    state = candidate.state
    if len(candidate.statuses) == 1:
        return state.busy_slots
    return min(state.busy_slots, max(status.in_flight, work.conversations)) if status.in_flight else 0.0
