"""Give a larger KV cache to a server that manages its own, as vLLM does. Times are monotonic seconds.

Such a server cannot pause a response, and takes a minute to start. So it grows rarely, and in large steps:

- for a request that does not fit, or whose response has filled the cache;
- once its requests have lost as much time as several restarts take, by waiting for the cache or by prefills that it has forgotten.

Only what a request needs may evict a model in use. The rest of a step takes free memory, and after such waits that of idle models.
If another GPU has space, the larger replica starts there while the old one serves. Otherwise the server restarts, unless that would
evict a model in use and another worker has space for the request.
"""

import math
from collections.abc import Callable
from functools import reduce
from itertools import count
from typing import Final, NamedTuple

from roost.cluster.catalogue import Catalogue
from roost.cluster.errors import RoostError
from roost.cluster.memory.pools import Holding
from roost.cluster.model_spec import MAX_CONTEXT_TOKENS
from roost.cluster.models.auto_size import AutoSize
from roost.cluster.replica import Replica
from roost.worker.core.cache.residency import Cause, Residency, Stage
from roost.worker.core.dispatcher import JobDispatcher
from roost.worker.core.jobs import Job
from roost.worker.core.memory.choice import MIN_GROWTH
from roost.worker.core.memory.options import DENSE_FACTOR, NO_NEED, CacheNeed
from roost.worker.core.memory.resizer import ModelResizer
from roost.worker.core.memory.sizer import ModelSizer

GROWTH_FACTOR: Final = 4
LOST_RESTARTS: Final = 3.0
LONG_PROMPT_TOKENS: Final = 12_000  # as an agent's, whose conversations are worth all the free memory
AWAITS_COUNT: Final = 1  # the cache that a prompt requires while it may be too long for the model
FULL_SHARE: Final = 0.5  # of a cache; beside less, a server's queue waits for compute


def paged_need(size: AutoSize, prompt_tokens: int, max_tokens: int, *, is_counted: bool = False) -> CacheNeed:
    """Return the cache that holds a whole request, given its estimated or counted prompt and its limit (0: none).

    A limit above the response that any request is sure of is a wish.
    A prompt that looks too long requires none, until the server has counted or rejected it.
    """
    least_tokens, most_tokens = prompt_tokens, prompt_tokens
    if not is_counted:
        least_tokens, most_tokens = round(prompt_tokens / DENSE_FACTOR), round(prompt_tokens * DENSE_FACTOR)
    ample = MAX_CONTEXT_TOKENS if prompt_tokens > LONG_PROMPT_TOKENS and least_tokens < size.context_limit else 0
    if prompt_tokens >= size.context_limit:
        return CacheNeed(required=AWAITS_COUNT, ample=ample)
    # If the low estimate is wrong, the server rejects a request with a limit. It would cut the response to one without.
    required = least_tokens + min(max_tokens, size.response_tokens) if max_tokens else prompt_tokens + size.response_tokens
    likely = most_tokens + (max_tokens or size.response_tokens)
    return CacheNeed(min(required, size.context_limit), min(likely, size.context_limit), ample)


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
        dispatcher.would_grow = self._would_grow
        self._replacements: dict[str, _Replacement] = {}  # by model

    # --- for a request ---

    def replica_for(self, replica: Replica, need: CacheNeed, now: float, *, may_start: bool) -> Replica:
        """Return the replica for a request that was meant for `replica`: one that holds it, if need be a new one."""
        residency = self._cache.get(replica)
        tokens = max(need.required, need.likely)
        if residency is not None and (larger := self._instead_of_outgrown(residency)) is not None:
            return larger.replica
        if residency is None or (residency.can_hold(tokens) and not residency.is_replaced):
            return replica
        for other in self._cache.replicas(residency.model):
            is_usable = other.is_serving or other.stage is Stage.LOADING
            if is_usable and other.can_hold(tokens if not residency.is_replaced else need.required):
                return other.replica
        if not may_start or need.required == AWAITS_COUNT or residency.can_hold(tokens):
            return replica
        return self._start_beside(residency, self._step_for(residency, need), now) or replica

    def _instead_of_outgrown(self, residency: Residency) -> Residency | None:
        """Return a sibling with a much larger cache, if this replica has cut a response. That response's retry cannot be recognised."""
        if not (self._cache.has_replicas and (demand := self._sizer.demand.get(residency.replica)) and demand.outgrown_tokens):
            return None
        largest = max(self._cache.serving(residency.model), key=lambda each: each.request_tokens, default=residency)
        is_larger = largest.request_tokens >= GROWTH_FACTOR * residency.request_tokens
        return largest if largest is not residency and is_larger and largest.can_run else None

    def prepare(self, job: Job, now: float) -> bool:
        """Restart the server of a job that is about to run, if it is too small. Return whether the job is back in the queue."""
        residency, need = job.lease.residency, job.lease.need
        # Background work could wait long for a restart, so it first tries a cache that may do.
        if not residency.can_hold(need.required // (2 if job.is_background else 1)):
            return self._resizer.grow(job, self._step_for(residency, need), now)
        if job.is_background:
            return False
        if self.can_meet_wish(job, now):
            return self._resizer.grow(job, self._step_for(residency, need), now)
        return self._has_lost_much(residency) and self._grow_after_waits(job, now)

    def can_meet_wish(self, job: Job, now: float) -> bool:
        """Return whether a job's server lacks what is likely for the job, and free memory has that."""
        residency, need = job.lease.residency, job.lease.need
        return not residency.can_hold(need.likely) and self._resizer.can_grow_freely(job, self._step_for(residency, need), now)

    def can_grow_harmlessly(self, job: Job, need: CacheNeed, now: float) -> bool:
        """Return whether a job can have a cache that is worth a restart, without evicting a model in use."""
        residency, options = job.lease.residency, self._sizer.options_of(job.replica)
        if self.replica_for(job.replica, need, now, may_start=False) != job.replica:
            return True
        if options is None:
            return False
        step = self._step_for(residency, need)
        choice = self._sizer.for_restart(job.replica, options, step, now)
        worthwhile_tokens = min(MIN_GROWTH * self._present_tokens(residency), step.likely, options.sizes.most)
        is_harmless = not choice.evicts or bool(choice.idle_victims)
        return is_harmless and choice.option.tokens >= worthwhile_tokens and self._resizer.can_grow(job, step, now)

    def harmful_growth(self, job: Job, need: CacheNeed, now: float) -> Holding | None:
        """Return the memory of the cache that a job requires, if only a model in use could give it and the model may have more replicas."""
        residency, options = job.lease.residency, self._sizer.options_of(job.replica)
        if options is None or self._is_single(residency):
            return None
        choice = self._sizer.for_restart(job.replica, options, self._step_for(residency, need), now)
        if not choice.evicts or self._sizer.fits_without_idle(job.replica, options, choice.option, now):
            return None
        return choice.option.holding

    def needs_own_start(self, job: Job) -> bool:
        """Return whether a job waits for a start with a larger cache than other workers' replicas are known to have."""
        residency, options = job.lease.residency, self._sizer.options_of(job.replica)
        if residency.stage is Stage.READY or options is None or not options.sizes.covering(0).is_paged:
            return False
        need = job.lease.need
        tokens = need.likely if need.required == AWAITS_COUNT else need.required
        return tokens > max(options.sizes.least, self._sizer.demand[Replica(job.model)].peer_tokens)

    def _is_single(self, residency: Residency) -> bool:
        spec = self._catalogue.get(residency.model)
        return residency.is_fixed or spec.copies.at_most > 0 or not spec.can_replicate

    def grow(self, job: Job, need: CacheNeed, context_tokens: int, now: float) -> bool:
        """Restart a server whose `context_tokens` were too few for a job. Return whether the job is back in the queue."""
        residency = job.lease.residency
        residency.stated_tokens = min(context_tokens, residency.stated_tokens or context_tokens)
        return self._resizer.grow(job, self._step_for(residency, need), now)

    def _step_for(self, residency: Residency, need: CacheNeed) -> CacheNeed:
        """Return the need with which a server grows for a request, in the tokens of its sizes.

        The server may state less than those sizes expect of its memory. The need then rises in proportion, so that it gets more bytes.
        """
        present = self._present_tokens(residency)
        stated = residency.request_tokens

        def scaled(tokens: int) -> int:
            if tokens <= stated:
                return min(tokens, present)
            return max(tokens, math.ceil(tokens * present / max(1, stated)))

        required, likely = scaled(need.required), scaled(max(need.required, need.likely))
        step = max(likely, GROWTH_FACTOR * (present or residency.cache_tokens))
        return CacheNeed(required, likely, max(need.ample, GROWTH_FACTOR * step), is_earned=need.is_earned)

    def _present_tokens(self, residency: Residency) -> int:
        options = self._sizer.options_of(residency.replica)
        return residency.cache_tokens if options is None or residency.option is None else options.sizes.tokens_of(residency.option)

    def _grow_after_waits(self, job: Job, now: float) -> bool:
        """Take as much of a whole step as free and idle memory hold. Return whether the job is back in the queue."""
        residency, options = job.lease.residency, self._sizer.options_of(job.replica)
        demand = self._sizer.demand[job.replica]
        demand.forget_waits()
        has_cut, demand.outgrown_tokens = demand.outgrown_tokens > 0, 0
        if options is None:
            return False
        present = max(self._present_tokens(residency), options.sizes.least)
        required = self._step_for(residency, job.lease.need).required
        ample = MAX_CONTEXT_TOKENS if has_cut else GROWTH_FACTOR**2 * present  # each further cut would fail another request
        step = CacheNeed(required, GROWTH_FACTOR * present, ample, is_earned=True)
        if self._start_beside(residency, step, now):
            return False
        tokens = min(step.likely, self._sizer.for_restart(job.replica, options, step, now).option.tokens)
        return tokens >= min(MIN_GROWTH * present, options.sizes.most) and self._resizer.grow(job, step._replace(likely=tokens), now)

    def _would_grow(self, residency: Residency, now: float) -> bool:
        """Return whether a restart for a larger cache is still worth it. Others may have taken the memory while its responses ended."""
        options = self._sizer.options_of(residency.replica)
        need = reduce(CacheNeed.merged, [lease.need for lease in residency.leases], NO_NEED)
        if options is None or not residency.has_paged_cache or not residency.can_hold(need.required):
            return True
        present, tokens = self._present_tokens(residency), self._sizer.for_restart(residency.replica, options, need, now).option.tokens
        return present < tokens >= min(MIN_GROWTH * present, need.likely, options.sizes.most)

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

    def _start_beside(self, old: Residency, need: CacheNeed, now: float) -> Replica | None:
        """Start a replica if free memory holds what is likely for it. Return it, or None."""
        taken = self._cache.replicas_of(old.model)
        replica = next(each for number in count(1) if (each := Replica(old.model, number)) not in taken)
        options = self._sizer.options_of(replica)
        is_changing = old.stage is not Stage.READY or self._cache.has_waiting or old.model in self._replacements
        if options is None or self._is_single(old) or is_changing or self._dispatcher.is_draining:
            return None
        choice = self._sizer.for_start(replica, options, need, now)
        tokens = choice.option.tokens
        if choice.evicts or choice.shrunk or tokens < min(need.likely, options.sizes.most) or tokens <= self._present_tokens(old):
            return None
        try:
            self._dispatcher.load_unasked(replica, choice.option.holding, need, _cause(old), now)
        except RoostError:
            return None
        self._replacements[old.model] = _Replacement(old, replica)
        return replica

    def review(self, now: float) -> None:
        """Retire the replicas whose larger successors are ready."""
        for model, (old, new_replica) in list(self._replacements.items()):
            new = self._cache.get(new_replica)
            if new is not None and new.is_serving and old.stage is Stage.READY and not old.is_fixed:
                self._dispatcher.retire(old, _cause(old), now)
            if new_replica not in self._cache.replicas_of(model) or (new is not None and new.stage is not Stage.LOADING):
                del self._replacements[model]


def _cause(old: Residency) -> Cause:
    return Cause("restarted", f"its requests needed more than its KV cache of {old.cache_tokens} tokens")
