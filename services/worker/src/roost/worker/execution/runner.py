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
    RoostError,
    UnknownModel,
)
from roost.cluster.model_spec import engine_kind
from roost.relay.messages import HttpChunk
from roost.worker.context.request_fit import Remedy, RequestFit
from roost.worker.core.jobs import Job
from roost.worker.core.request_status import RequestStatus, waiting_status
from roost.worker.driver import EffectDriver
from roost.worker.engines import boundary
from roost.worker.engines.adapter_model import AdapterModel
from roost.worker.engines.interface import (
    Exported,
    GeneratedToken,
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
from roost.worker.requests.progress import RequestProgress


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
        self._metrics = metrics
        self._clock = clock

    def count_rejections(self, model: str, decision_id: str) -> RejectionCounter:
        """Count a RoostError raised in the block as a rejected request, and report the rejection to the scheduler that routed it here."""
        return RejectionCounter(self._reject, model, decision_id)

    def _reject(self, model: str, decision_id: str) -> None:
        self._core.reject_decision(decision_id)
        self._count_rejection(model)

    async def generate(  # noqa: C901, PLR0912, PLR0915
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
            if spec.name in self._core.catalogue.retired:
                raise UnknownModel(request.model)
            engine_input = _engine_input(request, spec)
            await self._preparation.preflight(spec, engine_input, request.max_tokens)
        job, sampling, position = self._admit(request)
        granted = self._waiters.wait(job)
        progress = progress or RequestProgress()
        progress.accepted(job, request.generated.first_index)
        progress.approximate_because = request.generated.approximate_because
        result, adapter = "failed", None
        try:
            accepted = self._accepted(request, job, sampling, position, is_waiting=request.reports_start and not granted.done())
            # Most callers of Forward need nothing from this event, and it would cost both sides a wake-up.
            if request.http is None or accepted.is_waiting or (request.reports_start and accepted.model != request.model):
                yield accepted
            await granted
            if accepted.is_waiting:
                yield DequeuedEvent()
            if (files := self._preparation.files) is not None and files.must_restart(job.lease.residency):
                await self._restart_for(job)
            fit = RequestFit(self._preparation.contexts, engine_input, sampling, request.generated.first_index)
            loaded = self._host.loaded_spec(job)
            remedy: Remedy | None = fit.before_start(loaded, is_idle=job.lease.residency.running == 1)
            while remedy is not None:  # again if the engine rejects the request for a length that can be put right
                if remedy is Remedy.RESTART:
                    if adapter is not None:
                        adapter.release()
                        adapter = None
                    await self._restart_for(job)
                if job.adapter and adapter is None:
                    adapter = await self._acquire_adapter(job, spec)
                if boundary.has_modes(base := self._host.model(job)) and await base.switch_for(engine_input):
                    remedy = Remedy.RESTART
                    continue
                progress.granted(self._clock(), job.lease.residency.ready_at)
                model, loaded, remedy = adapter or self._host.model(job), self._host.loaded_spec(job), None
                resume = await _attach_kv_cache(request.resume, state)
                try:
                    async with aclosing(boundary.start(model, engine_input, fit.sampling, resume)) as events:
                        async for event in events:
                            if isinstance(event, HttpChunk):
                                chunk = event if event.status < 400 else fit.after_response(loaded, event)
                                if isinstance(chunk, Remedy):
                                    remedy = chunk
                                    break
                                yield self._recorder.count_chunk(request, job, progress, chunk)
                            elif isinstance(event, GeneratedToken):
                                yield self._recorder.count_token(request, job, progress, event)
                            elif isinstance(event, Stalled):
                                self._recorder.handle_stall(request, job, progress, event)
                            elif (outgoing := self._recorder.handle_event(event, progress, accepted, model.fingerprint)) is not None:
                                yield outgoing
                except InvalidField as error:
                    if progress.tokens_here:
                        raise
                    remedy = fit.after_error(loaded, error)
                except RoostError:
                    raise
                except Exception as error:
                    raise boundary.failure(job.model, error) from error
            fit.finished(loaded, progress.reason, progress.prompt_tokens, progress.completion_tokens)
            completed = self._recorder.complete(request, job, progress)
            result = "refused" if progress.is_rejected else "ok"
        except EngineFailed as error:
            self._core.failures.request_failed(job.model if error.is_model_lost else spec.name, request.request_id, error, self._clock())
            if error.is_model_lost:
                self._host.mark_lost(job.lease.residency, error.why)
            raise
        except (InvalidField, NoCapacity, DeadlineImpossible) as error:  # rejections, not failures: prompt too long, server busy, too late
            result = "refused"
            if isinstance(error, NoCapacity) and progress.is_granted:  # unusable free slots would attract more requests
                self._core.failures.request_failed(job.model, request.request_id, error, self._clock())
            raise
        except (HandedOver, asyncio.CancelledError, GeneratorExit):  # the caller has disconnected or moves to another worker
            result = "cancelled"
            raise
        finally:
            if adapter is not None:
                adapter.release()
            self._waiters.release(job, is_ok=result == "ok")
            self._metrics.request_ended(job.model, result, self._clock() - job.accepted_at)
        yield completed  # after releasing the slot, so that a slow reader does not hold it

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
        return AcceptedEvent(
            request.request_id or secrets.token_hex(8),
            self._core.node_id,
            job.cache_result,
            position,
            seed=sampling.seed,
            fingerprint="" if job.adapter else self._host.fingerprint(job),  # an adapter's comes with StartedEvent
            resumed_from=request.generated.first_index,
            model=job.adapter or job.model,
            is_waiting=is_waiting,
        )

    async def _acquire_adapter(self, job: Job, spec: ModelSpec) -> AdapterModel:
        """Load the LoRA adapter of a request that is about to run. If the base model must restart for that, requeue the request."""
        while (adapter := await self._preparation.adapters_for(spec).acquire(self._core.catalogue.get(spec.name))) is None:
            await self._restart_for(job)
        return adapter

    async def _restart_for(self, job: Job) -> None:
        """Restart the request's model with the catalogue's present settings, and wait until the request may run again."""
        self._core.restart_for(job, self._clock())
        await self._waiters.wait(job)

    def _count_rejection(self, model: str) -> None:
        self._metrics.record_rejection(model if model in self._core.catalogue else "other")
        self._driver.dispatch()


def _engine_input(request: GenerationRequest, spec: ModelSpec) -> Input | UpstreamBody:
    """Return the engine's input for the request. Raises NotServedHere or InvalidField for an HTTP request that cannot be forwarded."""
    if request.http is None:
        return request.engine_input
    if engine_kind(spec.engine).routes is None:
        raise NotServedHere(f"{spec.name} runs on the {spec.engine} engine, which has no HTTP server", "call Generate")
    return UpstreamBody(request.http, request.model, spec, request.origin)


async def _attach_kv_cache(resume: Resume | None, state: PendingKvCache | None) -> Resume | None:
    return resume if resume is None or state is None else replace(resume, state=await state)
