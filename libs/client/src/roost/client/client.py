"""`RoostClient`: the operator's client, which reads a cluster's state and commands it through its schedulers."""

import math
import uuid
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from functools import partial
from types import TracebackType
from typing import Any, Self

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
from roost.client.decision_search import DecisionSearch
from roost.client.explain import ExplainedDecision, explained_from_wire
from roost.client.records import RecordsClient
from roost.client.results import (
    ClusterState,
    Decision,
    ModelForecast,
    ModelSnapshot,
    PlannedStep,
    WorkerOutcome,
)
from roost.client.transport.channels import ChannelCache
from roost.client.transport.cluster_caller import ClusterCaller, SchedulerProber, Unary
from roost.client.transport.revoked_workers import RevokedWorkers
from roost.client.transport.worker_channels import WorkerChannels
from roost.cluster.decision import PlacementRequest
from roost.cluster.errors import InvalidField
from roost.flow.config import (
    DEFAULT_TIMEOUT_S,
    SCHEDULER_FAILOVER_S,
)
from roost.flow.schedulers import LOCAL_CLUSTER, SchedulerPool, parse_schedulers
from roost.infra.codec.decisions import request_to_wire
from roost.infra.rpc.channels import open_channel
from roost.infra.tls import TlsFiles
from roost.v1 import coordinator_pb2, scheduler_pb2
from roost.v1.coordinator_pb2_grpc import CoordinatorStub
from roost.v1.scheduler_pb2_grpc import SchedulerStub

MAX_INT32 = 2**31 - 1


class RoostClient:
    """An operator's async client. Use it as an async context manager. One client can serve many concurrent calls.

    - `targets`: one or more HOST:PORT, as a sequence or separated by commas or spaces. They are tried in order, starting with the last that
      responded. With `roost://COORDINATORS/SIDECARS` (two comma-separated lists), the client fails over to the sidecars (per-worker
      schedulers) while no coordinator responds. It also learns sidecars from coordinators.
    - `timeout_s`: the limit for ordinary calls. Model loads use `long_timeout_s`.
    - `tls`: used for both schedulers and workers. An unusable file raises `CannotStart`.
    - `dial_worker`: opens the channels of `worker_channels`.
    - `on_behalf_of`: with a gateway's credential, the operator for whom it makes admin calls.

    `admin` manages the cluster's models, keys and tenants. A server's rejection raises one of `roost.cluster.errors`, and any other gRPC
    status raises `RemoteError`. Client-side failures raise one of `roost.client.errors`.
    """

    def __init__(
        self,
        targets: Sequence[str] | str = LOCAL_CLUSTER,
        *,
        timeout_s: float = 10.0,
        long_timeout_s: float = DEFAULT_TIMEOUT_S,
        tls: TlsFiles | None = None,
        dial_worker: Callable[[str], grpc.aio.Channel] | None = None,
        on_behalf_of: str = "",
    ) -> None:
        self._schedulers = parse_schedulers(targets)
        self._model_lists = ModelListDecoder()
        self._timeout_s = timeout_s
        self._long_timeout_s = long_timeout_s
        self._channels = ChannelCache(lambda address: open_channel(address, tls=tls), tls=tls)
        # No retries on an unavailable worker: getting another worker from the scheduler is faster.
        direct = ChannelCache(dial_worker or (lambda address: open_channel(address, tls=tls, has_retries=False)), tls=tls)
        self.worker_channels = WorkerChannels(direct, self._schedulers.coordinators, self._channels)
        self._prober = SchedulerProber(self._schedulers, self._channels)
        self._caller = ClusterCaller(self._schedulers, self._channels, self._prober.ensure_probing, on_behalf_of)
        # A gateway's own channels drop a revoked worker themselves.
        if tls is not None and tls.authority is not None and dial_worker is None:
            self.worker_channels.revoked = RevokedWorkers(self._schedulers, self._channels, tls)
        to_coordinators = None  # sidecars have no database
        if coordinators := self._schedulers.coordinators:
            to_coordinators = ClusterCaller(SchedulerPool(coordinators), self._channels, on_behalf_of=on_behalf_of)
        self.admin = AdminClient(to_coordinators, timeout_s)
        self.records = RecordsClient(to_coordinators, timeout_s)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all channels, which ends any running calls."""
        await self._prober.close()
        await self.worker_channels.close()
        await self._channels.close()

    # --- what the schedulers know ---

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
        may_wait_long = allow_queueing and not deadline_s
        wire = await self._caller.call(
            lambda channel: SchedulerStub(channel).Schedule,
            schedule_request,
            timeout_s=self._long_timeout_s if may_wait_long else self._timeout_s + deadline_s,
            # A scheduler that has queued the request is silent, and must not be taken for a dead one.
            attempt_timeout_s=math.inf if allow_queueing else SCHEDULER_FAILOVER_S,
        )
        return decision_from_wire(wire)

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

    # --- commands ---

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

    def __repr__(self) -> str:
        return f"<RoostClient {self._schedulers!r} {self.worker_channels!r}>"
