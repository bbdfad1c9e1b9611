"""Run requests: wait for a concurrency slot and a loaded model, stream the tokens, then release the slot and the model."""

import asyncio
import secrets
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from dataclasses import dataclass

from roost.cluster.errors import (
    DeadlineImpossible,
    EngineFailed,
    HandedOver,
    InvalidField,
    NoCapacity,
    Preempted,
    RoostError,
    UnknownModel,
)
from roost.cluster.model_spec import may_have_http_server
from roost.cluster.prefix import TextBytes
from roost.flow.stream_events import Phase, Progress
from roost.relay.routes import input_bytes_of
from roost.worker.context.request_fit import RequestFit
from roost.worker.core.jobs import Job, OpenPrompt
from roost.worker.core.request_status import waiting_status
from roost.worker.driver import EffectDriver
from roost.worker.engines.interface import (
    Exported,
)
from roost.worker.engines.server_flags import PRESETS_WITH_FAMILIES
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.execution.attempts import RequestAttempts
from roost.worker.execution.kv_transfer import PendingKvCache
from roost.worker.execution.preparation import ModelPreparation
from roost.worker.execution.readiness import AdmittedRequest
from roost.worker.execution.stream_recorder import StreamRecorder
from roost.worker.execution.waiters import Waiters
from roost.worker.hosting.model_host import ModelHost
from roost.worker.metrics import WorkerMetrics
from roost.worker.requests.generation import AcceptedEvent, GenerationEvent, GenerationRequest
from roost.worker.requests.progress import RequestProgress, ToolCallFinder, step_of


@dataclass(slots=True)
class RejectionCounter:
    """The context manager of `RequestRunner.count_rejections`. A class costs a request less CPU than a generator does."""

    reject: Callable[[str, str], None]
    model: str
    decision_id: str

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, RoostError):
            self.reject(self.model, self.decision_id)


class RequestRunner:
    """Takes each request from its admission to its last event."""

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
        self._host = host
        self._preparation = preparation
        self._waiters = waiters
        self._recorder = StreamRecorder(driver, metrics, clock=clock)
        self._attempts = RequestAttempts(driver, host, preparation, waiters, metrics, clock=clock)
        self._metrics = metrics
        self._clock = clock

    def count_rejections(self, model: str, decision_id: str) -> RejectionCounter:
        """Count a RoostError raised in the block as a rejected request, and report the rejection to the scheduler that routed it here."""
        return RejectionCounter(self._reject, model, decision_id)

    def _reject(self, model: str, decision_id: str) -> None:
        self._core.reject_decision(decision_id)
        self._count_rejection(model)

    async def generate(
        self, request: GenerationRequest, progress: RequestProgress | None = None, state: PendingKvCache | None = None
    ) -> AsyncGenerator[GenerationEvent | Exported]:
        """Run one request. Yield AcceptedEvent if it was asked for, StartedEvent for a stream, the chunks, then CompletedEvent or Exported.

        Closing the generator frees the slot within one token. `progress` is updated for `request_status`. For a migrated request, `state`
        resolves to the KV cache from the previous worker.

        Before the first event, raises UnknownModel, InvalidField, ModelTooLarge, NoCapacity or WorkerDraining. Afterwards, raises
        ModelLoadFailed, NoCapacity (memory is pinned or the engine is busy), InvalidField (engine-side checks) or EngineFailed. Raises
        DeadlineImpossible on arrival or at the end of queueing.
        """
        with self.count_rejections(request.model, request.decision_id):
            spec = self._core.catalogue.get(request.model)
            if spec.name in self._core.catalogue.retired:
                raise UnknownModel(request.model)
            origin = request.origin_for(spec)
            body = UpstreamBody(request.http, request.model, spec, origin, generation_id=request.generation_id, attempt=request.attempt)
            await self._preparation.preflight(spec, body)
        progress = progress or RequestProgress()
        prompt = None if origin.turn is None else OpenPrompt(origin.turn, request.hashes)
        job, fit, position = self._admit(request, body, progress, prompt)
        job.must_finish = request.must_finish
        job.prompt = prompt
        job.is_unstreamed = not request.http.is_stream
        job.can_reroute_urgently = request.can_reroute_urgently and not job.is_background
        job.input_bytes = TextBytes(input_bytes_of(request.http))
        job.has_output = request.is_background and request.generated.tokens > 0
        granted = self._waiters.wait(job)
        progress.accepted(job, request.generated.tokens)
        progress.approximate_because = request.generated.approximate_because
        run, result = AdmittedRequest(request, spec, body, job, fit, progress), "failed"
        try:
            is_waiting = request.reports_start and not granted.done()
            if (accepted := self._accepted(request, job, position, is_waiting=is_waiting)) is not None:
                run.known_fingerprint = accepted.fingerprint
                yield accepted
            await granted
            self._core.begin_turn(job, origin.turn, request.hashes, self._clock())
            self._driver.dispatch()
            if is_waiting:
                yield Progress(Phase.PREFILL)
            async with aclosing(self._attempts.stream(run, state)) as events:
                async for event in events:
                    yield event
            completed = self._recorder.complete(request, job, progress)
            result = "refused" if progress.is_rejected else "ok"
        except BaseException as error:
            result = self._record_failure(run, error)
            raise
        finally:
            run.release_adapter()
            job.has_failed = result in ("failed", "refused")
            self._waiters.release(job, is_ok=result == "ok")
            self._metrics.request_ended(job.model, result, self._clock() - job.accepted_at)
        yield completed  # after releasing the slot, so that a slow reader does not hold it

    def _record_failure(self, run: AdmittedRequest, error: BaseException) -> str:
        """Count an error against the model if it is at fault, and return the request's result for the metrics."""
        job, request_id = run.job, run.request.request_id
        if isinstance(error, EngineFailed):
            residency = job.lease.residency
            error.has_other_replica |= error.is_model_lost and self._core.cache.has_serving_sibling(residency)
            if not error.has_other_replica:
                self._core.failures.request_failed(job.model if error.is_model_lost else run.spec.name, request_id, error, self._clock())
            if error.is_model_lost:
                self._host.stops.mark_lost(residency, error.why)
        elif isinstance(error, InvalidField | NoCapacity | DeadlineImpossible):  # prompt too long, server busy, too late
            if isinstance(error, NoCapacity) and run.progress.is_granted:  # unusable free slots would attract more requests
                self._core.failures.request_failed(job.model, request_id, error, self._clock())
            return "refused"
        elif isinstance(
            error, HandedOver | Preempted | asyncio.CancelledError | GeneratorExit
        ):  # the caller has left, or moves to another worker
            return "cancelled"
        return "failed"

    def request_status(self, progress: RequestProgress) -> Progress:
        """Return a request's phase and progress. The phase is unknown until it is accepted."""
        if progress.job is None:
            return Progress(Phase.UNKNOWN)
        now = self._clock()
        return progress.running_status(now) or waiting_status(self._core, progress.job, now)

    def _admit(
        self, request: GenerationRequest, body: UpstreamBody, progress: RequestProgress, prompt: OpenPrompt | None
    ) -> tuple[Job, RequestFit, int]:
        """Queue the request, and start loading its model if needed. Return its job, its needs and its position in the queue."""
        progress.prefers_rerun, progress.is_repeatable = body.prefers_rerun, body.is_repeatable
        progress.repeats_plain_text = not may_have_http_server(body.spec.engine)
        step = step_of(body)
        if step.offers_tools:
            progress.tool_calls = ToolCallFinder()
        now = self._clock()
        position = self._core.arrivals.position(request, now, waited_s=request.waited_s)
        fit = RequestFit(body, request.generated.tokens)
        try:
            spec = self._core.catalogue.get(request.model)
            base = self._core.catalogue.get(spec.base) if spec.base else spec
            is_unknown = base.auto_size is None and base.preset in PRESETS_WITH_FAMILIES and self._core.fetches.must_fetch(base.name)
            need = fit.need_before_download() if is_unknown else fit.estimated_need(base)
            job = self._core.arrive(
                request,
                now,
                waited_s=request.waited_s,
                time_left_s=request.time_left_s,
                max_tokens=request.max_tokens,
                need=need,
                step=step,
                replica=request.replica,
                starts_replica=request.starts_replica,
                prompt=prompt,
            )
        except RoostError:
            self._count_rejection(request.model)
            raise
        self._metrics.record_lookup(job.model, job.cache_result)
        return job, fit, position

    def _accepted(self, request: GenerationRequest, job: Job, position: int, *, is_waiting: bool) -> AcceptedEvent | None:
        """Return the event for a request that is in the queue, if its caller needs it. It costs both sides a wake-up."""
        if not (request.reports_acceptance or request.reports_start):
            return None
        variant = self._core.catalogue.get(job.model).variant(request.model)
        model = job.adapter or job.model if variant is None else variant.name
        if not (request.reports_acceptance or is_waiting or model != request.model):
            return None
        return AcceptedEvent(
            request.request_id or secrets.token_hex(8),
            self._core.node_id,
            job.cache_result,
            position,
            fingerprint="" if job.adapter else self._host.fingerprint(job),  # an adapter's comes with StartedEvent
            model=model,
            is_waiting=is_waiting,
        )

    def _count_rejection(self, model: str) -> None:
        self._metrics.record_rejection(model if model in self._core.catalogue else "other")
        self._driver.dispatch()
