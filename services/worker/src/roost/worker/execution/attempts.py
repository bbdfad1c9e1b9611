"""Send a granted request to its model as many times as its response takes.

It is sent again after each segment of a paused response, and after a rejection that a larger KV cache or a lower limit puts right. In
between, it may go back to the queue: for a restart, or until other requests have freed some of the cache.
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
    RoostError,
)
from roost.cluster.fingerprints import ADAPTER, WEIGHTS, difference
from roost.cluster.model_spec import COMMAND, LLAMA_SERVER
from roost.cluster.replica import log_fields
from roost.flow.stream_events import FinishReason
from roost.infra.telemetry.logs import get_logger
from roost.relay.routes import HttpChunk
from roost.worker.context.overflow import exceeded_context, is_cache_full
from roost.worker.context.request_fit import error_for_client, message_of_response, response_for_client
from roost.worker.core.jobs import Job
from roost.worker.core.memory.options import STEP_TOKENS, CacheNeed
from roost.worker.driver import EffectDriver
from roost.worker.engines import boundary
from roost.worker.engines.interface import Exported, Finished, Paused, PrefillDone, PrefillProgress, Resume, Stalled
from roost.worker.engines.upstream.segments import SegmentedResponse
from roost.worker.execution.admitted import AdmittedRequest
from roost.worker.execution.cache_user import JobCacheUser
from roost.worker.execution.kv_transfer import PendingKvCache
from roost.worker.execution.preparation import ModelPreparation
from roost.worker.execution.readiness import ReplicaReadiness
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

    async def stream(  # noqa: C901, PLR0912 - one loop, because each generator costs every token some CPU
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
            try:
                async with aclosing(boundary.start(model, run.body, request.request_id, run.resume)) as events:
                    async for event in events:
                        if isinstance(event, HttpChunk):
                            if event.status >= 400 and self._puts_right(run, loaded, message_of_response(event)):
                                break
                            chunk = event if event.status < 400 or run.fit.lacks_memory else response_for_client(loaded, event)
                            yield recorder.count_chunk(request, job, progress, chunk)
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
                self._put_right_or_raise(run, loaded, error)
            if is_leaving:
                self._leave_silent_replica(run)
            elif paused is not None:
                self._pause(run, paused)
            elif run.is_answered and progress.reason is FinishReason.LENGTH and not loaded.cache_tokens:
                self._after_cut(run, loaded)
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

    def _after_cut(self, run: AdmittedRequest, loaded: ModelSpec) -> None:
        """Ask for a larger cache for later requests, if a response has filled that of a server that does not pause."""
        progress = run.progress
        tokens = progress.prompt_tokens + progress.completion_tokens
        residency = run.job.lease.residency
        is_full = residency.has_paged_cache and not residency.can_hold(tokens + STEP_TOKENS)
        residency.has_cut_response |= is_full or run.fit.has_given_up_wish
        if is_full or run.fit.was_cut(loaded, progress.prompt_tokens, progress.completion_tokens):
            self._resizer.record_cut(run.job)

    def _check_same_model(self, run: AdmittedRequest, loaded: ModelSpec, differences: tuple[str, ...]) -> None:
        """Keep a paused response from going on with other weights or another kind of server. Raises HandedOver if its client has a part."""
        if run.resume is None or run.resume.paused is None:
            return
        shares_cache = bool(self._host.loaded_spec(run.job).cache_tokens)
        if shares_cache == bool(loaded.cache_tokens) and not {"engine", WEIGHTS, ADAPTER}.intersection(differences):
            return
        if run.has_begun:
            raise HandedOver(self._core.node_id)
        run.resume = replace(run.resume, paused=None)

    def _puts_right(self, run: AdmittedRequest, loaded: ModelSpec, message: str) -> bool:
        """Put the cause of a rejection right if that is possible, and return whether the request is to be sent again."""
        if run.fit.gives_up_wish(loaded, message):
            run.is_answered = False
            return True
        if self._grows_server(run, loaded, message):
            run.is_queued = True
            run.is_answered = False
            return True
        need = run.fit.need_after_rejection(loaded, message)
        if need is not None and self._grow(run, need):
            run.resume = run.resume and replace(run.resume, paused=None)
            return True
        run.is_answered = need is not None or not run.fit.lower_max_tokens(loaded, message)
        return not run.is_answered

    def _grows_server(self, run: AdmittedRequest, loaded: ModelSpec, message: str) -> bool:
        """Restart a vLLM or SGLang server that has rejected a request for its context, if a larger one may hold it. Return whether."""
        run.fit.lacks_memory = False
        if loaded.auto_size is None or not loaded.auto_size.size_bytes or (exceeded := exceeded_context(message)) is None:
            return False
        need = run.fit.paged_need_after_rejection(self._readiness.size_of(run.job) or loaded.auto_size, *exceeded)
        if need is None:
            return False
        run.fit.lacks_memory = not self._core.growth.grow(run.job, need, exceeded[0], self._clock())
        return not run.fit.lacks_memory

    def _put_right_or_raise(self, run: AdmittedRequest, loaded: ModelSpec, error: Exception) -> None:
        """Raise an engine's error as a RoostError, unless the request is to be sent again."""
        if not isinstance(error, RoostError):
            raise boundary.failure(run.job.model, error) from error
        if run.progress.tokens_here:
            raise error
        run.job.will_be_resent = isinstance(error, NotServedHere)
        if isinstance(error, InvalidField):
            if not self._puts_right(run, loaded, error.problem):
                raise (error if run.fit.lacks_memory else error_for_client(loaded, error)) from error.__cause__
        elif not (isinstance(error, EngineFailed) and loaded.cache_tokens and is_cache_full(error.why)):
            raise error
        elif not self._puts_right(run, loaded, error.why):
            problem = f"needs more than the {loaded.cache_tokens} tokens of KV cache that fit in memory; send fewer inputs at a time"
            raise InvalidField("input", problem) from error

    def _grow(self, run: AdmittedRequest, need: CacheNeed) -> bool:
        """Ask for a larger KV cache. Return whether the request gets one; it is then back in the queue."""
        if not self._resizer.grow(run.job, need, self._clock()):
            return False
        run.is_queued = True
        run.is_answered = False
        return True
