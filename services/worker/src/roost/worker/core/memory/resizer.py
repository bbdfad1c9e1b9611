"""Restart loaded models with another KV cache or on another device: for a request, or while they are idle. Times are monotonic seconds."""

import enum
from collections.abc import Callable, Mapping
from typing import Final

from roost.cluster.names import BACKGROUND
from roost.cluster.replica import Replica
from roost.worker.core.cache.model_cache import ModelCache
from roost.worker.core.cache.residency import Cause, Residency, Stage
from roost.worker.core.dispatcher import JobDispatcher
from roost.worker.core.jobs import Job
from roost.worker.core.memory.choice import is_as_fast
from roost.worker.core.memory.options import NO_NEED, CacheNeed, ModelOptions, RunOption
from roost.worker.core.memory.sizer import ModelSizer
from roost.worker.core.memory.waits import CacheWaits
from roost.worker.core.replicas import restarting_sibling

QUIET_RESTARTS: Final = 3  # a model restarts unasked once it has been idle, and the gain possible, for this many of its restart times
CROWDED_RESTARTS: Final = 3  # a model that is never idle grows once requests have waited for each other this many times as long
MIN_WAITED_S: Final = 5.0  # before an idle model grows, since even a quick restart writes all its conversations to disk
MIN_GAIN: Final = 0.1  # of a model's weights in RAM must move to GPUs


class GpuPressure(enum.Enum):
    """How much of a model's GPU another program has taken."""

    TIGHT = enum.auto()  # most of the margin
    FULL = enum.auto()  # all that it could get, so it probably wants more


class _Growth(enum.Enum):
    NOW = enum.auto()
    LATER = enum.auto()
    NEVER = enum.auto()


class ModelResizer:
    """Asks the sizer whether a restart would help, and has the dispatcher carry it out. The load that follows chooses again."""

    def __init__(
        self, cache: ModelCache, sizer: ModelSizer, dispatcher: JobDispatcher, waits: CacheWaits, restart_s: Callable[[str], float]
    ) -> None:
        self._cache = cache
        self._sizer = sizer
        self._dispatcher = dispatcher
        self._waits = waits
        self._restart_s = restart_s
        self._gain_since: dict[Residency, float] = {}
        self._last_move: dict[Replica, tuple[RunOption, RunOption]] = {}

    # --- for a request ---

    def prepare(self, job: Job, need: CacheNeed, now: float) -> bool:
        """Restart the model of a job that is about to run, if it is an encoder that belongs on a GPU or its cache is probably too small.

        Return whether the job is back in the queue. No other request has to wait for such an estimate.
        """
        residency = job.lease.residency
        running = residency.option
        if running is None:
            return False
        demand = self._sizer.demand.get(job.replica)
        if demand is not None and demand.outgrown_tokens >= running.tokens:
            need = need.merged(CacheNeed(likely=running.tokens + 1))
        if demand is not None and demand.waited_s >= MIN_WAITED_S and self._has_waited_long(job.replica):
            wanted = max(demand.awaited_tokens, self._sizer.recent_tokens(job.replica, now))
            need = need.merged(CacheNeed(likely=min(2 * running.tokens, wanted)))
        if not (running.is_on_cpu or (need.likely > running.tokens and residency.running == 1)):
            return False
        options = self._sizer.options_of(job.replica)
        if options is None or residency.stage is not Stage.READY:
            return False
        if running.is_on_cpu and not job.is_background and self._is_worth_a_gpu(job.replica, options, now):
            self._dispatcher.restart_for(job, now, Cause("restarted", "to move it from the CPU to a GPU"))
            return True
        return residency.running == 1 and self.grow(job, need._replace(required=0), now)

    def grow(self, job: Job, need: CacheNeed, now: float, cause: Cause | None = None) -> bool:
        """Get a running job a larger cache. Return whether that is possible; the job is then back in the queue."""
        residency = job.lease.residency
        tokens = residency.cache_tokens
        need = need.merged(CacheNeed(ample=2 * tokens, spare=job.lease.need.spare))
        growth = self._growth_for(job, need, now)
        if growth is _Growth.NEVER:
            return False
        job.lease.need = need
        if growth is _Growth.LATER:
            self._dispatcher.requeue(job, now, is_parked=True)
        else:
            job.outgrown = residency.option
            job.was_growth_required = need.required > tokens
            cause = cause or Cause("restarted", f"its requests needed more than its KV cache of {tokens} tokens")
            self._dispatcher.restart_for(job, now, cause, is_for_cache=True)
        return True

    def can_grow(self, job: Job, need: CacheNeed, now: float) -> bool:
        """Return whether `grow` would succeed."""
        return self._growth_for(job, need, now) is not _Growth.NEVER

    def wait_to_grow(self, job: Job, need: CacheNeed, now: float) -> bool:
        """Put a job that can get a larger cache back in the queue, until a request that cannot pause has ended. Return whether it can.

        The model stays open for other requests meanwhile.
        """
        if not self.can_grow(job, need, now):
            return False
        self._dispatcher.requeue(job, now, lacks_cache=job.lease.residency.stage is Stage.READY, needs_restart=True)
        return True

    def wait_for_restart(self, job: Job, now: float) -> None:
        """Put a job back in the queue that was granted just before its model was told to restart."""
        self._dispatcher.requeue(job, now)

    def grow_if_quick(self, job: Job, tokens: int, max_restart_s: float, now: float) -> bool:
        """Get a cache of `tokens` for a job that runs alone and could do without it, if a restart takes at most `max_restart_s`.

        Return whether the job is back in the queue. It takes only free memory.
        """
        if job.is_background:
            return False
        self._sizer.demand[job.replica].record(tokens, now)
        if job.lease.residency.running > 1 or self._restart_s(job.model) > max_restart_s:
            return False
        need = CacheNeed(likely=tokens)
        return self.can_grow_freely(job, need, now) and self.grow(job, need, now)

    def can_grow_freely(self, job: Job, need: CacheNeed, now: float) -> bool:
        """Return whether `grow` would succeed without shrinking another model."""
        return self._fits_free_memory(job.replica, need, now) and self.can_grow(job, need, now)

    def lacks_memory(self, job: Job, tokens: int, now: float) -> bool:
        """Return whether too little memory is free to give a job's model a larger cache: of `tokens`, or with 0 for the waiting jobs."""
        residency = job.lease.residency
        options = self._sizer.options_of(job.replica)
        if options is None or residency.is_growing or residency.stage is not Stage.READY:  # it waits for a restart, not for memory
            return False
        tokens = tokens or self._waits.awaited_tokens(job.replica)
        wanted = min(max(tokens, residency.cache_tokens + 1), options.sizes.most)
        choice = self._sizer.for_restart(job.replica, options, CacheNeed(likely=wanted), now)
        return choice.option.tokens < wanted or bool(choice.shrunk)

    def _fits_free_memory(self, replica: Replica, need: CacheNeed, now: float) -> bool:
        options = self._sizer.options_of(replica)
        return options is not None and not self._sizer.for_restart(replica, options, need, now).shrunk

    def wait_for_cache(
        self, job: Job, own_tokens: int, all_tokens: int, now: float, max_restart_s: float = 0.0, *, delays_restart: bool = False
    ) -> None:
        """Put a job back in the queue until other requests free `own_tokens`. Together they would need `all_tokens`.

        The cache grows for them once they have waited long, or at once if a restart takes less than `max_restart_s`. With
        `delays_restart`, one of them cannot pause. A restart then waits until it costs no further request its turn.
        """
        residency = job.lease.residency
        job.lease.need = job.lease.need.merged(CacheNeed(required=own_tokens))
        if not job.is_background:
            self._sizer.demand[job.replica].record(all_tokens, now)
            need = CacheNeed(own_tokens, all_tokens)
            is_quick = self._restart_s(job.model) < max_restart_s and self._fits_free_memory(job.replica, need, now)
            is_due = is_quick or self._has_waited_long(job.replica)
            is_first_in_line = not self._waits.has_senior_running(job)
            if is_due and (is_first_in_line or not delays_restart) and self.grow(job, need, now):
                return
            job.cache_wait_began_at = now
            job.crowded_need = need
        self._dispatcher.requeue(job, now, lacks_cache=residency.stage is Stage.READY)

    def _has_waited_long(self, replica: Replica, more_s: float = 0.0) -> bool:
        return self._sizer.demand[replica].waited_s + more_s >= CROWDED_RESTARTS * self._restart_s(replica.model)

    def must_pause(self, job: Job) -> bool:
        """Return whether a running job should pause if it can: for a larger cache, or for a senior job that lacks its space."""
        residency = job.lease.residency
        if residency.is_outdated:  # unless it is for a larger cache, the server that has begun a response finishes it
            return residency.is_growing
        return bool(self._waits.waiting) and self._waits.must_give_way(job)

    def admitted(self, job: Job, now: float) -> bool:
        """Record that a job has got its part of the cache. Return whether it had waited, so that others may now start."""
        if not self._waits.end_wait(job):
            return False
        self._dispatcher.advance(now)
        return True

    def give_way(self, job: Job, tokens: int, now: float) -> bool:
        """Queue a job that has paused if others wait for the cache, and return whether. It has `tokens` so far."""
        job.record_output()
        job.lease.need = job.lease.need.merged(CacheNeed(required=tokens))
        residency = job.lease.residency
        if residency.is_outdated and not residency.is_growing:  # the server that has begun the response finishes it
            return False
        if not (self._waits.is_awaited(job.replica) or residency.is_growing):
            return False
        self._dispatcher.requeue(job, now)
        return True

    def record_wait(self, job: Job, tokens: int, seconds: float, now: float) -> None:
        """Record that a job's output was held back for this long, because the cache had fewer than `tokens`."""
        if not job.is_background:
            demand = self._sizer.demand[job.replica]
            demand.record(tokens, now)
            demand.record_wait(tokens, seconds)

    def resumed(self, job: Job, now: float) -> None:
        """Record that a job has been granted again."""
        if job.cache_wait_began_at is not None:
            waited_s = now - max(job.cache_wait_began_at, job.lease.residency.ready_at)
            self._sizer.demand[job.replica].record_wait(job.crowded_need.likely, waited_s)
            job.cache_wait_began_at = None

    def record_cut(self, job: Job) -> None:
        """Record that the context has ended a response which cannot be continued, so that the model's next request gets a longer one."""
        self._sizer.demand[job.replica].outgrown_tokens = job.lease.residency.cache_tokens

    def record_use(self, job: Job, tokens: int, now: float) -> None:
        """Record the length of a finished request."""
        residency = job.lease.residency
        options = None if residency.option is None else self._sizer.options_of(job.replica)
        if options is not None and options.on_cpu is not None and residency.option is not None:
            seconds = now - (job.granted_at or job.accepted_at)
            self._sizer.encoders.record(job.model, seconds, tokens, is_on_cpu=residency.option.is_on_cpu)
        elif residency.footprint is not None and residency.footprint.gpus:
            self._sizer.encoders.record_other(job.model)
        if job.is_background:
            return
        demand = self._sizer.demand[job.replica]
        if options is None:  # its size is fixed, so only the time of its use matters
            demand.record(1, now)
            return
        demand.record(min(tokens, residency.cache_tokens), now)
        if job.lease.need.spare:
            demand.record_agent(job.lease.need, now - (job.granted_at or now), now)

    def _growth_for(self, job: Job, need: CacheNeed, now: float) -> _Growth:
        residency = job.lease.residency
        options = self._sizer.options_of(job.replica)
        running = residency.option
        if options is None or running is None or running.is_whole:
            return _Growth.NEVER
        tokens = options.sizes.tokens_of(running) if running.is_paged else max(running.tokens, options.sizes.least)
        is_required = need.required > tokens
        # What is likely for a paged cache is a generous step, of which it takes what it can get.
        wanted = min(need.required if running.is_paged and is_required else max(need.required, need.likely), options.sizes.most)
        is_more_urgent = is_required and not job.was_growth_required
        if wanted <= tokens or (not _has_grown(running, job.outgrown) and not is_more_urgent):  # its last restart has gained nothing
            return _Growth.NEVER
        larger = self._sizer.for_restart(job.replica, options, need, now).option
        costs_too_much = _leaves_gpus(larger, running) or restarting_sibling(self._cache, residency) is not None  # for a mere wish
        if larger.tokens < wanted or (not is_required and costs_too_much):
            return _Growth.NEVER
        if not job.is_background:
            return _Growth.NOW
        is_used = now < residency.recent_until or residency.urgency != BACKGROUND
        if not is_used and self._sizer.for_restart(job.replica, options, need, now, is_background=True).option.tokens >= wanted:
            return _Growth.NOW
        return _Growth.LATER if is_required else _Growth.NEVER

    def _is_worth_a_gpu(self, replica: Replica, options: ModelOptions, now: float) -> bool:
        choice = self._sizer.for_restart(replica, options, NO_NEED, now)
        return not choice.option.is_on_cpu and (choice.evicts or bool(choice.shrunk))  # a free GPU can wait until it is idle

    # --- while idle ---

    def review(self, now: float, pressure: Mapping[Replica, GpuPressure]) -> None:
        """Look at the idle models, about once a second, and change at most one. `pressure` has those whose GPU another program wants.

        1. A model under pressure gives up its spare cache. If it has none, or the GPU is full, it is unloaded.
        2. A model returns to the GPUs once there is space, or once the long requests that pushed its weights to RAM have faded.
        3. A model whose requests have waited for each other gets a larger cache, if memory is free.
        4. So does a model on a GPU that was loaded before its first agent came, and has no space for a second one.
        """
        self._wake_parked(now)
        self._wake_crowded(now)
        resident = list(self._cache.resident)
        if any(each.stage is Stage.CLOSING and not each.is_stuck for each in resident):  # that may be enough
            return
        for each in sorted(resident, key=lambda each: each.last_use):
            if each.replica in pressure and self._relieve(each, pressure[each.replica], now):
                return
        if self._dispatcher.is_draining or self._cache.has_waiting:
            return
        ready = [each for each in resident if each.stage is Stage.READY and each.option is not None]
        self._gain_since = {each: self._gain_since.get(each, now) for each in ready if self._may_gain(each, now)}
        for each, since in self._gain_since.items():
            quiet_s = now - max(since, each.idle_since)
            if not each.is_in_use and quiet_s >= QUIET_RESTARTS * self._restart_s(each.model):
                self._gain_since[each] = now
                if self._improve(each, now):
                    return

    def _wake_parked(self, now: float) -> None:
        for job in list(self._waits.parked):
            if job.lease.residency.stage is not Stage.READY or self._growth_for(job, job.lease.need, now) is not _Growth.LATER:
                del self._waits.parked[job]
                self._dispatcher.advance(now)

    def _wake_crowded(self, now: float) -> None:
        """Wake the jobs whose wait has earned a larger cache. The running responses may go on for minutes without freeing any."""
        for job in self._waits.asleep():
            began_at = job.cache_wait_began_at
            if began_at is None or job.lease.residency.stage is not Stage.READY or not self._has_waited_long(job.replica, now - began_at):
                continue
            if self._growth_for(job, job.crowded_need, now) is _Growth.NOW:
                self._waits.wake(job)
                self._dispatcher.advance(now)

    def _relieve(self, residency: Residency, pressure: GpuPressure, now: float) -> bool:
        self._dispatcher.drop_parked(residency.replica, now)
        smaller = self._sizer.without_surplus(residency, now)
        running = residency.option
        may_stay = pressure is GpuPressure.TIGHT or residency.is_pinned
        if smaller is not None and running is not None and may_stay and smaller.offloaded_bytes <= running.offloaded_bytes:
            cause = Cause("restarted", "to leave GPU memory to another program")
            self._dispatcher.restart_idle(residency, now, cause, CacheNeed(required=smaller.tokens), is_frugal=True)
            return True
        is_idle = residency.stage in (Stage.READY, Stage.ASLEEP) and not residency.is_in_use and not residency.is_fixed
        if not is_idle or any(holder.replica == residency.replica for holder in self._dispatcher.holders.values()):
            return False
        effects = self._cache.unload(residency.replica, now, Cause("low_memory", "another program has filled its GPU"))
        self._dispatcher.advance(now, effects)
        return True

    def _may_gain(self, residency: Residency, now: float) -> bool:
        """Return whether a restart looks useful, at the cost of one option. `_improve` has the last word."""
        running = residency.option
        is_crowded = self._is_crowded(residency.replica) or self._tokens_for_two_agents(residency, now) > residency.cache_tokens
        if running is None or running.is_paged or not (running.offloaded_bytes or running.is_on_cpu or is_crowded):
            return False
        options = self._sizer.options_of(residency.replica)
        if options is None:
            return False
        if running.is_on_cpu:
            return is_crowded or not self._sizer.least(residency.replica, options, now).is_on_cpu
        needed = min(running.tokens, self._sizer.recent_tokens(residency.replica, now))
        return is_crowded or _is_faster(options.sizes.covering(needed), running)

    def _is_crowded(self, replica: Replica) -> bool:
        demand = self._sizer.demand.get(replica)
        return demand is not None and demand.waited_s >= max(MIN_WAITED_S, self._restart_s(replica.model))

    def _tokens_for_two_agents(self, residency: Residency, now: float) -> int:
        """Return 0 unless rule 4 of `review` applies. In RAM a cache has a cost even while it is unused."""
        if residency.option is None or not residency.option.gpus or residency.is_for_agents or residency.is_frugal:
            return 0
        need = self._sizer.agent_need(residency.replica, now)
        return need.likely + need.spare

    def _improve(self, residency: Residency, now: float) -> bool:
        replica = residency.replica
        running = residency.option
        options = self._sizer.options_of(replica)
        if running is None or options is None:
            return False
        if restarting_sibling(self._cache, residency) is not None:
            return False
        recent = self._sizer.recent_tokens(replica, now)
        is_crowded = self._is_crowded(replica)
        demand = self._sizer.demand[replica]
        wanted = demand.awaited_tokens if is_crowded and demand.awaited_tokens > running.tokens else recent
        if is_crowded:
            demand.forget_waits()
        need = CacheNeed(min(recent, running.tokens), wanted, 2 * running.tokens if is_crowded else 0)
        need = need.merged(CacheNeed(ample=self._sizer.agent_need(replica, now).likely))
        choice = self._sizer.for_restart(replica, options, need, now)
        better = choice.option
        if choice.evicts or choice.shrunk or self._last_move.get(replica) == (running, better):  # that restart has changed nothing
            return False
        if _is_faster(better, running):
            cause = Cause("restarted", "to use GPU memory that has become free")
        elif is_crowded and better.tokens >= wanted > running.tokens and not _leaves_gpus(better, running):
            cause = Cause("restarted", f"its requests waited for space in its KV cache of {running.tokens} tokens")
        elif is_as_fast(better, running) and better.tokens >= self._tokens_for_two_agents(residency, now) > running.tokens:
            cause = Cause("restarted", f"its KV cache of {running.tokens} tokens had space for only one agent")
        else:
            return False
        self._last_move[replica] = (running, better)
        self._dispatcher.restart_idle(residency, now, cause, need)
        return True

    def loaded(self, residency: Residency) -> None:
        """Record that a model has started anew."""
        demand = self._sizer.demand.get(residency.replica)
        if demand is not None:
            demand.forget_waits()
            demand.outgrown_tokens = demand.peer_tokens = 0
        if residency.has_paged_cache and (residency.is_restart or residency.load_cause is not None):
            for replica in (residency.replica, Replica(residency.model)):
                self._sizer.demand[replica].sized_tokens = residency.cache_tokens
        move = self._last_move.get(residency.replica)
        if move is not None and move[0] != residency.option:
            del self._last_move[residency.replica]


def _has_grown(running: RunOption, before: RunOption | None) -> bool:
    """Return whether a server is larger than `before`. A paged cache is compared in bytes, since its sizes may have been corrected."""
    if before is None:
        return True
    return running.device_bytes > before.device_bytes if running.is_paged else running.tokens > before.tokens


def _leaves_gpus(option: RunOption, running: RunOption | None) -> bool:
    """Return whether a restart would move a model from its GPUs to the CPU, as when new processes cannot open them."""
    return running is not None and running.gpus > 0 and not option.gpus


def _is_faster(option: RunOption, running: RunOption) -> bool:
    """Return whether an option has a good part of the weights on GPUs that `running` keeps in RAM."""
    if running.is_on_cpu:
        return option.gpus > 0
    return option.gpus > 0 and option.offloaded_bytes < (1 - MIN_GAIN) * running.offloaded_bytes
