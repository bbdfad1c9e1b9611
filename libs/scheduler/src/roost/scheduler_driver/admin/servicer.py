"""The admin RPCs of `roost.v1.Coordinator` (load, unload, drain, ...), served by both the coordinator and the gossip sidecar."""

import grpc
from grpc import aio

from roost.infra.auth.callers import check_worker_identity
from roost.scheduler_driver.admin.codec import drain_from_wire, forecast_to_wire, load_request_from_wire, outcomes_to_wire, planned_to_wire
from roost.scheduler_driver.admin.operations import Operations
from roost.v1 import coordinator_pb2, coordinator_pb2_grpc

UnpinContext = aio.ServicerContext[coordinator_pb2.UnpinModelRequest, coordinator_pb2.UnpinModelResponse]
LoadContext = aio.ServicerContext[coordinator_pb2.LoadModelRequest, coordinator_pb2.LoadModelResponse]
UnloadContext = aio.ServicerContext[coordinator_pb2.UnloadModelRequest, coordinator_pb2.UnloadModelResponse]
DrainContext = aio.ServicerContext[coordinator_pb2.DrainWorkerRequest, coordinator_pb2.DrainWorkerResponse]
ReplaceContext = aio.ServicerContext[coordinator_pb2.ReplaceReplicasRequest, coordinator_pb2.ReplaceReplicasResponse]
DialOutContext = aio.ServicerContext[coordinator_pb2.DialOutRequest, coordinator_pb2.DialOutResponse]
PlanContext = aio.ServicerContext[coordinator_pb2.PlanRequest, coordinator_pb2.PlanResponse]
ForecastContext = aio.ServicerContext[coordinator_pb2.ForecastRequest, coordinator_pb2.ForecastResponse]


class AdminServicer(coordinator_pb2_grpc.CoordinatorServicer):
    """Serves the admin RPCs; subclasses add the RPCs that workers call. `command_timeout_s` applies to calls without a deadline."""

    def __init__(self, operations: Operations, *, command_timeout_s: float) -> None:
        self._operations = operations
        self._command_timeout_s = command_timeout_s

    async def LoadModel(self, request: coordinator_pb2.LoadModelRequest, context: LoadContext) -> coordinator_pb2.LoadModelResponse:
        outcomes = await self._operations.load(load_request_from_wire(request), self._timeout_s(context.time_remaining()))
        return coordinator_pb2.LoadModelResponse(outcomes=outcomes_to_wire(outcomes))

    async def UnloadModel(self, request: coordinator_pb2.UnloadModelRequest, context: UnloadContext) -> coordinator_pb2.UnloadModelResponse:
        timeout_s = self._timeout_s(context.time_remaining())
        outcomes = await self._operations.unload(request.model, request.worker_id, timeout_s, when_free=request.when_free)
        return coordinator_pb2.UnloadModelResponse(outcomes=outcomes_to_wire(outcomes))

    async def UnpinModel(self, request: coordinator_pb2.UnpinModelRequest, context: UnpinContext) -> coordinator_pb2.UnpinModelResponse:
        outcomes = await self._operations.unpin(request.model, request.worker_id, self._timeout_s(context.time_remaining()))
        return coordinator_pb2.UnpinModelResponse(outcomes=outcomes_to_wire(outcomes))

    async def DrainWorker(self, request: coordinator_pb2.DrainWorkerRequest, context: DrainContext) -> coordinator_pb2.DrainWorkerResponse:
        timeout_s = self._timeout_s(context.time_remaining())
        unfinished = await self._operations.drain(request.worker_id, drain_from_wire(request), timeout_s)
        return coordinator_pb2.DrainWorkerResponse(unfinished=unfinished)

    async def ReplaceReplicas(
        self, request: coordinator_pb2.ReplaceReplicasRequest, context: ReplaceContext
    ) -> coordinator_pb2.ReplaceReplicasResponse:
        check_worker_identity(request.worker_id)
        outcomes = await self._operations.replace_replicas(request.worker_id, self._timeout_s(context.time_remaining()))
        return coordinator_pb2.ReplaceReplicasResponse(outcomes=outcomes_to_wire(outcomes))

    async def DialOut(self, request: coordinator_pb2.DialOutRequest, context: DialOutContext) -> coordinator_pb2.DialOutResponse:
        del request
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, "only a coordinator can ask a worker to dial out")

    async def Plan(self, request: coordinator_pb2.PlanRequest, context: PlanContext) -> coordinator_pb2.PlanResponse:
        timeout_s = self._timeout_s(context.time_remaining())
        steps = await self._operations.plan(request.plans, timeout_s, execute=request.carry_out)
        return coordinator_pb2.PlanResponse(steps=map(planned_to_wire, steps))

    async def Forecast(self, request: coordinator_pb2.ForecastRequest, context: ForecastContext) -> coordinator_pb2.ForecastResponse:
        del request, context
        return coordinator_pb2.ForecastResponse(models=map(forecast_to_wire, self._operations.forecast()))

    def _timeout_s(self, remaining_s: float | None) -> float:
        """Return the command timeout: 1 s past the caller's deadline if there is one, so that gRPC reports DEADLINE_EXCEEDED first."""
        return self._command_timeout_s if remaining_s is None else remaining_s + 1.0
