"""Send a granted request to its model as many times as its response takes.

It is sent again after each segment of a paused or cut response, and after a rejection that a larger KV cache or a lower limit puts
right. In between, it may go back to the queue: for a restart, or until other requests have freed some of the cache.
"""

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from dataclasses import replace

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import (
    EngineFailed,
    HandedOver,
    InvalidField,
    NotServedHere,
    ResponseCut,
    RoostError,
)
from roost.cluster.fingerprints import ADAPTER, WEIGHTS, difference
from roost.cluster.model_spec import COMMAND, LLAMA_SERVER
from roost.cluster.replica import log_fields
from roost.flow.stream_events import FinishReason, ResumePolicy
from roost.infra.telemetry.logs import get_logger
from roost.relay.routes import HttpChunk, Task
from roost.worker.context.cut_responses import HeldEnding
from roost.worker.context.overflow import is_cache_full
from roost.worker.context.request_fit import ResponseEnd, error_for_client, message_of_response, response_for_client
from roost.worker.core.jobs import Job
from roost.worker.core.memory.options import CacheNeed
from roost.worker.driver import EffectDriver
from roost.worker.engines import boundary
from roost.worker.engines.interface import Exported, Finished, Paused, PrefillDone, PrefillProgress, Resume, Stalled
from roost.worker.engines.upstream.segments import SegmentedResponse
from roost.worker.execution.cache_user import JobCacheUser
from roost.worker.execution.kv_transfer import PendingKvCache
from roost.worker.execution.preparation import ModelPreparation
from roost.worker.execution.readiness import AdmittedRequest, ReplicaReadiness
from roost.worker.execution.stream_recorder import StreamRecorder
from roost.worker.execution.waiters import Waiters
from roost.worker.hosting.model_host import ModelHost
from roost.worker.kvcache.admission import AFTER_RESTART, Shortage
from roost.worker.metrics import WorkerMetrics
from roost.worker.requests.generation import GenerationEvent, StartedEvent

log = get_logger()


def _cause(job: Job, paused: Paused) -> str:
    response = paused.response
    if response is not None and response.has_failed:
        return "its call has failed"
    if response is not None and response.starts_tool_call:
        return "its tool call needs a larger KV cache"
    return "another request needs a larger KV cache" if job.lease.residency.is_growing else "the KV cache is full"


def _lacks_memory(job: Job, cut_tokens: int) -> InvalidField:
    problem = f"allows more than the {cut_tokens} tokens of KV cache that the response has filled, and no more memory can be freed"
    return InvalidField("max_tokens", f"{problem} for {job.model}; lower it, or unpin another model")


def _is_before_output(paused: Paused | None) -> bool:
    return paused is not None and paused.response is not None and not paused.response.has_begun


class RequestAttempts:
    """Runs each granted request until its response is complete."""

    def __init__(
        self,
        driver: EffectDriver,
        host: ModelHost,
        preparation: ModelPreparation,
        waiters: Waiters,
        metrics: WorkerMetrics,
        *,
        clock: Callable[[], float],
    ) -> None:
        self._driver = driver
        self._core = driver.core
        self._resizer = driver.core.resizer
        self._host = host
        self._readiness = ReplicaReadiness(driver, host, preparation, waiters, clock=clock)
        self._metrics = metrics
        self._recorder = StreamRecorder(driver, metrics, clock=clock)
        self._clock = clock

    async def stream(  # noqa: C901, PLR0912, PLR0915 - one loop, because each generator costs every token some CPU
        self, run: AdmittedRequest, state: PendingKvCache | None
    ) -> AsyncGenerator[GenerationEvent | Exported]:
        """Send a request to its model and yield the response."""
        request, job, progress, recorder = run.request, run.job, run.progress, self._recorder
        model = await self._readiness.first_model(run)
        self._grant(run)
        self._introduce(run)
        run.resume = request.resume
        if run.resume is not None and state is not None:
            run.resume = replace(run.resume, state=await state)
        while not run.is_answered:
            loaded = self._host.loaded_spec(job)
            paused = None
            is_leaving = False
            run.is_answered = True
            if run.ending is None and job.lease.residency.can_grow and run.body.route.task is Task.GENERATE:
                run.ending = HeldEnding(run.body, run.resume)
            try:
                async with aclosing(boundary.start(model, run.body, request.request_id, run.resume)) as events:
                    async for event in events:
                        if isinstance(event, HttpChunk):
                            if event.status >= 400 and await self._puts_right(run, loaded, message_of_response(event)):
                                break
                            chunk = event if event.status < 400 or run.fit.lacks_memory else response_for_client(loaded, event)
                            if (passed := chunk if run.ending is None else run.ending.take(chunk)) is not None:
                                yield recorder.count_chunk(request, job, progress, passed)
                        elif isinstance(event, Stalled):
                            if is_leaving := run.can_move and not run.has_left_silence and self._core.serving_sibling(job) is not None:
                                break
                            recorder.handle_stall(request, job, progress, event)
                        elif isinstance(event, Paused):
                            paused = event
                        elif isinstance(event, PrefillDone):
                            if (started := self._after_prefill(run, event, model.fingerprint)) is not None:
                                yield started
                        elif isinstance(event, Exported):
                            yield event
                        elif isinstance(event, Finished):
                            recorder.record_finish(job, progress, event)
                        elif isinstance(event, PrefillProgress):
                            progress.prefill_progress(event.read, event.of)
            except Exception as error:  # noqa: BLE001 - it is raised unless it can be put right
                await self._put_right_or_raise(run, loaded, error)
            if is_leaving:
                self._leave_silent_replica(run)
            elif paused is not None:
                self._pause(run, paused)
            elif run.is_answered and run.ending is not None:
                async with aclosing(self._end_or_resume(run, run.ending, model.fingerprint)) as rest:
                    async for chunk in rest:
                        yield recorder.count_chunk(request, job, progress, chunk)
            elif run.is_answered and progress.reason is FinishReason.LENGTH and not loaded.cache_tokens:
                self._after_length(run, loaded)
            if run.is_queued:
                fingerprint = model.fingerprint
                model = await self._readiness.next_model(run, paused)
                self._check_same_model(run, loaded, difference(fingerprint, model.fingerprint))
                if not job.has_output or _is_before_output(paused):
                    self._grant(run)
        self._resizer.record_use(job, progress.prompt_tokens + progress.completion_tokens, self._clock())

    def _after_prefill(self, run: AdmittedRequest, event: PrefillDone, fingerprint: str) -> StartedEvent | None:
        """Record that a stream has begun, and return the event that tells its caller what it needs for a failover."""
        progress = run.progress
        if run.has_begun:  # this is a later segment of the response
            progress.request_export = event.request_export
            progress.approximate_because = progress.approximate_because or event.approximate_because
            return None
        run.has_begun = True
        progress.prefill_done(event)
        is_resumed = run.request.generated.tokens > 0
        if is_resumed:
            self._metrics.resumed(run.job.model, is_exact=not event.approximate_because)
        is_news = is_resumed or fingerprint != run.known_fingerprint
        return StartedEvent(fingerprint, progress.approximate_because) if is_news else None

    def _introduce(self, run: AdmittedRequest) -> None:
        """Let the engine's KV cache ask about the request's job."""
        if run.spec.engine not in (LLAMA_SERVER, COMMAND):
            return
        user = JobCacheUser(
            run.job, run.fit, run.progress, self._driver, self._metrics, request_id=run.request.request_id, clock=self._clock
        )
        run.body.origin = run.body.origin._replace(user=user)

    def _grant(self, run: AdmittedRequest) -> None:
        """Start the clock of the request's prefill."""
        now = self._clock()
        residency = run.job.lease.residency
        run.progress.granted(now, residency.load_started_at, residency.ready_at)
        self._core.work.restart(run.job, now)

    # --- what follows an attempt ---

    def _leave_silent_replica(self, run: AdmittedRequest) -> None:
        """Queue a request at a replica that serves. If that has just gone, the next attempt takes up the same call again."""
        run.is_answered = False
        if (sibling := self._core.serving_sibling(run.job)) is not None:
            log.warning("silent_replica_left", **log_fields(run.job.replica), request_id=run.request.request_id)
            self._core.move(run.job, sibling, self._clock())
            run.is_queued = run.is_moving = run.has_left_silence = True

    def _pause(self, run: AdmittedRequest, paused: Paused) -> None:
        """Prepare the next attempt of a request that has ended a segment, or has found too little space in the KV cache."""
        job, shortage, response, now = run.job, paused.shortage, paused.response, self._clock()
        run.is_answered = False
        run.resume = replace(run.resume or Resume(0), paused=paused)
        run.progress.request_export = None
        if shortage is None:
            why = _cause(job, paused)
            self._metrics.kv_cache.paused(job.model)
            size = {"context_tokens": paused.tokens} if paused.tokens else {}  # unknown until the server's first event
            log.info("response_paused", model=job.model, request_id=run.request.request_id, why=why, **size)
            run.is_queued = self._resizer.give_way(job, paused.tokens, now)
        elif shortage is AFTER_RESTART:
            self._resizer.wait_for_restart(job, now)
            run.is_queued = True
        elif shortage.all_tokens:
            self._resizer.wait_for_cache(
                job, shortage.own_tokens, shortage.all_tokens, now, shortage.max_restart_s, delays_restart=shortage.delays_restart
            )
            run.is_queued = True
        elif shortage.is_for_tool_calls and response is not None:
            self._grow_for_agents(run, shortage, response)
        elif shortage.max_restart_s and response is not None:
            response.may_evict = True
            run.is_queued = self._resizer.grow_if_quick(job, shortage.own_tokens, shortage.max_restart_s, now)
        elif response is not None:
            grow = self._resizer.wait_to_grow if shortage.delays_restart else self._resizer.grow
            run.is_queued = any(grow(job, need, now) for need in run.fit.needs_for(shortage, response.generated_tokens))
            response.may_grow = run.is_queued
        if run.is_queued and response is not None and not response.has_begun and (shortage is None or response.earlier_prefill_s):
            run.progress.prefill_paused(now, response.earlier_prefill_s)

    def _grow_for_agents(self, run: AdmittedRequest, shortage: Shortage, response: SegmentedResponse) -> None:
        """Get overlapping agents a larger cache if that pays: now, or after the requests that delay a restart."""
        job, tool_calls, now = run.job, self._core.tool_calls, self._clock()
        need = CacheNeed(likely=shortage.own_tokens, ample=shortage.wanted_tokens)
        if not shortage.delayed_by:
            run.is_queued = tool_calls.request(job, need, shortage.lost_s, now)
        elif not (response.has_begun or response.is_failover):  # its client would see the stream stall
            run.is_queued = tool_calls.wait(job, need, shortage.lost_s, shortage.delayed_by, now)
        response.may_evict = not (run.is_queued and shortage.delayed_by)  # after a wait, it asks again

    async def _end_or_resume(self, run: AdmittedRequest, ending: HeldEnding, fingerprint: str) -> AsyncGenerator[HttpChunk]:
        """Yield the end of a response from vLLM or SGLang. If the server has cut it for lack of KV cache, prepare its next attempt.

        Raises ResponseCut if it cannot go on, and InvalidField if this worker has no memory for it.
        """
        job, progress, residency = run.job, run.progress, run.job.lease.residency
        counts, cut_tokens = ResponseEnd(progress.prompt_tokens, progress.completion_tokens, ending.choices_at_limit), 0
        size = self._readiness.size_of(job) if counts.choices_at_limit and residency.can_grow else None
        if size is not None:
            cut_tokens = run.fit.cut_tokens(size, residency.request_tokens, counts)
        if size is None or not cut_tokens or self._readiness.ends_at_cut(run, size, counts, cut_tokens):
            for chunk in ending.release():
                yield chunk
            return

        log.info("response_cut", model=job.model, request_id=run.request.request_id, context_tokens=cut_tokens)
        if (last := ending.drop()) is not None:
            yield last  # before it goes back to the queue, whose grant it would otherwise miss
        if ending.has_sent:
            job.record_output()
            can_continue = progress.can_continue and run.request.resume_policy is ResumePolicy.FAST
            try:
                run.resume = ending.next_start(counts.output_tokens, fingerprint, can_continue=can_continue)
            except ResponseCut:
                self._readiness.expect_retry(run, cut_tokens)
                if run.fit.needs_whole_limit:  # a further retry would get no more
                    raise _lacks_memory(job, cut_tokens) from None
                raise
        need = run.fit.need_after_cut(size, counts, cut_tokens, 0 if run.resume is None else run.resume.first_index)
        has_advanced, run.cut_tokens = cut_tokens > run.cut_tokens, cut_tokens
        if not (has_advanced and self._readiness.grow_after_cut(run, need)):
            raise _lacks_memory(job, cut_tokens)
        run.is_answered = False

    def _after_length(self, run: AdmittedRequest, loaded: ModelSpec) -> None:
        """Ask for a larger cache for later requests, if a response has filled that of a llama.cpp server that does not pause."""
        if run.fit.was_cut(loaded, run.progress.prompt_tokens, run.progress.completion_tokens):
            self._resizer.record_cut(run.job)

    def _check_same_model(self, run: AdmittedRequest, loaded: ModelSpec, differences: tuple[str, ...]) -> None:
        """Keep a paused response from going on with other weights or another kind of server. Raises HandedOver if its client has a part."""
        has_other_weights = bool({"engine", WEIGHTS, ADAPTER}.intersection(differences))
        if has_other_weights and run.ending is not None and run.ending.has_sent:
            raise HandedOver(self._core.node_id)
        if run.resume is None or run.resume.paused is None:
            return
        shares_cache = bool(self._host.loaded_spec(run.job).cache_tokens)
        if shares_cache == bool(loaded.cache_tokens) and not has_other_weights:
            return
        if run.has_begun:
            raise HandedOver(self._core.node_id)
        run.resume = replace(run.resume, paused=None)

    async def _puts_right(self, run: AdmittedRequest, loaded: ModelSpec, message: str) -> bool:
        """Put the cause of a rejection right if that is possible, and return whether the request is to be sent again."""
        if run.fit.gives_up_wish(loaded, message):
            run.is_answered = False
            return True
        if await self._readiness.grow_after_rejection(run, loaded, message):
            run.is_queued = True
            run.is_answered = False
            return True
        need = run.fit.need_after_rejection(loaded, message)
        if need is not None and self._grow(run, need):
            run.resume = run.resume and replace(run.resume, paused=None)
            return True
        run.is_answered = need is not None or not run.fit.lower_max_tokens(loaded, message)
        return not run.is_answered

    async def _put_right_or_raise(self, run: AdmittedRequest, loaded: ModelSpec, error: Exception) -> None:
        """Raise an engine's error as a RoostError, unless the request is to be sent again."""
        if not isinstance(error, RoostError):
            raise boundary.failure(run.job.model, error) from error
        if run.progress.tokens_here:
            raise error
        run.job.will_be_resent = isinstance(error, NotServedHere)
        if isinstance(error, InvalidField):
            if not await self._puts_right(run, loaded, error.problem):
                raise (error if run.fit.lacks_memory else error_for_client(loaded, error)) from error.__cause__
        elif not (isinstance(error, EngineFailed) and loaded.cache_tokens and is_cache_full(error.why)):
            raise error
        elif not await self._puts_right(run, loaded, error.why):
            problem = f"needs more than the {loaded.cache_tokens} tokens of KV cache that fit in memory; send fewer inputs at a time"
            raise InvalidField("input", problem) from error

    def _grow(self, run: AdmittedRequest, need: CacheNeed) -> bool:
        """Ask for a larger KV cache. Return whether the request gets one; it is then back in the queue."""
        if not self._resizer.grow(run.job, need, self._clock()):
            return False
        run.is_queued = True
        run.is_answered = False
        return True
