"""Give a larger KV cache to a server that manages its own, as vLLM does. Times are monotonic seconds.

Such a server cannot pause a response, and takes a minute to start. So it grows rarely, and in large steps:

- for a request that does not fit, or after it has cut a response short;
- once its requests have lost as much time as several restarts take, by waiting for the cache or by prefills that it has forgotten.

If another GPU has space, the larger replica starts there while the old one serves. Otherwise the server restarts.
"""

from collections.abc import Callable
from itertools import count
from typing import Final, NamedTuple

from roost.cluster.catalogue import Catalogue
from roost.cluster.errors import RoostError
from roost.cluster.model_spec import MAX_CONTEXT_TOKENS
from roost.cluster.models.auto_size import AutoSize
from roost.cluster.replica import Replica
from roost.worker.core.cache.residency import Cause, Residency, Stage
from roost.worker.core.dispatcher import JobDispatcher
from roost.worker.core.jobs import Job
from roost.worker.core.memory.options import DENSE_FACTOR, STEP_TOKENS, CacheNeed
from roost.worker.core.memory.resizer import ModelResizer
from roost.worker.core.memory.sizer import ModelSizer

GROWTH_FACTOR: Final = 4
LOST_RESTARTS: Final = 3.0
LONG_PROMPT_TOKENS: Final = 12_000  # as an agent's, whose conversations are worth all the free memory
FULL_SHARE: Final = 0.5  # of a cache; beside less, a server's queue waits for compute


def paged_need(size: AutoSize, prompt_tokens: int, max_tokens: int) -> CacheNeed:
    """Return the cache that holds a whole request, given its estimated prompt and its limit (0: none). One that is too long needs none."""
    if prompt_tokens > DENSE_FACTOR * size.context_limit:
        return CacheNeed(required=1)
    tokens = min(size.context_limit, round(DENSE_FACTOR * prompt_tokens) + (max_tokens or size.response_tokens))
    return CacheNeed(tokens, tokens, MAX_CONTEXT_TOKENS if prompt_tokens > LONG_PROMPT_TOKENS else 0)


class _Replacement(NamedTuple):
    old: Residency
    new_replica: Replica


class CacheGrowth:
    """Decides when such a server grows. The sizer chooses its memory."""

    def __init__(
        self, catalogue: Catalogue, sizer: ModelSizer, resizer: ModelResizer, dispatcher: JobDispatcher, restart_s: Callable[[str], float]
    ) -> None:
        self._catalogue = catalogue
        self._cache = dispatcher.cache
        self._sizer = sizer
        self._resizer = resizer
        self._dispatcher = dispatcher
        self._restart_s = restart_s
        self._replacements: dict[str, _Replacement] = {}  # by model

    # --- for a request ---

    def replica_for(self, replica: Replica, need: CacheNeed, now: float, *, may_start: bool) -> Replica:
        """Return the replica for an arriving request that was meant for `replica`: one that holds it, if need be a new one."""
        residency = self._cache.get(replica)
        if residency is None or (residency.can_hold(need.required) and not residency.is_replaced):
            return replica
        for other in self._cache.replicas(residency.model):
            is_usable = other.is_serving or other.stage is Stage.LOADING
            if is_usable and other.can_hold(need.required):
                return other.replica
        if not may_start or residency.can_hold(need.required):
            return replica
        return self._start_beside(residency, _needs(residency, need.required), now) or replica

    def prepare(self, job: Job, now: float) -> bool:
        """Restart the server of a job that is about to run, if it is too small. Return whether the job is back in the queue."""
        residency = job.lease.residency
        # The need is a generous estimate. Background work could wait long for a restart, so it first tries a cache that is likely to do.
        if not residency.can_hold(job.lease.need.required // (2 if job.is_background else 1)):
            return self.grow(job, job.lease.need.required, now)
        if job.is_background or not self._has_lost_much(residency):
            return False
        self._sizer.demand[job.replica].forget_waits()
        self._sizer.demand[job.replica].outgrown_tokens = 0
        step = _needs(residency, 0)[0]
        return not self._start_beside(residency, [step], now) and self._resizer.grow(job, step, now)

    def grow(self, job: Job, tokens: int, now: float) -> bool:
        """Restart a job's server so that it holds `tokens`. Return whether that is possible; the job is then back in the queue."""
        return any(self._resizer.grow(job, need, now) for need in _needs(job.lease.residency, tokens))

    def _has_lost_much(self, residency: Residency) -> bool:
        demand = self._sizer.demand.get(residency.replica)
        if demand is None or residency.model in self._replacements:
            return False
        return demand.outgrown_tokens > 0 or demand.waited_s >= LOST_RESTARTS * self._restart_s(residency.model)

    # --- what shows the demand ---

    def record_load(self, replica: Replica, cache_fill: float, waiting: int, seconds: float, now: float) -> None:
        """Record how full a server's cache is, and that this many requests have been in its own queue for `seconds`."""
        residency = self._cache.get(replica)
        if residency is None or residency.option is None or not residency.has_paged_cache:
            return
        demand = self._sizer.demand[replica]
        tokens = round(cache_fill * residency.option.tokens * residency.running / max(1, residency.running - waiting))
        demand.record(tokens, now)
        if waiting and cache_fill >= FULL_SHARE:
            demand.record_wait(tokens, waiting * seconds)

    def record_peers(self, model: str, cache_tokens: int) -> None:
        """Record the largest cache that a model has on other workers, before it loads here."""
        self._sizer.demand[Replica(model)].peer_tokens = cache_tokens

    def record_turn(self, job: Job, depth_tokens: int, now: float) -> None:
        """Record that a conversation has returned, which takes a cache of `depth_tokens` to keep."""
        if job.lease.residency.has_paged_cache and not job.is_background:
            self._sizer.demand[job.replica].record(depth_tokens, now)

    def record_lost_prefill(self, job: Job, seconds: float) -> None:
        """Record the time that a request has spent on tokens which its server had evicted."""
        if job.lease.residency.has_paged_cache and not job.is_background:
            self._sizer.demand[job.replica].record_wait(0, seconds)

    # --- the larger replica first ---

    def _start_beside(self, old: Residency, needs: list[CacheNeed], now: float) -> Replica | None:
        """Start a replica for the first of `needs` that free memory holds. Return it, or None."""
        spec, options = self._catalogue.get(old.model), self._sizer.options_of(old.replica)
        is_single = old.is_fixed or spec.copies.at_most > 0 or not spec.can_replicate
        is_changing = old.stage is not Stage.READY or self._cache.has_waiting or old.model in self._replacements
        if options is None or is_single or is_changing or self._dispatcher.is_draining:
            return None
        taken = self._cache.replicas_of(old.model)
        replica = next(each for number in count(1) if (each := Replica(old.model, number)) not in taken)
        for need in needs:
            choice = self._sizer.for_start(replica, options, need, now)
            tokens = choice.option.tokens
            if choice.evicts or choice.shrunk or tokens < min(need.required, options.sizes.most) or tokens <= old.cache_tokens:
                continue
            try:
                self._dispatcher.load_unasked(replica, choice.option.holding, need, _cause(old), now)
            except RoostError:
                return None
            self._replacements[old.model] = _Replacement(old, replica)
            return replica
        return None

    def review(self, now: float) -> None:
        """Retire the replicas whose larger successors are ready."""
        for model, (old, new_replica) in list(self._replacements.items()):
            new = self._cache.get(new_replica)
            if new is not None and new.is_serving and old.stage is Stage.READY and not old.is_fixed:
                self._dispatcher.retire(old, _cause(old), now)
            if new_replica not in self._cache.replicas_of(model) or (new is not None and new.stage is not Stage.LOADING):
                del self._replacements[model]


def _needs(residency: Residency, tokens: int) -> list[CacheNeed]:
    """Return the needs to try in turn: a whole step, and else the least that helps."""
    present = residency.cache_tokens
    step = max(tokens, GROWTH_FACTOR * present)
    ample = GROWTH_FACTOR * step
    return [CacheNeed(step, step, ample), CacheNeed(max(tokens, present + STEP_TOKENS), ample=ample)]


def _cause(old: Residency) -> Cause:
    return Cause("restarted", f"its requests needed more than its KV cache of {old.cache_tokens} tokens")
