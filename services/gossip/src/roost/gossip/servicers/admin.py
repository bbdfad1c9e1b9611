"""Serve the operator RPCs of `roost.v1.Coordinator` from a sidecar. Worker RPCs are rejected."""

from __future__ import annotations

from collections.abc import AsyncIterable

from grpc import aio

from roost.cluster.errors import NotServedHere
from roost.service.admin.servicer import OperatorServicer
from roost.v1 import coordinator_pb2

_FIX = "a worker reports to its own sidecar: start it with --sidecar HOST:PORT, and --coordinator-host '' where there is no coordinator"


class SidecarOperatorServicer(OperatorServicer):
    """Load, unload and drain on any worker of the cluster."""

    async def Connect(  # type: ignore[override]  # a coroutine, not a generator, because it only raises
        self,
        request_iterator: AsyncIterable[coordinator_pb2.ConnectRequest],
        context: aio.ServicerContext[coordinator_pb2.ConnectRequest, coordinator_pb2.ConnectResponse],
    ) -> None:
        raise NotServedHere("a sidecar does not serve Coordinator.Connect", _FIX)

    async def ReportLoad(
        self,
        request: coordinator_pb2.ReportLoadRequest,
        context: aio.ServicerContext[coordinator_pb2.ReportLoadRequest, coordinator_pb2.ReportLoadResponse],
    ) -> coordinator_pb2.ReportLoadResponse:
        raise NotServedHere("a sidecar does not serve Coordinator.ReportLoad", _FIX)
