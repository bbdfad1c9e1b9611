"""Run requests: wait for a concurrency slot and a loaded model, stream the tokens, then release the slot and the model."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from dataclasses import dataclass, replace

from roost.cluster.catalogue import ModelSpec
from roost.cluster.embedding import Input
from roost.cluster.errors import (
    DeadlineImpossible,
    EngineFailed,
    HandedOver,
    InvalidField,
    NoCapacity,
    NotServedHere,
    Preempted,
    RoostError,
    UnknownModel,
)
from roost.cluster.model_spec import engine_kind
from roost.relay.messages import HttpChunk
from roost.service.telemetry.logs import get_logger
from roost.worker.context.request_fit import RequestFit
from roost.worker.core.cache.residency import Cause
from roost.worker.core.jobs import Job
from roost.worker.core.request_status import RequestStatus, waiting_status
from roost.worker.driver import EffectDriver
from roost.worker.engines import boundary
from roost.worker.engines.adapter_model import AdapterModel
from roost.worker.engines.interface import (
    Exported,
    GeneratedToken,
    LoadedModel,
    Resume,
    Sampling,
    Stalled,
)
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.execution.kv_transfer import PendingKvCache
from roost.worker.execution.preparation import ModelPreparation
from roost.worker.execution.stream_recorder import StreamRecorder
from roost.worker.execution.waiters import Waiters
from roost.worker.hosting.model_host import ModelHost
from roost.worker.metrics import WorkerMetrics
from roost.worker.requests.generation import AcceptedEvent, DequeuedEvent, GenerationEvent, GenerationRequest
from roost.worker.requests.named_settings import with_settings
from roost.worker.requests.progress import RequestProgress

log = get_logger()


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


@dataclass(slots=True)
class _Run:
    """An admitted request. `spec` is the model or adapter that it names, and `adapter` its hold on that adapter."""

    request: GenerationRequest
    spec: ModelSpec
    engine_input: Input | UpstreamBody
    job: Job
    fit: RequestFit
    progress: RequestProgress
    adapter: AdapterModel | None = None

    def release_adapter(self) -> None:
        if self.adapter is not None:
            self.adapter.release()
            self.adapter = None


def lacks_adapter_cause(name: str) -> Cause:
    """Return the cause for restarting a server that cannot add an adapter while it runs."""
    return Cause("restarted", f"it was started without the adapter {name}")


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
    ) -> AsyncGenerator[GenerationEvent | Exported, None]:
        """Run one request. Yield AcceptedEvent, optionally StartedEvent, the tokens, then CompletedEvent (or Exported on migration).

        Closing the generator frees the slot within one token. `progress` is updated for `request_status`. For a migrated request, `state`
        resolves to the KV cache from the previous worker.

        Before the first event, raises UnknownModel, InvalidField, ModelTooLarge, NoCapacity or WorkerDraining. Afterwards, raises
        ModelLoadFailed, NoCapacity (memory is pinned or the engine is busy), InvalidField (engine-side checks) or EngineFailed. Raises
        DeadlineImpossible on arrival or at the end of queueing.
        """
        with self.count_rejections(request.model, request.decision_id):
            spec = self._core.catalogue.get(request.model)
            request = with_settings(request, spec.request_for(request.model))
            engine_input = self._engine_input(request, spec)
            await self._preparation.preflight(spec, engine_input, request.max_tokens, is_background=request.is_background)
        job, sampling, position = self._admit(request)
        granted, progress = self._waiters.wait(job), progress or RequestProgress()
        progress.accepted(job, request.generated.first_index)
        progress.approximate_because = request.generated.approximate_because
        fit = RequestFit(self._preparation.growth, engine_input, sampling, request.generated.first_index)
        run, result = _Run(request, spec, engine_input, job, fit, progress), "failed"
        try:
            if not granted.done():
                fit.before_wait(job)
            accepted = self._accepted(request, job, sampling, position, is_waiting=request.reports_start and not granted.done())
            # Most callers of Forward need nothing from this event, and it would cost both sides a wake-up.
            if request.http is None or accepted.is_waiting or (request.reports_start and accepted.model != request.model):
                yield accepted
            await granted
            if accepted.is_waiting:
                yield DequeuedEvent()
            async with aclosing(self._stream(run, accepted, state)) as events:
                async for event in events:
                    yield event
            completed = self._recorder.complete(request, job, progress)
            result = "refused" if progress.is_rejected else "ok"
        except BaseException as error:
            result = self._record_failure(run, error)
            raise
        finally:
            run.release_adapter()
            self._waiters.release(job, is_ok=result == "ok")
            self._metrics.request_ended(job.model, result, self._clock() - job.accepted_at)
        yield completed  # after releasing the slot, so that a slow reader does not hold it

    async def _stream(
        self, run: _Run, accepted: AcceptedEvent, state: PendingKvCache | None
    ) -> AsyncGenerator[GenerationEvent | Exported, None]:
        """Send a request to its model and yield the response. Send it again if it is rejected for a length that can be put right."""
        request, job, fit, progress, recorder = run.request, run.job, run.fit, run.progress, self._recorder
        self._preparation.encoders.before_request(job.model)
        await self._reconcile(run)
        fit.before_start(self._host.loaded_spec(job), job)
        is_answered = False
        while not is_answered:
            model = await self._ready_model(run)
            progress.granted(self._clock(), job.lease.residency.ready_at)
            loaded, resume, is_answered = self._host.loaded_spec(job), await _attach_kv_cache(request.resume, state), True
            try:
                async with aclosing(boundary.start(model, run.engine_input, fit.sampling, resume)) as events:
                    async for event in events:
                        if isinstance(event, HttpChunk):
                            if (chunk := event if event.status < 400 else fit.after_response(loaded, event)) is None:
                                is_answered = False
                                break
                            yield recorder.count_chunk(request, job, progress, chunk)
                        elif isinstance(event, GeneratedToken):
                            yield recorder.count_token(request, job, progress, event)
                        elif isinstance(event, Stalled):
                            recorder.handle_stall(request, job, progress, event)
                        elif (outgoing := recorder.handle_event(event, progress, accepted, model.fingerprint)) is not None:
                            yield outgoing
            except Exception as error:  # noqa: BLE001 - it is raised unless it can be put right
                _remedy_or_raise(run, loaded, error)
                is_answered = False
        fit.finished(loaded, progress.reason, progress.prompt_tokens, progress.completion_tokens)
        self._preparation.encoders.after_request(job.model, self._clock() - (job.granted_at or job.accepted_at), progress.prompt_tokens)

    async def _reconcile(self, run: _Run) -> None:
        """Restart the request's model if it does not run as planned."""
        if (cause := self._preparation.restart_cause(run.job.model)) is not None:
            await self._restart_for(run, cause)

    async def _ready_model(self, run: _Run) -> LoadedModel | AdapterModel:
        """Return the model or adapter to send a request to, after any restart for the context, slots, adapter or mode that it needs."""
        job, plans = run.job, self._preparation.plans
        if plans.restart_cause(job.model) is not None:
            await self._reconcile(run)
        while True:
            if job.adapter and run.adapter is None:
                run.adapter = await self._preparation.adapters.acquire(self._core.catalogue.get(run.spec.name))
                if run.adapter is None:
                    await self._restart_for(run, lacks_adapter_cause(run.spec.name))
                    continue
            if not boundary.has_modes(base := self._host.model(job)) or (embeds := await base.mode_for(run.engine_input)) is None:
                return run.adapter or self._host.model(job)
            plans.set_embeds(job.model, embeds=embeds)
            await self._reconcile(run)

    async def _restart_for(self, run: _Run, cause: Cause) -> None:
        """Restart the request's model with its present plan, and wait until the request may run again."""
        run.release_adapter()
        if not run.job.lease.residency.is_outdated:
            log.info("model_restarting", model=run.job.model, why=cause.detail)
        self._core.restart_for(run.job, self._clock(), cause)
        await self._waiters.wait(run.job)

    def _record_failure(self, run: _Run, error: BaseException) -> str:
        """Count an error against the model if it is at fault, and return the request's result for the metrics."""
        job, request_id = run.job, run.request.request_id
        if isinstance(error, EngineFailed):
            self._core.failures.request_failed(job.model if error.is_model_lost else run.spec.name, request_id, error, self._clock())
            if error.is_model_lost:
                self._host.mark_lost(job.lease.residency, error.why)
        elif isinstance(error, InvalidField | NoCapacity | DeadlineImpossible):  # prompt too long, server busy, too late
            if isinstance(error, NoCapacity) and run.progress.is_granted:  # unusable free slots would attract more requests
                self._core.failures.request_failed(job.model, request_id, error, self._clock())
            return "refused"
        elif isinstance(
            error, HandedOver | Preempted | asyncio.CancelledError | GeneratorExit
        ):  # the caller has left, or moves to another worker
            return "cancelled"
        return "failed"

    def request_status(self, progress: RequestProgress) -> RequestStatus | None:
        """Return a request's phase and progress, or None before it is accepted."""
        if progress.job is None:
            return None
        now = self._clock()
        return progress.running_status(now) or waiting_status(self._core, progress.job, now)

    def _admit(self, request: GenerationRequest) -> tuple[Job, Sampling, int]:
        """Queue the request, and start loading its model if needed. Return the queue entry, sampling parameters and queue position."""
        if request.http is not None:
            sampling = Sampling(0, request_id=request.request_id)  # the body has the parameters
        else:
            with self.count_rejections(request.model, request.decision_id):
                sampling = request.sampling_for(self._core.catalogue.get(request.model))
        if sampling.seed is None and sampling.temperature > 0:
            sampling = replace(sampling, seed=secrets.randbits(32))
        now = self._clock()
        position = self._core.position(request, now, waited_s=request.waited_s)
        try:
            job = self._core.arrive(request, now, waited_s=request.waited_s, time_left_s=request.time_left_s, max_tokens=request.max_tokens)
        except RoostError:
            self._count_rejection(request.model)
            raise
        self._metrics.record_lookup(job.model, job.cache_result)
        return job, sampling, position

    def _accepted(self, request: GenerationRequest, job: Job, sampling: Sampling, position: int, *, is_waiting: bool) -> AcceptedEvent:
        variant = self._core.catalogue.get(job.model).variant(request.model)
        return AcceptedEvent(
            request.request_id or secrets.token_hex(8),
            self._core.node_id,
            job.cache_result,
            position,
            seed=sampling.seed,
            fingerprint="" if job.adapter else self._host.fingerprint(job),  # an adapter's comes with StartedEvent
            resumed_from=request.generated.first_index,
            model=job.adapter or job.model if variant is None else variant.name,
            is_waiting=is_waiting,
        )

    def _count_rejection(self, model: str) -> None:
        self._metrics.record_rejection(model if model in self._core.catalogue else "other")
        self._driver.dispatch()

    def _engine_input(self, request: GenerationRequest, spec: ModelSpec) -> Input | UpstreamBody:
        """Return the engine's input for the request. Raises UnknownModel, NotServedHere or InvalidField."""
        if spec.name in self._core.catalogue.retired:
            raise UnknownModel(request.model)
        if request.http is None:
            return request.engine_input
        if engine_kind(spec.engine).routes is None:
            raise NotServedHere(f"{spec.name} runs on the {spec.engine} engine, which has no HTTP server", "call Generate")
        return UpstreamBody(request.http, request.model, spec, request.origin)


def _remedy_or_raise(run: _Run, loaded: ModelSpec, error: Exception) -> None:
    """Raise an engine's error as a RoostError, unless the request is to be sent again."""
    if isinstance(error, InvalidField) and not run.progress.tokens_here:
        run.fit.after_error(loaded, error)
    elif isinstance(error, RoostError):
        raise error
    else:
        raise boundary.failure(run.job.model, error) from error


async def _attach_kv_cache(resume: Resume | None, state: PendingKvCache | None) -> Resume | None:
    return resume if resume is None or state is None else replace(resume, state=await state)
