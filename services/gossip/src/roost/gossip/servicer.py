"""The gossip sidecar's gRPC handlers: its own worker's reports and commands, membership, encryption keys and cluster admin."""

import asyncio
from collections.abc import AsyncIterable
from dataclasses import replace
from functools import partial

from grpc import aio

from roost.cluster.errors import InvalidField, NotServedHere
from roost.gossip.admin import SidecarAdmin
from roost.gossip.gossip_events import GossipEvents
from roost.gossip.local_worker import LocalWorker
from roost.infra.codec.report_deltas import ReportReader
from roost.infra.codec.workers import outcome_to_wire
from roost.infra.rpc.incoming import Incoming
from roost.infra.rpc.streams import StopSignal, Write, open_writer, stream_tasks
from roost.scheduler_driver.admin.codec import command_from_wire, command_to_wire, result_from_wire, result_to_wire
from roost.scheduler_driver.admin.commands import Command
from roost.scheduler_driver.admin.servicer import AdminServicer
from roost.scheduler_driver.admin.streams import WorkerMessage, first_report, serve_stream
from roost.scheduler_driver.stream import watch_interval
from roost.v1 import coordinator_pb2, gossip_pb2, gossip_pb2_grpc

PublishContext = aio.ServicerContext[gossip_pb2.PublishRequest, gossip_pb2.PublishResponse]
CommandContext = aio.ServicerContext[gossip_pb2.CommandWorkerRequest, gossip_pb2.CommandWorkerResponse]
WatchContext = aio.ServicerContext[gossip_pb2.WatchMembersRequest, gossip_pb2.WatchMembersResponse]
Context = aio.ServicerContext[object, object]
_FIX = "a worker reports to its own sidecar: start it with --sidecar HOST:PORT, and --coordinator-host '' where there is no coordinator"


class GossipServicer(gossip_pb2_grpc.GossipServicer):
    """The gRPC handlers of `roost.v1.Gossip`. `command_timeout_s` is the default deadline of a command to the sidecar's worker."""

    def __init__(
        self, events: GossipEvents, worker: LocalWorker, admin: SidecarAdmin, *, command_timeout_s: float, stop: StopSignal
    ) -> None:
        self._events = events
        self._worker = worker
        self._admin = admin
        self._command_timeout_s = command_timeout_s
        self._stop = stop

    async def Publish(  # type: ignore[override]  # a coroutine, not a generator: see `roost.infra.rpc.streams`
        self, request_iterator: AsyncIterable[gossip_pb2.PublishRequest], context: PublishContext
    ) -> None:
        messages = Incoming(request_iterator, partial(_decode_worker_message, ReportReader()))
        first = await first_report(messages)
        if first is None:
            return
        stream = self._worker.open(first)
        welcome = gossip_pb2.PublishResponse(
            sidecar_epoch=self._admin.epoch,
            dead_after_s=self._worker.dead_after_s,
            takes_changes=True,
            grpc_address=self._worker.sidecar.grpc_address,
            grpc_peer_address=self._worker.sidecar.grpc_peer_address,
        )

        try:
            send = await open_writer(context)

            async def write(message: gossip_pb2.PublishResponse | Command) -> None:
                await send(gossip_pb2.PublishResponse(command=command_to_wire(message)) if isinstance(message, Command) else message)

            await serve_stream(
                stream, messages, write, welcome=welcome, report=partial(self._worker.report, stream=stream), stop=self._stop
            )
        finally:
            self._worker.close(stream)

    async def CommandWorker(self, request: gossip_pb2.CommandWorkerRequest, context: CommandContext) -> gossip_pb2.CommandWorkerResponse:
        own = self._worker.node_id
        if request.worker_id != own:
            raise InvalidField(
                "worker_id", f"must be {own}, the worker of this sidecar (got {request.worker_id}); commands are not forwarded"
            )
        command, remaining_s = command_from_wire(request.command), context.time_remaining()
        result = await self._worker.command(command.action, self._command_timeout_s if remaining_s is None else remaining_s)
        return gossip_pb2.CommandWorkerResponse(result=result_to_wire(replace(result, command_id=command.command_id)))

    async def GetDecisionOutcome(
        self, request: gossip_pb2.GetDecisionOutcomeRequest, context: Context
    ) -> gossip_pb2.GetDecisionOutcomeResponse:
        shell = self._events.shell
        outcomes = [] if shell.decider.records is None else shell.decider.records.outcomes_of(request.decision_id)
        if not outcomes:
            return gossip_pb2.GetDecisionOutcomeResponse()
        _, first_at = outcomes[0]
        last, _ = outcomes[-1]
        return gossip_pb2.GetDecisionOutcomeResponse(outcome=outcome_to_wire(last), age_s=shell.now - first_at)

    async def GetMembers(self, request: gossip_pb2.GetMembersRequest, context: Context) -> gossip_pb2.GetMembersResponse:
        return self._admin.members_to_wire(self._events.shell.now)

    async def WatchMembers(  # type: ignore[override]  # a coroutine, not a generator: see `roost.infra.rpc.streams`
        self, request: gossip_pb2.WatchMembersRequest, context: WatchContext
    ) -> None:
        interval_s = watch_interval(request.interval_s)
        async with stream_tasks() as tasks:
            with self._events.member_changes.watching():
                tasks.create_task(self._stop.raise_when_set())
                await self._watch(interval_s, await open_writer(context))

    async def _watch(self, interval_s: float, write: Write[gossip_pb2.WatchMembersResponse]) -> None:
        events = self._events
        while True:
            version = events.members_version
            await write(gossip_pb2.WatchMembersResponse(state=self._admin.members_to_wire(events.shell.now)))
            await asyncio.sleep(interval_s)
            await events.member_changes.until(lambda version=version: events.members_version != version)  # type: ignore[misc]

    async def Join(self, request: gossip_pb2.JoinRequest, context: Context) -> gossip_pb2.JoinResponse:
        self._admin.join(request.seeds)
        return gossip_pb2.JoinResponse()

    async def Leave(self, request: gossip_pb2.LeaveRequest, context: Context) -> gossip_pb2.LeaveResponse:
        self._admin.left.set()
        return gossip_pb2.LeaveResponse()

    async def ListKeys(self, request: gossip_pb2.ListKeysRequest, context: Context) -> gossip_pb2.ListKeysResponse:
        keys = [gossip_pb2.KeyView(key_id=name, in_use=position == 0) for position, name in enumerate(self._admin.keys.names())]
        return gossip_pb2.ListKeysResponse(keys=keys)

    async def InstallKey(self, request: gossip_pb2.InstallKeyRequest, context: Context) -> gossip_pb2.InstallKeyResponse:
        key_id, saved = self._admin.keys.install(request.key)
        return gossip_pb2.InstallKeyResponse(key_id=key_id, saved=saved)

    async def UseKey(self, request: gossip_pb2.UseKeyRequest, context: Context) -> gossip_pb2.UseKeyResponse:
        return gossip_pb2.UseKeyResponse(saved=self._admin.keys.use(request.key_id))

    async def RemoveKey(self, request: gossip_pb2.RemoveKeyRequest, context: Context) -> gossip_pb2.RemoveKeyResponse:
        return gossip_pb2.RemoveKeyResponse(saved=self._admin.keys.remove(request.key_id))


def _decode_worker_message(reports: ReportReader, request: gossip_pb2.PublishRequest) -> WorkerMessage:
    return result_from_wire(request.result) if request.HasField("result") else reports.read(request.report)


class SidecarAdminServicer(AdminServicer):
    """Serves the admin RPCs of `roost.v1.Coordinator` from a gossip sidecar, for any worker. Rejects `Connect` and `ReportLoad`."""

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
