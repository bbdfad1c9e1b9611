"""Record what an engine sends for a request in the request's progress, the metrics and the worker's measured timings."""

from collections.abc import Callable

from roost.cluster.errors import (
    EngineFailed,
    HandedOver,
)
from roost.cluster.prefix import MIN_SAVED_TOKENS
from roost.cluster.replica import log_fields
from roost.cluster.worker_state import PromptCacheUse
from roost.infra.telemetry.logs import get_logger
from roost.relay.prompt_reuse import PromptReuse
from roost.relay.routes import MISSING_ROUTE_STATUSES, HttpChunk, is_translated
from roost.worker.core.jobs import Job
from roost.worker.driver import EffectDriver
from roost.worker.engines.interface import (
    Finished,
    Stalled,
)
from roost.worker.metrics import WorkerMetrics
from roost.worker.requests.generation import (
    CompletedEvent,
    GenerationRequest,
)
from roost.worker.requests.progress import RequestProgress

log = get_logger()


class StreamRecorder:
    """Records engine events and returns the events for the client. One instance serves all requests, whose state is `RequestProgress`."""

    def __init__(self, driver: EffectDriver, metrics: WorkerMetrics, *, clock: Callable[[], float]) -> None:
        self._driver = driver
        self._core = driver.core
        self._metrics = metrics
        self._clock = clock

    def record_finish(self, job: Job, progress: RequestProgress, finished: Finished) -> None:
        """Record an engine's last event: the finish reason, the token counts and the use of its prefix cache."""
        reuse = finished.reuse
        progress.finished(finished.reason, finished.prompt_tokens, finished.completion_tokens)
        progress.cached_tokens = 0 if reuse is None else max(0, reuse.reused)
        progress.is_estimate = finished.is_estimate
        progress.reported_prefill_s = finished.prefill_s
        if reuse is not None and min(reuse.reused, reuse.recomputed) >= 0 and reuse.reused + reuse.recomputed >= MIN_SAVED_TOKENS:
            progress.prompt_cache = PromptCacheUse(reuse.reused + reuse.recomputed, reuse.reused, finished.cache_miss)
        self._record_prefill(job, finished.prompt_token_s, reuse)

    def _record_prefill(self, job: Job, token_s: float, reuse: PromptReuse | None) -> None:
        """Record what a server has said of a request's prefill. `token_s` is 0.0 if it has not timed that."""
        job.prompt_token_s = token_s
        job.may_cache_prompt = reuse is not None and not token_s
        if token_s:
            self._core.times.record_prefill(job.model, token_s)
        if reuse is not None and reuse.reused >= 0:
            self._metrics.prefilled(job.model, reuse.reused, reuse.recomputed)

    def handle_stall(self, request: GenerationRequest, job: Job, progress: RequestProgress, stall: Stalled) -> None:
        """Report a hung engine to the schedulers, unless another replica here serves its model.

        If the request can fail over, raise EngineFailed so that its client resumes it on that replica, or else HandedOver.
        """
        log.warning("engine_silent", **log_fields(job.replica), why=stall.why, request_id=request.request_id)
        error = EngineFailed(job.model, stall.why, has_other_replica=self._core.cache.has_serving_sibling(job.lease.residency))
        if not error.has_other_replica:
            self._core.failures.stalled(job.model, error, self._clock())
            self._driver.dispatch()
        if request.can_fail_over_on_stall and progress.is_plain_text:
            raise error if error.has_other_replica and progress.tokens else HandedOver(self._core.node_id)

    def count_chunk(self, request: GenerationRequest, job: Job, progress: RequestProgress, chunk: HttpChunk) -> HttpChunk:
        """Record the tokens in a chunk of a forwarded response, and return the chunk."""
        progress.is_plain_text = chunk.is_plain_text
        progress.is_rejected |= chunk.status >= 400
        if chunk.status in MISSING_ROUTE_STATUSES:
            job.will_be_resent = is_translated(request.http.path)
        if progress.tool_calls is not None:
            progress.tool_calls.feed(chunk.body)
        if chunk.tokens:
            self._record_tokens(request, job, progress, chunk.tokens)
        return chunk

    def _record_tokens(self, request: GenerationRequest, job: Job, progress: RequestProgress, count: int) -> None:
        """Record `count` new tokens in `progress` and the metrics."""
        now = self._clock()
        index = progress.token(now, count)
        before = request.generated
        if index == before.tokens:
            self._core.first_token(job, now)
            self._driver.dispatch()
        if before.handed_over_s is not None and index == before.tokens:
            self._metrics.record_migration_pause(
                job.model, before.handed_over_s + progress.first_token_s, used_kv_cache=progress.used_kv_cache
            )
        if index == 0 and not job.is_unstreamed:
            self._metrics.first_token(job.model, job.cache_result, progress.first_token_s)
        self._metrics.generated(job.model, count)

    def complete(self, request: GenerationRequest, job: Job, progress: RequestProgress) -> CompletedEvent:
        """Record the end of a stream and return its last event. Raises EngineFailed if the engine gave no finish reason."""
        if progress.reason is None:
            raise EngineFailed(job.model, "the stream ended without a finish reason")
        times = progress.times(self._clock())
        job.answer_tokens = progress.tokens_here
        job.is_one_piece = progress.is_one_piece
        job.is_restored = progress.used_kv_cache
        if progress.prompt_cache is not None:
            self._core.report_prompt_cache(job, request.decision_id, progress.prompt_cache)
            job.cached_tokens = progress.prompt_cache.cached_tokens
            if progress.prompt_cache.miss is not None:
                self._metrics.kv_cache.prompt_missed(job.model, progress.prompt_cache.miss.reason)
        if job.is_unstreamed and progress.tokens and (times.decode_s or progress.tokens_here == 1):
            self._metrics.first_token(job.model, job.cache_result, times.load_s + times.queued_s + times.prefill_s)
        job.prompt_tokens = progress.prompt_tokens
        job.tokens = progress.prompt_tokens + progress.completion_tokens
        job.calls_tool = progress.tool_calls is not None and progress.tool_calls.is_found
        if job.deadline is not None:
            job.deadline.tokens = progress.tokens_here
        self._metrics.generated(job.model, max(0, progress.completion_tokens - progress.tokens))  # one chunk may carry several tokens
        completed = CompletedEvent(
            progress.reason,
            progress.prompt_tokens,
            progress.completion_tokens,
            times,
            job.cache_result,
            resumes=request.generated.resumes + (0 if request.resume is None else 1),
            approximate_because=progress.approximate_because,
            cached_tokens=min(progress.cached_tokens, progress.prompt_tokens),
            is_estimate=progress.is_estimate,
        )
        self._metrics.completed(job.model, completed, progress.tokens_here)
        return completed
