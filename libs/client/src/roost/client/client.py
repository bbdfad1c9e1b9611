"""`RoostClient`: schedule requests, stream generations, and operate a cluster."""

import asyncio
import math
import random
import secrets
import uuid
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing, suppress
from functools import partial
from types import TracebackType
from typing import Any, Self, Unpack, cast

import grpc

from roost.client.admin import AdminClient
from roost.client.codec import (
    ModelListDecoder,
    cluster_state_from_wire,
    decision_from_wire,
    forecast_from_wire,
    outcome_from_wire,
    planned_from_wire,
)
from roost.client.collector import EventCollector
from roost.client.decision_search import DecisionSearch
from roost.client.errors import ClusterUnreachable
from roost.client.explain import ExplainedDecision, explained_from_wire
from roost.client.forwarding import Forward
from roost.client.generation import GenerationRun
from roost.client.records import RecordsClient
from roost.client.requests import MAX_INT32, GenerateOptions, generate_request
from roost.client.results import (
    ClusterState,
    Completed,
    Decision,
    Event,
    Generation,
    ModelForecast,
    ModelSnapshot,
    PlannedStep,
    WorkerOutcome,
)
from roost.client.transport.channels import CannotConnect, ChannelCache
from roost.client.transport.cluster_caller import ClusterCaller, SchedulerProber, Unary
from roost.client.transport.revoked_workers import RevokedWorkers
from roost.client.transport.schedule_stream import PendingSchedule, ScheduleStreams
from roost.client.transport.targets import LOCAL_CLUSTER, Target, parse_schedulers, parse_target
from roost.client.transport.worker_channels import WorkerChannels
from roost.cluster.chat import Prompt
from roost.cluster.conversations import describe
from roost.cluster.embedding import Embedding, Input
from roost.cluster.errors import InvalidField, UnknownModel
from roost.cluster.limits import GENERATION_ID_BYTES
from roost.cluster.mobility import Mobility
from roost.cluster.names import check_model_name
from roost.cluster.prefix import PromptHashes, hash_prompt, hash_session, hash_text
from roost.cluster.tracking.run_times import UNKNOWN_RUN, RunTimes
from roost.flow.config import (
    BACKGROUND_WAIT_S,
    DEFAULT_TIMEOUT_S,
    MAX_ATTEMPTS,
    SCHEDULER_FAILOVER_S,
    SILENCE_S,
    WAITING_SILENCE_S,
    FlowConfig,
)
from roost.flow.effects import CallScheduler
from roost.flow.flow import Flow
from roost.flow.known_workers import KnownWorker, KnownWorkers
from roost.flow.last_workers import LastWorkers
from roost.flow.schedulers import SchedulerPool
from roost.flow.stream_events import ResumePolicy
from roost.placement.request import LastWorker, PlacementRequest
from roost.placement.rng import Rng
from roost.relay.messages import HttpChunk
from roost.relay.sizes import input_bytes_of
from roost.service.codec.decisions import request_to_wire
from roost.service.peer_network import address_for_client
from roost.service.rpc.channels import open_channel
from roost.service.tls import TlsFiles
from roost.v1 import coordinator_pb2, scheduler_pb2, worker_pb2
from roost.v1.coordinator_pb2_grpc import CoordinatorStub
from roost.v1.scheduler_pb2_grpc import SchedulerStub
from roost.v1.worker_pb2_grpc import WorkerStub


class RoostClient:
    """An async client for a Roost cluster. Use it as an async context manager. One client can serve many concurrent calls.

    - `targets`: one or more HOST:PORT, as a sequence or separated by commas or spaces. They are tried in order, starting with the last that
      responded. With `roost://COORDINATORS/SIDECARS` (two comma-separated lists), the client fails over to the sidecars (per-worker
      schedulers) while no coordinator responds. It also learns sidecars from coordinators.
    - `timeout_s`: the limit for ordinary calls. Generations and model loads use `long_timeout_s`; a generation's timeout
      restarts for as long as its worker is downloading the model.
    - `tls`: used for both schedulers and workers. An unusable file raises `CannotStart`.
    - `draw_id`: generates a request's secret ID of 16 random bytes, which stays the same across retries.
    - `dial_worker`, `dial_decider`: custom gRPC channel factories for workers and for schedulers' routing streams.
    - `names_workers`: whether a generation's error says which worker failed.
    - `on_behalf_of`: with a gateway's credential, the operator for whom it makes admin calls.

    `admin` manages the cluster's models, keys and tenants. A server's rejection raises one of `roost.cluster.errors`, and any other gRPC
    status raises `RemoteError`. Client-side failures raise one of `roost.client.errors`.
    """

    def __init__(  # noqa: PLR0913 - independent options with defaults
        self,
        targets: Sequence[str] | str = LOCAL_CLUSTER,
        *,
        timeout_s: float = 10.0,
        long_timeout_s: float = DEFAULT_TIMEOUT_S,
        tls: TlsFiles | None = None,
        rng: Rng | None = None,
        draw_id: Callable[[], bytes] = lambda: secrets.token_bytes(GENERATION_ID_BYTES),
        dial_worker: Callable[[str], grpc.aio.Channel] | None = None,
        dial_decider: Callable[[str], grpc.aio.Channel] | None = None,
        names_workers: bool = True,
        on_behalf_of: str = "",
    ) -> None:
        self._names_workers = names_workers
        self._schedulers = parse_schedulers(targets)
        self._model_lists = ModelListDecoder()
        self._timeout_s = timeout_s
        self._long_timeout_s = long_timeout_s
        self._rng: Rng = rng or random.Random()  # noqa: S311 - only retry jitter
        self._draw_id = draw_id
        self._channels = ChannelCache(lambda address: open_channel(address, tls=tls), tls=tls)
        # No retries on an unavailable worker: getting another worker from the scheduler is faster.
        direct = ChannelCache(dial_worker or (lambda address: open_channel(address, tls=tls, has_retries=False)), tls=tls)
        self.worker_channels = WorkerChannels(direct, self._schedulers.coordinators, self._channels)
        self._prober = SchedulerProber(self._schedulers, self._channels)
        self._caller = ClusterCaller(self._schedulers, self._channels, self._prober.ensure_probing, on_behalf_of)
        # A gateway's own channels drop a revoked worker themselves.
        if tls is not None and tls.authority is not None and dial_worker is None:
            self.worker_channels.revoked = RevokedWorkers(self._schedulers, self._channels, tls)
        self._stream_channels = self._channels if dial_decider is None else ChannelCache(dial_decider, tls=tls)
        self._schedule_streams = ScheduleStreams(self._stream_channels, self._add_sidecars)
        coordinators = self._schedulers.coordinators
        to_coordinators = ClusterCaller(SchedulerPool(coordinators), self._channels, on_behalf_of=on_behalf_of) if coordinators else None
        self.admin, self.records = AdminClient(to_coordinators, timeout_s), RecordsClient(to_coordinators, timeout_s)
        self._run_times = RunTimes()
        self._known_workers: KnownWorkers[Decision] = KnownWorkers()
        self._last_workers: LastWorkers[Decision] = LastWorkers()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all channels, which ends any running calls."""
        await self._prober.close()
        await self._schedule_streams.close()
        await self._stream_channels.close()
        await self.worker_channels.close()
        await self._channels.close()

    def known_workers(self) -> list[KnownWorker]:
        """Return the workers that the client would call if no scheduler responded."""
        return [KnownWorker(name, each.worker_id, each.worker_address, each.model) for name, each in self._known_workers.items()]

    def add_known_workers(self, workers: Iterable[KnownWorker]) -> None:
        """Take over the `known_workers` of an earlier client, such as before a restart."""
        for each in workers:
            wire = scheduler_pb2.ScheduleResponse(worker_id=each.worker_id, worker_address=each.address, model=each.chosen)
            self._known_workers.record(each.name, decision_from_wire(wire), None)

    async def schedule(  # noqa: PLR0913 - each is a field of the RPC
        self,
        model: str,
        *,
        priority: int = 0,
        request_id: str = "",
        excluded: Sequence[str] | frozenset[str] = (),
        prompt_tokens: int = 0,
        max_tokens: int = 0,
        deadline_s: float = 0.0,
        allow_queueing: bool = False,
        dry_run: bool = False,
        unfit_models: Sequence[str] = (),
    ) -> Decision:
        """Choose a worker for a request to `model`. `deadline_s` is the longest acceptable time to first token; 0 means no limit.

        With `dry_run`, nothing is reserved or counted, and the decision has no id.
        If `model` is a group, its `unfit_models` are not chosen.

        Raises InvalidField, UnknownModel, NoWorkers, NoCapacity, ModelTooLarge, DeadlineImpossible, ClusterUnreachable.
        """
        request = PlacementRequest(
            request_id=request_id or uuid.uuid4().hex,
            model=model,
            priority=priority,
            prompt_tokens=prompt_tokens,
            max_tokens=max_tokens,
            deadline_s=deadline_s,
            excluded=frozenset(excluded),
            may_queue=allow_queueing,
            failed_models=tuple(unfit_models),
        )
        schedule_request = request_to_wire(request)
        schedule_request.dry_run = dry_run
        wire = await self._caller.call(
            lambda channel: SchedulerStub(channel).Schedule,
            schedule_request,
            timeout_s=self._long_timeout_s if allow_queueing and not deadline_s else self._timeout_s + deadline_s,
            attempt_timeout_s=math.inf if allow_queueing else SCHEDULER_FAILOVER_S,
        )
        return decision_from_wire(wire)

    def generate(self, model: str, prompt: Input, **options: Unpack[GenerateOptions]) -> AsyncGenerator[Event]:
        """Stream a generation as events: Scheduled (worker chosen) and Accepted per attempt, a Token per token, and finally Completed.

        Progress is emitted every second while the request waits for a worker or a token. `prompt` is text to complete, a `Chat`, or an
        `Embedding`, which yields one Token per input.

        If a worker rejects the request or fails before the first token, another is tried, up to `max_attempts`. If it fails later or is
        silent for `silence_s`, another worker resumes from the last token and Resumed is emitted. If no scheduler is reachable or there is
        no capacity, the client retries until the request's deadline.

        Closing the iterator cancels the generation; use `contextlib.aclosing` if the loop may exit early. Raises the errors of `schedule`,
        and NoWorkerTookIt, GenerationInterrupted (with the text so far), CallTimedOut, EngineFailed, ModelLoadFailed.
        """
        request = generate_request(model, prompt, options.get("request_id") or uuid.uuid4().hex, options, self._draw_id())
        input_bytes = prompt.input_bytes if isinstance(prompt, Embedding) else 0
        return cast("AsyncGenerator[Event]", self._run(request, hash_text(_prompt_parts(request)), options, input_bytes=input_bytes))

    def forward(self, model: str, forward: Forward, **options: Unpack[GenerateOptions]) -> AsyncGenerator[Event | HttpChunk]:
        """Relay an HTTP request to the model's server, with the scheduling and retries of `generate`. Yields HttpChunks, not Tokens.

        After a failover to another worker, a new HTTP response starts. The caller must join its body to the output received so far.
        """
        request = generate_request(model, None, options.get("request_id") or uuid.uuid4().hex, options, self._draw_id())
        return self._run(request, hash_prompt(forward.prompt_start), options, forward, input_bytes=input_bytes_of(forward.http))

    def _run(
        self,
        request: worker_pb2.GenerateRequest,
        prefix: PromptHashes,
        options: GenerateOptions,
        forward: Forward | None = None,
        *,
        input_bytes: int,
    ) -> AsyncGenerator[Event | HttpChunk]:
        model = request.model
        timeout_s = options.get("timeout_s")
        wait_s = (options.get("background_wait_s") or BACKGROUND_WAIT_S) if request.background else 0.0
        config = FlowConfig(
            timeout_s or self._long_timeout_s + wait_s,
            is_timeout_explicit=bool(timeout_s),
            max_attempts=options.get("max_attempts", MAX_ATTEMPTS),
            may_wait=options.get("allow_queueing", True),
            scheduler_timeout_s=min(self._timeout_s, WAITING_SILENCE_S) if self._known_workers.has_workers(model) else self._timeout_s,
            resume=options.get("resume", ResumePolicy.FAST),
            silence_s=options.get("silence_s", SILENCE_S),
            path="" if forward is None else forward.http.path,
            unfit_models=options.get("unfit_models", ()),
            background_wait_s=wait_s,
            names_workers=self._names_workers,
            mobility=Mobility.CONTINUE if forward is None else forward.mobility,
        )

        tenant, asked_priority = options.get("tenant", ""), options.get("asked_priority", 0)
        session = 0 if forward is None else hash_session(forward.session)
        owner = options.get("owner")
        turn = describe(model, tenant if owner is None else owner, prefix)
        last = None
        if turn is not None:
            request.prefix_blocks.extend(prefix.blocks)
            request.prefix_bytes = prefix.length
            request.session = session
            last = self._last_workers.take(turn, prefix)
        if last is not None and (last.model in config.unfit_models or config.max_attempts == 1):  # that worker may have gone
            last = None

        def recall(excluded: frozenset[str]) -> Decision | None:
            known = self._last_workers.if_usable(last, excluded) or self._known_workers.recall(model, excluded)
            return None if known is None else known.again(request.request_id)

        def call_scheduler(effect: CallScheduler[Target]) -> PendingSchedule:
            self._prober.ensure_probing()
            schedule_request = _schedule_request(request, model, prefix, effect, self._last_workers.if_usable(last, effect.excluded))
            schedule_request.tenant, schedule_request.asked_priority = tenant, asked_priority
            schedule_request.session = session
            schedule_request.input_bytes = input_bytes
            return self._schedule_streams.submit(effect.target, schedule_request)

        max_tokens, now = request.max_tokens, asyncio.get_running_loop().time()
        flow: Flow[Target, Decision] = Flow(
            config,
            self._schedulers,
            self._rng,
            now,
            run=self._run_times.estimate(model, max_tokens, now) if config.has_deadline else UNKNOWN_RUN,
            recall=recall,
        )
        run = GenerationRun(flow, call_scheduler, self.worker_channels, options.get("on_pause", lambda _: None), forward)

        def on_completed(completed: Completed) -> None:
            if run.decision is not None:
                self._known_workers.record(model, run.decision, completed.cache)
                if turn is not None and not request.background:
                    self._last_workers.record(turn, run.decision)
            if not (completed.resumes or request.background):  # a resumed generation's timings cover only its last part
                self._run_times.record(model, completed.timings.served_s, completed.usage.completion_tokens, max_tokens)

        def on_deadline_miss() -> None:
            self._run_times.record_miss(model, asyncio.get_running_loop().time())

        return run.events(request, on_completed, on_deadline_miss)

    async def generate_text(self, model: str, prompt: Prompt, **options: Unpack[GenerateOptions]) -> Generation:
        """Run a generation to completion, and return its text and metadata. Takes the options and raises the errors of `generate`."""
        collector = EventCollector()
        async with aclosing(self.generate(model, prompt, **options)) as events:
            async for event in events:
                collector.add(event)
        return collector.generation()

    async def state(self) -> ClusterState:
        """Return the cluster's workers, models and counters as the scheduler knows them now. Raises ClusterUnreachable."""
        return (await self.unread_state())()

    async def unread_state(self) -> Callable[[], ClusterState]:
        """Fetch the cluster state without decoding it, and return a function that does the decoding.

        Decoding is slow for a large cluster, so call that function in a thread to avoid blocking the event loop.
        """
        wire = await self._caller.call(
            lambda channel: SchedulerStub(channel).GetClusterState, scheduler_pb2.GetClusterStateRequest(), timeout_s=self._timeout_s
        )
        return partial(cluster_state_from_wire, wire)

    async def watch(self, interval_s: float = 1.0) -> AsyncGenerator[ClusterState]:
        """Yield the cluster state now and after each change, at most once per `interval_s` (0.05-60). Raises ClusterUnreachable."""
        request = scheduler_pb2.WatchClusterStateRequest(interval_s=interval_s)
        responses = self._caller.watch(lambda channel: SchedulerStub(channel).WatchClusterState, request, pause_s=interval_s)
        async with aclosing(responses):
            async for response in responses:
                yield cluster_state_from_wire(response.state)

    async def models(self) -> tuple[ModelSnapshot, ...]:
        """Return all models that the cluster is configured to serve, ordered by name. Raises ClusterUnreachable."""
        wire = await self._caller.call(
            lambda channel: SchedulerStub(channel).GetClusterState,
            scheduler_pb2.GetClusterStateRequest(models_only=True),
            timeout_s=self._timeout_s,
        )
        return await self._model_lists.decode(wire.models)

    async def explain(self, request_id: str = "") -> tuple[ExplainedDecision, ...]:
        """Return the scheduling decisions that were made for a request, from all configured schedulers, oldest first.

        If those have none, the other sidecars that they know are asked.
        An empty `request_id` returns each scheduler's last 20 decisions. Raises UnknownRequest if no scheduler has a record, and
        ClusterUnreachable if none responds.
        """
        return tuple(map(explained_from_wire, await self.decision_records(request_id)))

    async def decision_records(self, request_id: str, *, on_behalf_of: str = "") -> Sequence[scheduler_pb2.DecisionRecord]:
        """Fetch the routing decisions that the schedulers logged for a request, as protobuf messages.

        When a gateway makes this call for an administrator, `on_behalf_of` is that administrator's name.
        """
        return await DecisionSearch(self._channels, self._timeout_s, on_behalf_of).find(request_id, self._schedulers.order())

    async def load_model(
        self, model: str, *, replicas: int = 0, worker_id: str = "", pin: bool = False, on_behalf_of: str = ""
    ) -> tuple[WorkerOutcome, ...]:
        """Load `replicas` replicas of `model` (0 means 1), all on `worker_id` if it is given. Wait, and return each worker's outcome.

        If this call is cancelled or times out, the load is cancelled too, unless other requests are waiting for the model. A caller with
        the role `gateway` passes the name of the administrator that it has authenticated as `on_behalf_of`.

        Raises InvalidField, UnknownModel, UnknownWorker, NoWorkers, ModelTooLarge, CommandFailed, WorkerUnreachable, CallTimedOut.
        """
        if not 0 <= replicas <= MAX_INT32:
            raise InvalidField("replicas", f"must be 1-1000 (got {replicas})")
        request = coordinator_pb2.LoadModelRequest(model=model, replicas=replicas, worker_id=worker_id, pin=pin)
        return await self._change_replicas(lambda channel: CoordinatorStub(channel).LoadModel, request, self._long_timeout_s, on_behalf_of)

    async def unload_model(
        self, model: str, *, worker_id: str = "", when_free: bool = False, on_behalf_of: str = ""
    ) -> tuple[WorkerOutcome, ...]:
        """Unload `model` from `worker_id`, or from all workers. Raises ModelInUse and the errors of `load_model`.

        With `when_free`, wait until no request uses the model. If that times out, CallTimedOut is raised and the model stays loaded. See
        `load_model` for `on_behalf_of`.
        """
        request = coordinator_pb2.UnloadModelRequest(model=model, worker_id=worker_id, when_free=when_free)
        return await self._change_replicas(
            lambda channel: CoordinatorStub(channel).UnloadModel, request, self._long_timeout_s, on_behalf_of
        )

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

    async def unpin_model(self, model: str, *, worker_id: str = "", on_behalf_of: str = "") -> tuple[WorkerOutcome, ...]:
        """Make `model` evictable again on `worker_id`, or on all workers, without unloading it. Raises like `load_model`."""
        request = coordinator_pb2.UnpinModelRequest(model=model, worker_id=worker_id)
        return await self._change_replicas(lambda channel: CoordinatorStub(channel).UnpinModel, request, self._timeout_s, on_behalf_of)

    async def drain_worker(
        self, worker_id: str, *, resume: bool = False, grace_s: float | None = None, restart: bool = False, on_behalf_of: str = ""
    ) -> int:
        """Stop a worker from accepting requests, or let it accept them again if `resume` is set.

        Return the number of requests that it still has to finish. Requests still running after `grace_s` seconds resume on other workers
        from their last token; None lets them all finish. With `restart`, the worker process then restarts and accepts requests again.

        Raises InvalidField, UnknownWorker, WorkerUnreachable.
        """
        request = coordinator_pb2.DrainWorkerRequest(worker_id=worker_id, resume=resume, grace_s=grace_s, restart=restart)
        wire = await self._caller.call(
            lambda channel: CoordinatorStub(channel).DrainWorker,
            request,
            timeout_s=self._timeout_s,
            is_repeatable=False,
            on_behalf_of=on_behalf_of,
        )
        return wire.unfinished

    async def replace_replicas(self, worker_id: str) -> tuple[WorkerOutcome, ...]:
        """Before a worker's stop, load the replicas that would be missed into other workers' free memory. Raises UnknownWorker."""
        request = coordinator_pb2.ReplaceReplicasRequest(worker_id=worker_id)
        return await self._change_replicas(lambda channel: CoordinatorStub(channel).ReplaceReplicas, request, self._long_timeout_s, "")

    async def plan(self, *names: str, carry_out: bool = False) -> tuple[PlannedStep, ...]:
        """Ask the scheduler how it would rebalance models across workers, such as by replicating a busy model, and return the steps.

        `names` selects the rebalancing rules to consult (default: all). With `carry_out`, the steps are also executed. Raises InvalidField.
        """
        request = coordinator_pb2.PlanRequest(plans=names, carry_out=carry_out)
        timeout_s = self._long_timeout_s if carry_out else self._timeout_s
        wire = await self._caller.call(
            lambda channel: CoordinatorStub(channel).Plan, request, timeout_s=timeout_s, is_repeatable=not carry_out
        )
        return tuple(planned_from_wire(step) for step in wire.steps)

    async def forecast(self) -> tuple[ModelForecast, ...]:
        """Return the scheduler's demand forecast for each model that has had requests, busiest first."""
        request = coordinator_pb2.ForecastRequest()
        wire = await self._caller.call(
            lambda channel: CoordinatorStub(channel).Forecast, request, timeout_s=self._timeout_s, is_repeatable=True
        )
        return tuple(map(forecast_from_wire, wire.models))

    async def _change_replicas(self, rpc: Unary[Any, Any], request: object, timeout_s: float, operator: str) -> tuple[WorkerOutcome, ...]:
        wire = await self._caller.call(rpc, request, timeout_s=timeout_s, is_repeatable=False, on_behalf_of=operator)
        return tuple(map(outcome_from_wire, wire.outcomes))

    def _add_sidecars(self, sidecars: Sequence[str]) -> None:
        """Remember the fallback schedulers (per-worker sidecars) that the central scheduler advertises. Skip invalid addresses."""
        for sidecar in sidecars:
            with suppress(InvalidField):
                self._schedulers.add_sidecars([parse_target(sidecar, "sidecar")])

    def __repr__(self) -> str:
        return f"<RoostClient {self._schedulers!r} {self.worker_channels!r}>"


def _schedule_request(
    request: worker_pb2.GenerateRequest, model: str, prefix: PromptHashes, effect: CallScheduler[Target], last: Decision | None
) -> scheduler_pb2.ScheduleRequest:
    """Build the scheduling request for one attempt of a generation. `last` routed the turn before it. Raises InvalidField."""
    last_worker = None
    if last is not None and not (request.background or effect.has_output or last.model in effect.failed_models):
        last_worker = LastWorker(last.worker_id, last.worker_address, last.model)
    schedule_request = PlacementRequest(
        request_id=request.request_id,
        model=effect.model or model,
        priority=request.priority,
        prompt_tokens=effect.prompt_tokens,
        max_tokens=request.max_tokens,
        deadline_s=effect.deadline_s,
        excluded=effect.excluded,
        may_queue=effect.may_wait,
        prefix=prefix.blocks,
        prefix_bytes=prefix.length,
        failed_models=effect.failed_models,
        is_background=request.background,
        is_continued=request.background and effect.has_output,
        last_worker=last_worker,
        owner=request.owner if request.HasField("owner") else None,
    )
    wire = request_to_wire(schedule_request)
    wire.traceparent = request.traceparent
    return wire


def _prompt_parts(request: worker_pb2.GenerateRequest) -> Iterator[str]:
    """Yield the prompt's text in roughly the order in which the model reads it, to be hashed for prefix-cache-aware routing."""
    yield request.prompt
    for message in request.messages:
        yield f"\0{message.role}\0{message.content}{message.more_json}"
