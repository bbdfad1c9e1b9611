"""`Router`: a cluster's client that also runs inference requests, for the gateway and for tools that go around it."""

import asyncio
import random
import secrets
import uuid
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, Unpack

import grpc

from roost.client.client import RoostClient
from roost.client.codec import decision_from_wire
from roost.client.errors import ClusterUnreachable
from roost.client.results import Decision
from roost.client.transport.channels import CannotConnect, ChannelCache
from roost.cluster.conversations import describe
from roost.cluster.decision import LastWorker, PlacementRequest
from roost.cluster.errors import InvalidField, UnknownModel
from roost.cluster.limits import GENERATION_ID_BYTES
from roost.cluster.names import check_model_name
from roost.cluster.prefix import PromptHashes, hash_prompt, hash_session
from roost.cluster.rng import Rng
from roost.cluster.tracking.run_times import UNKNOWN_RUN, RunTimes
from roost.flow.config import BACKGROUND_WAIT_S, MAX_ATTEMPTS, SILENCE_S, WAITING_SILENCE_S, FlowConfig
from roost.flow.effects import CallScheduler
from roost.flow.flow import Flow
from roost.flow.known_workers import KnownWorker, KnownWorkers, LastWorkers
from roost.flow.schedulers import LOCAL_CLUSTER, Target, parse_target
from roost.flow.stream_events import Completed, ResumePolicy
from roost.gateway.router.messages import Event, Forward, RouteOptions, envelope_of
from roost.gateway.router.run import GenerationRun
from roost.gateway.router.schedule_stream import PendingSchedule, ScheduleStreams
from roost.infra.codec.decisions import request_to_wire
from roost.infra.peer_network import address_for_client
from roost.infra.tls import TlsFiles
from roost.relay.routes import HttpChunk, input_bytes_of
from roost.v1 import scheduler_pb2, worker_pb2
from roost.v1.scheduler_pb2_grpc import SchedulerStub
from roost.v1.worker_pb2_grpc import WorkerStub


class Router(RoostClient):
    """Routes requests to workers. It remembers which workers have served each model and conversation, and how long requests take.

    - `draw_id`: generates a request's secret ID of 16 random bytes, which stays the same across retries.
    - `dial_decider`: opens the channels of the schedulers' routing streams.
    - `names_workers`: whether a request's error says which worker failed.

    The other options are those of `RoostClient`. A request without a timeout has `long_timeout_s`, which restarts for as long as its
    worker is downloading the model.
    """

    def __init__(
        self,
        targets: Sequence[str] | str = LOCAL_CLUSTER,
        *,
        tls: TlsFiles | None = None,
        rng: Rng | None = None,
        draw_id: Callable[[], bytes] = lambda: secrets.token_bytes(GENERATION_ID_BYTES),
        dial_decider: Callable[[str], grpc.aio.Channel] | None = None,
        names_workers: bool = True,
        **options: Any,
    ) -> None:
        super().__init__(targets, tls=tls, **options)
        self._names_workers = names_workers
        self._rng: Rng = rng or random.Random()  # noqa: S311 - only retry jitter
        self._draw_id = draw_id
        self._stream_channels = self._channels if dial_decider is None else ChannelCache(dial_decider, tls=tls)
        self._schedule_streams = ScheduleStreams(self._stream_channels, self._add_sidecars)
        self._run_times = RunTimes()
        self._known_workers: KnownWorkers[Decision] = KnownWorkers()
        self._last_workers: LastWorkers[Decision] = LastWorkers()

    async def close(self) -> None:
        await self._prober.close()
        await self._schedule_streams.close()
        await self._stream_channels.close()
        await super().close()

    def forward(self, model: str, forward: Forward, **options: Unpack[RouteOptions]) -> AsyncGenerator[Event | HttpChunk]:
        """Run an HTTP request on a worker. Yield Scheduled for each attempt, the response as HttpChunks, and finally Completed.

        Progress is yielded every second while the request waits. If its worker rejects it, fails or is silent for `silence_s`, another is
        tried. A new HTTP response then starts, which the caller must join to the output that it has. If no scheduler is reachable or there
        is no capacity, the router retries until the request's deadline.

        Closing the iterator cancels the request. Raises the errors of `schedule`, and NoWorkerTookIt, GenerationInterrupted, CallTimedOut,
        EngineFailed, ModelLoadFailed and NotServedHere.
        """
        envelope = envelope_of(model, options.get("request_id") or uuid.uuid4().hex, self._draw_id(), options)
        config = self._flow_config(model, forward, options)
        prefix, session = hash_prompt(forward.prompt_start), hash_session(forward.session)

        # A conversation's next turn goes back to the worker that has its KV cache, unless the scheduler knows better.
        turn = describe(model, options.get("owner", envelope.tenant), prefix)
        last = None
        if turn is not None:
            envelope.prefix_blocks.extend(prefix.blocks)
            envelope.prefix_bytes = prefix.length
            envelope.session = session
            last = self._last_workers.take(turn, prefix)
        if last is not None and (last.model in config.unfit_models or config.max_attempts == 1):  # that worker may have gone
            last = None

        def recall(excluded: frozenset[str]) -> Decision | None:
            known = self._last_workers.if_usable(last, excluded) or self._known_workers.recall(model, excluded)
            return None if known is None else known.again(envelope.request_id)

        def call_scheduler(effect: CallScheduler[Target]) -> PendingSchedule:
            self._prober.ensure_probing()
            request = _schedule_request(envelope, model, prefix, effect, self._last_workers.if_usable(last, effect.excluded))
            request.session = session
            request.input_bytes = input_bytes_of(forward.http)
            return self._schedule_streams.submit(effect.target, request)

        def on_completed(completed: Completed) -> None:
            if flow.decision is not None:
                self._known_workers.record(model, flow.decision, completed.cache)
                if turn is not None and not envelope.background:
                    self._last_workers.record(turn, flow.decision)
            if not (completed.resumes or envelope.background):  # a resumed response's timings cover only its last part
                self._run_times.record(model, completed.timings.served_s, completed.usage.completion_tokens, envelope.max_tokens)

        clock = asyncio.get_running_loop().time
        expected = self._run_times.estimate(model, envelope.max_tokens, clock()) if config.has_deadline else UNKNOWN_RUN
        flow: Flow[Target, Decision] = Flow(config, self._schedulers, self._rng, clock(), run=expected, recall=recall)
        run = GenerationRun(flow, call_scheduler, self.worker_channels, options.get("on_pause", lambda _: None), forward)
        return run.events(envelope, on_completed, lambda: self._run_times.record_miss(model, clock()))

    def _flow_config(self, model: str, forward: Forward, options: RouteOptions) -> FlowConfig:
        timeout_s = options.get("timeout_s")
        background_wait_s = 0.0
        if options.get("background"):
            background_wait_s = options.get("background_wait_s") or BACKGROUND_WAIT_S
        scheduler_timeout_s = self._timeout_s
        if self._known_workers.has_workers(model):  # the request can do without a scheduler, so it waits less for a silent one
            scheduler_timeout_s = min(scheduler_timeout_s, WAITING_SILENCE_S)
        return FlowConfig(
            timeout_s or self._long_timeout_s + background_wait_s,
            is_timeout_explicit=bool(timeout_s),
            max_attempts=options.get("max_attempts", MAX_ATTEMPTS),
            may_wait=options.get("allow_queueing", True),
            scheduler_timeout_s=scheduler_timeout_s,
            resume=options.get("resume", ResumePolicy.FAST),
            silence_s=options.get("silence_s", SILENCE_S),
            path=forward.http.path,
            unfit_models=options.get("unfit_models", ()),
            background_wait_s=background_wait_s,
            names_workers=self._names_workers,
            mobility=forward.mobility,
        )

    def known_workers(self) -> list[KnownWorker]:
        """Return the workers that the router would call if no scheduler responded."""
        return [KnownWorker(name, each.worker_id, each.worker_address, each.model) for name, each in self._known_workers.items()]

    def add_known_workers(self, workers: Iterable[KnownWorker]) -> None:
        """Take over the `known_workers` of an earlier router, such as before a restart."""
        for each in workers:
            wire = scheduler_pb2.ScheduleResponse(worker_id=each.worker_id, worker_address=each.address, model=each.chosen)
            self._known_workers.record(each.name, decision_from_wire(wire), None)

    async def expire_model(self, model: str, *, caller: str = "", keep_s: float = 0.0) -> None:
        """Tell the workers that hold `model` that `caller` is done with it in `keep_s` seconds. Any client may call this.

        Each worker unloads the model once it is idle and no other caller has used it lately, unless it is pinned or has `min_copies`. A
        group stands for all its models, and a LoRA adapter for its base model. Workers that are unreachable are skipped.

        Raises InvalidField, UnknownModel, ClusterUnreachable.
        """

        async def expire(worker_id: str, address: str, name: str) -> None:
            with suppress(CannotConnect, TimeoutError, grpc.aio.AioRpcError):
                async with asyncio.timeout(self._timeout_s), self.worker_channels.lease(worker_id, address) as channel:
                    if keep_s:
                        await WorkerStub(channel).KeepModel(worker_pb2.KeepModelRequest(model=name, caller=caller, keep_s=keep_s))
                    else:
                        await WorkerStub(channel).ExpireModel(worker_pb2.ExpireModelRequest(model=name, caller=caller))

        # The scheduler may not know yet of a replica that has just served this client.
        replicas = {
            (each.worker_id, each.worker_address, each.model or model) for name, each in self._known_workers.items() if name == model
        }
        try:
            replicas |= await self._find_replicas(check_model_name(model), set())
        except ClusterUnreachable, UnknownModel:  # a restarted scheduler learns the workers' models late
            if not replicas:
                raise
        await asyncio.gather(*(expire(worker_id, address, name) for worker_id, address, name in replicas if address))

    async def _find_replicas(self, model: str, seen: set[str]) -> set[tuple[str, str, str]]:
        """Return the worker, its address and the model name of each replica behind a model, alias, adapter or group."""
        seen.add(model)
        request = scheduler_pb2.GetClusterStateRequest(model=model)
        wire = await self._caller.call(lambda channel: SchedulerStub(channel).GetClusterState, request, timeout_s=self._timeout_s)
        replicas = {(worker.report.node_id, address_for_client(worker.report), model) for worker in wire.workers}
        for name in [name for view in wire.models for name in (view.model.base, *view.model.group.models) if name]:
            if name not in seen:
                with suppress(UnknownModel):  # a group may list a model that no worker serves now
                    replicas |= await self._find_replicas(name, seen)
        return replicas

    def _add_sidecars(self, sidecars: Sequence[str]) -> None:
        """Remember the fallback schedulers (per-worker sidecars) that the central scheduler advertises. Skip invalid addresses."""
        for sidecar in sidecars:
            with suppress(InvalidField):
                self._schedulers.add_sidecars([parse_target(sidecar, "sidecar")])


def _schedule_request(
    envelope: worker_pb2.RequestEnvelope, model: str, prefix: PromptHashes, effect: CallScheduler[Target], last: Decision | None
) -> scheduler_pb2.ScheduleRequest:
    """Build the scheduling request for one attempt. `last` routed the turn before it. Raises InvalidField."""
    last_worker = None
    if last is not None and not (envelope.background or effect.has_output or last.model in effect.failed_models):
        last_worker = LastWorker(last.worker_id, last.worker_address, last.model)
    request = PlacementRequest(
        request_id=envelope.request_id,
        model=effect.model or model,
        priority=envelope.priority,
        prompt_tokens=effect.prompt_tokens,
        max_tokens=envelope.max_tokens,
        deadline_s=effect.deadline_s,
        excluded=effect.excluded,
        may_queue=effect.may_wait,
        prefix=prefix.blocks,
        prefix_bytes=prefix.length,
        failed_models=effect.failed_models,
        is_background=envelope.background,
        is_continued=envelope.background and effect.has_output,
        last_worker=last_worker,
        owner=envelope.owner if envelope.HasField("owner") else None,
    )
    wire = request_to_wire(request)
    wire.traceparent = envelope.traceparent
    wire.tenant, wire.asked_priority = envelope.tenant, envelope.asked_priority
    return wire
