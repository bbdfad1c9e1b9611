"""Get a granted request a replica that can run it: with its present recipe, adapter and mode, and a KV cache that is large enough.

For each restart or move, the request goes back to the queue and waits for another grant.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import HandedOver
from roost.cluster.models.auto_size import AutoSize
from roost.infra.telemetry.logs import get_logger
from roost.worker.context.cut_responses import HeldEnding
from roost.worker.context.overflow import exceeded_context
from roost.worker.context.request_fit import FILLED_SHARE, STEP_AFTER_CUT, RequestFit, ResponseEnd
from roost.worker.core.cache.residency import Cause
from roost.worker.core.jobs import Job
from roost.worker.core.memory.options import CacheNeed
from roost.worker.core.replicas import restarting_sibling
from roost.worker.driver import EffectDriver
from roost.worker.engines import boundary
from roost.worker.engines.adapter_model import AdapterModel
from roost.worker.engines.interface import LoadedModel, Paused, Resume
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.execution.preparation import ModelPreparation
from roost.worker.execution.waiters import Waiters
from roost.worker.hosting.model_host import ModelHost
from roost.worker.requests.generation import GenerationRequest
from roost.worker.requests.progress import RequestProgress

LOGGED_WAIT_S: Final = 1.0
MAX_CUT_PROMPTS: Final = 256  # the failed requests whose retries are recognized

log = get_logger()


@dataclass(slots=True)
class AdmittedRequest:
    """An admitted request. `spec` is the model or adapter that it names, and `adapter` its hold on that adapter."""

    request: GenerationRequest
    spec: ModelSpec
    body: UpstreamBody
    job: Job
    fit: RequestFit
    progress: RequestProgress
    adapter: AdapterModel | None = None
    resume: Resume | None = None
    known_fingerprint: str = ""  # to its caller
    ending: HeldEnding | None = None  # on a vLLM or SGLang server that could grow
    cut_tokens: int = 0  # of prompt and output, when such a server last cut it
    has_begun: bool = False  # an attempt has finished its prefill
    is_answered: bool = False
    is_queued: bool = False  # it must wait for another grant
    is_moving: bool = False  # that grant is another replica's
    has_left_silence: bool = False  # it has moved off a silent replica, which it may do once

    @property
    def can_move(self) -> bool:
        """Whether another replica could run it from the start, unnoticed by its caller."""
        is_paused = self.resume is not None and self.resume.paused is not None
        return not (self.has_begun or self.job.has_output or is_paused)

    def release_adapter(self) -> None:
        if self.adapter is not None:
            self.adapter.release()
            self.adapter = None


def lacks_adapter_cause(name: str) -> Cause:
    """Return the cause for restarting a server that cannot add an adapter while it runs."""
    return Cause("restarted", f"it was started without the adapter {name}")


def _prompt_key(run: AdmittedRequest) -> int:
    return hash((run.job.model, run.request.owner, run.body.prompt_json()))


class ReplicaReadiness:
    """Restarts, grows or changes a request's replica before each attempt."""

    def __init__(
        self, driver: EffectDriver, host: ModelHost, preparation: ModelPreparation, waiters: Waiters, *, clock: Callable[[], float]
    ) -> None:
        self._core = driver.core
        self._resizer = driver.core.resizer
        self._host = host
        self._preparation = preparation
        self._waiters = waiters
        self._clock = clock
        self._cut_prompts: dict[int, int] = {}  # the tokens at which each was cut, oldest first

    async def first_model(self, run: AdmittedRequest) -> LoadedModel | AdapterModel:
        """Return the model or adapter for a request's first attempt."""
        job = run.job
        await self._reconcile(run)
        if job.lease.residency.has_paged_cache:
            await self._fit_server(run)
        elif self._resizer.prepare(job, job.lease.need, self._clock()):
            await self._wait_in_queue(run)
        return await self._ready_model(run)

    async def next_model(self, run: AdmittedRequest, paused: Paused | None) -> LoadedModel | AdapterModel:
        """Return the model or adapter for a request that an attempt has put back in the queue."""
        await (self._wait_in_queue(run) if paused is None else self._wait_for_cache(run, paused))
        return await self._ready_model(run)

    # --- the size of a vLLM or SGLang server ---

    async def _fit_server(self, run: AdmittedRequest) -> None:
        """Wait until the vLLM or SGLang server that the worker has sized is large enough for a request, as far as it can be."""
        job = run.job
        earlier_tokens = self._cut_prompts.get(_prompt_key(run), 0) if self._cut_prompts else 0
        run.fit.needs_whole_limit = earlier_tokens > 0 and run.body.max_tokens > 0
        while job.lease.residency.has_paged_cache:
            if (size := self.size_of(job)) is None:
                return
            if not job.lease.residency.can_hold(run.fit.doubtful_tokens(size)):  # no server should restart for a wrong estimate
                run.fit.counted_tokens = await boundary.prompt_tokens(self._host.model_of(job.lease.residency), run.body)
            job.lease.need = run.fit.paged_need(size)  # more may be known of it now
            may_grow = not job.lease.residency.can_hold(job.lease.need.required) or self._core.growth.can_meet_wish(job, self._clock())
            if may_grow and await self._count_before_growth(run, size):
                job.lease.need = run.fit.paged_need(size)
            is_too_small = not job.lease.residency.can_hold(job.lease.need.required)
            has_moved = run.can_move and is_too_small and (self._moves_to_larger(run) or self._joins_restart(run))
            if is_too_small and not has_moved:
                await self._leave_for_space(run, job.lease.need)
            if not (has_moved or self._core.growth.prepare(job, self._clock()) or self._grows_beyond(run, size, earlier_tokens)):
                return
            await self._wait_in_queue(run)

    async def _leave_for_space(self, run: AdmittedRequest, need: CacheNeed) -> None:
        """Raise HandedOver if a request's cache would evict a model in use here, and another worker has space for it.

        Only a first attempt leaves, so a request that comes back is served.
        """
        job, request = run.job, run.request
        if not (request.attempt == 1 and request.is_resumable and run.can_move) or job.is_background:
            return
        wanted = self._core.growth.harmful_growth(job, need, self._clock())
        if wanted is not None and await self._preparation.others.has_space(job.model, need.required, wanted):
            raise HandedOver(self._core.node_id)

    def _grows_beyond(self, run: AdmittedRequest, size: AutoSize, cut_tokens: int) -> bool:
        """Get a retry that cannot have its whole limit at least more than the `cut_tokens` (0: none) of its last try. Return whether."""
        if not cut_tokens:
            return False
        job, residency, now = run.job, run.job.lease.residency, self._clock()
        if run.fit.needs_whole_limit:
            need = job.lease.need._replace(required=cut_tokens + STEP_AFTER_CUT)
        else:
            need = run.fit.need_beyond(size, 0, cut_tokens)
        if residency.can_hold(min(need.required, need.likely)):
            return False
        return self._core.growth.grow(job, need, residency.request_tokens, now)

    async def _count_before_growth(self, run: AdmittedRequest, size: AutoSize) -> bool:
        """Have the server count a prompt, or else the model's files show that it is too long. Return whether that has given a count."""
        fit = run.fit
        if fit.counted_tokens or fit.is_counted_from_files or len(run.body.http.body) < size.context_limit:
            return False
        if fit.counted_tokens is None:
            fit.counted_tokens = await boundary.prompt_tokens(self._host.model_of(run.job.lease.residency), run.body)
        if not fit.counted_tokens:
            fit.is_counted_from_files = True
            lengths = self._preparation.prompt_lengths
            fit.counted_tokens = await lengths.overlong_tokens(run.job.model, run.body, size.context_limit, is_thorough=True)
        return fit.counted_tokens > 0

    async def grow_after_rejection(self, run: AdmittedRequest, loaded: ModelSpec, message: str) -> bool:
        """Restart a server that has rejected a request for its context, if a larger one may hold it. Return whether."""
        run.fit.lacks_memory = False
        if loaded.auto_size is None or not loaded.auto_size.size_bytes or (exceeded := exceeded_context(message)) is None:
            return False
        size, (context_tokens, prompt_tokens) = self.size_of(run.job) or loaded.auto_size, exceeded
        need = run.fit.paged_need_after_rejection(size, context_tokens, prompt_tokens)
        if need is not None and not prompt_tokens and await self._count_before_growth(run, size):
            need = run.fit.paged_need_after_rejection(size, context_tokens, prompt_tokens)
        if need is None:
            return False
        await self._leave_for_space(run, need)
        run.fit.lacks_memory = not self._core.growth.grow(run.job, need, context_tokens, self._clock())
        return not run.fit.lacks_memory

    def ends_at_cut(self, run: AdmittedRequest, size: AutoSize, ending: ResponseEnd, cut_tokens: int) -> bool:
        """Return whether a response may be endless, and only a model in use has the memory for more of it."""
        if not run.fit.may_be_endless(size, ending):
            return False
        need = run.fit.need_beyond(size, ending.prompt_tokens, cut_tokens)
        return not self._core.growth.can_grow_harmlessly(run.job, need, self._clock())

    def grow_after_cut(self, run: AdmittedRequest, need: CacheNeed) -> bool:
        """Get a cache of `need` for a response that its server has cut. Return whether there is one to be had."""
        job, residency = run.job, run.job.lease.residency
        cache_tokens = residency.request_tokens
        if run.cut_tokens >= FILLED_SHARE * cache_tokens:
            residency.stated_tokens = cache_tokens = min(cache_tokens, run.cut_tokens)
        job.lease.need = need
        if residency.can_hold(need.required):  # its limit was lowered too far
            return True
        run.is_queued = self._moves_to_larger(run) or self._core.growth.grow(job, need, cache_tokens, self._clock())
        return run.is_queued

    def expect_retry(self, run: AdmittedRequest, cut_tokens: int) -> None:
        """Record that a request has failed for a cut response. Its retry needs its whole limit, which for others is still a wish."""
        self._cut_prompts[_prompt_key(run)] = cut_tokens
        if len(self._cut_prompts) > MAX_CUT_PROMPTS:
            del self._cut_prompts[next(iter(self._cut_prompts))]
        self._resizer.record_cut(run.job)

    def _moves_to_larger(self, run: AdmittedRequest) -> bool:
        """Queue a request that its server is too small for at a replica that holds it, if need be a new one. Return whether."""
        job, need = run.job, run.job.lease.need
        now = self._clock()
        replica = self._core.growth.replica_for(job.replica, need, now, may_start=not job.is_background)
        if replica == job.replica or (larger := self._core.cache.get(replica)) is None:
            return False
        self._core.move(job, larger, now)
        run.is_moving = True
        return True

    def size_of(self, job: Job) -> AutoSize | None:
        """Return the size of a job's server. Its context limit is that of whole GPUs, if they are known to hold less."""
        recipe = self._preparation.recipes[job.replica]
        size, whole_context = recipe.spec.auto_size, recipe.facts.findings.whole_context
        if size is None or (sizing := recipe.sizing) is None:
            return size
        if whole_context:
            tokens = max(whole_context, sizing.most_tokens)
        else:
            running = self._host.loaded_spec(job).auto_size or size
            tokens = sizing.possible_tokens(running.size_bytes, job.lease.residency.stated_tokens)
        return size._replace(context_limit=min(size.context_limit, tokens))

    # --- the queue and restarts ---

    async def _wait_in_queue(self, run: AdmittedRequest) -> None:
        run.release_adapter()
        run.is_queued = False
        await self._waiters.wait(run.job)
        if run.is_moving:
            run.is_moving = False
            turn = None if run.job.prompt is None else run.job.prompt.turn
            self._core.begin_turn(run.job, turn, run.request.hashes, self._clock())
        self._resizer.resumed(run.job, self._clock())

    async def _wait_for_cache(self, run: AdmittedRequest, paused: Paused) -> None:
        """Wait in the queue for space in the KV cache or for a larger one, and log a wait that a user would notice."""
        job, shortage, began_at = run.job, paused.shortage, self._clock()
        tokens = 0 if shortage is None else max(shortage.own_tokens, shortage.all_tokens)
        lacks_memory = self._resizer.lacks_memory(job, tokens, began_at)
        await self._wait_in_queue(run)
        seconds = round(self._clock() - began_at, 1)
        if seconds >= LOGGED_WAIT_S:
            log.info("waited_for_kv_cache", model=job.model, request_id=run.request.request_id, seconds=seconds, lacks_memory=lacks_memory)

    async def _reconcile(self, run: AdmittedRequest) -> None:
        """Restart the request's replica if it does not run by its recipe. Replicas take turns, and a sibling serves meanwhile."""
        job = run.job
        while (cause := self._preparation.restart_cause(job.replica)) is not None and not self._serves_until_turn(job):
            if not run.can_move or (sibling := self._core.serving_sibling(job)) is None:
                await self._restart_for(run, cause)
                return
            self._core.restart_behind(job, sibling, self._clock(), cause)
            run.is_moving = True
            await self._wait_in_queue(run)

    def _serves_until_turn(self, job: Job) -> bool:
        """Return whether a replica that is due to restart goes on for now, because a sibling is starting or could not load its files."""
        residency = job.lease.residency
        must_wait = restarting_sibling(self._core.cache, residency) is not None or self._host.stops.has_unloadable_files(job.replica)
        return must_wait and residency.is_serving and self._preparation.may_serve_until_turn(job.replica)

    def _joins_restart(self, run: AdmittedRequest) -> bool:
        """Queue a request that needs a restart at a sibling that is starting anyway, so that its own replica stays up. Return whether."""
        residency, now = run.job.lease.residency, self._clock()
        if not (run.can_move and residency.is_serving) or (sibling := self._core.awaited_sibling(residency, now)) is None:
            return False
        self._core.move(run.job, sibling, now)
        run.is_moving = True
        return True

    async def _ready_model(self, run: AdmittedRequest) -> LoadedModel | AdapterModel:
        """Return the model or adapter to send a request to, after any restart for the settings, adapter or mode that it needs."""
        job, recipes = run.job, self._preparation.recipes
        if recipes.restart_cause(job.replica) is not None:
            await self._reconcile(run)
        while True:
            if job.adapter and run.adapter is None:
                run.adapter = await self._preparation.adapters.acquire(self._core.catalogue.get(run.spec.name), job.replica)
                if run.adapter is None:
                    await self._restart_for(run, lacks_adapter_cause(run.spec.name))
                    continue
            if not boundary.has_modes(base := self._host.model(job)) or (embeds := await base.mode_for(run.body)) is None:
                return run.adapter or self._host.model(job)
            recipes.set_embeds(job.replica, embeds=embeds)
            if (cause := recipes.restart_cause(job.replica)) is not None:
                await self._restart_for(run, cause)

    async def _restart_for(self, run: AdmittedRequest, cause: Cause) -> None:
        """Restart the request's model with its present recipe, and wait until the request may run again."""
        run.release_adapter()
        if not self._joins_restart(run):
            self._core.restart_for(run.job, self._clock(), cause)
        await self._wait_in_queue(run)
