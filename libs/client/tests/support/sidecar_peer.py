"""A stand-in for a gossip sidecar: a real grpc.aio server on port 0."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import grpc

from roost.cluster.errors import InvalidField
from roost.infra.errors import status_of, to_rpc_status, to_trailers
from roost.v1 import gossip_pb2
from roost.v1.gossip_pb2_grpc import GossipServicer, add_GossipServicer_to_server

Context = grpc.aio.ServicerContext[object, object]


@dataclass
class StandInSidecar(GossipServicer):
    """Knows itself and one dead member. Accepts any key except b"bad..."."""

    address: str = ""
    keys: list[str] = field(default_factory=lambda: ["0a0b0c0d"])
    statuses: list[gossip_pb2.MemberStatus.ValueType] = field(default_factory=lambda: [gossip_pb2.MEMBER_STATUS_DEAD])

    def members(self, status: gossip_pb2.MemberStatus.ValueType) -> gossip_pb2.GetMembersResponse:
        own = gossip_pb2.Member(
            node_id="worker-1",
            address="127.0.0.1:7946",
            status=gossip_pb2.MEMBER_STATUS_ALIVE,
            epoch=7,
            grpc_address=self.address,
            worker=gossip_pb2.WORKER_PRESENCE_HERE,
            age_s=0.5,
            is_self=True,
        )
        other = gossip_pb2.Member(node_id="worker-2", address="127.0.0.1:7947", status=status, epoch=8)
        return gossip_pb2.GetMembersResponse(cluster="roost", members=[own, other])

    async def CommandWorker(self, request: gossip_pb2.CommandWorkerRequest, context: Context) -> gossip_pb2.CommandWorkerResponse:
        raise NotImplementedError

    async def GetMembers(self, request: gossip_pb2.GetMembersRequest, context: Context) -> gossip_pb2.GetMembersResponse:
        return self.members(self.statuses[-1])

    async def WatchMembers(
        self, request: gossip_pb2.WatchMembersRequest, context: Context
    ) -> AsyncIterator[gossip_pb2.WatchMembersResponse]:
        for status in self.statuses:
            yield gossip_pb2.WatchMembersResponse(state=self.members(status))
        await asyncio.Event().wait()

    async def ListKeys(self, request: gossip_pb2.ListKeysRequest, context: Context) -> gossip_pb2.ListKeysResponse:
        keys = [gossip_pb2.KeyView(key_id=key, in_use=number == 0) for number, key in enumerate(self.keys)]
        return gossip_pb2.ListKeysResponse(keys=keys)

    async def InstallKey(self, request: gossip_pb2.InstallKeyRequest, context: Context) -> gossip_pb2.InstallKeyResponse:
        self.keys.append(request.key.hex()[:8])
        return gossip_pb2.InstallKeyResponse(key_id=self.keys[-1], saved=True)

    async def UseKey(self, request: gossip_pb2.UseKeyRequest, context: Context) -> gossip_pb2.UseKeyResponse:
        if request.key_id not in self.keys:
            status = to_rpc_status(InvalidField("key_id", "names no key of this sidecar"))
            await context.abort(status_of(InvalidField("key_id", "")), status.message, to_trailers(status))
        return gossip_pb2.UseKeyResponse(saved=False)

    async def RemoveKey(self, request: gossip_pb2.RemoveKeyRequest, context: Context) -> gossip_pb2.RemoveKeyResponse:
        self.keys.remove(request.key_id)
        return gossip_pb2.RemoveKeyResponse(saved=True)

    async def Join(self, request: gossip_pb2.JoinRequest, context: Context) -> gossip_pb2.JoinResponse:
        raise NotImplementedError

    async def Leave(self, request: gossip_pb2.LeaveRequest, context: Context) -> gossip_pb2.LeaveResponse:
        raise NotImplementedError

    def Publish(
        self, request_iterator: AsyncIterator[gossip_pb2.PublishRequest], context: Context
    ) -> AsyncIterator[gossip_pb2.PublishResponse]:
        raise NotImplementedError


@asynccontextmanager
async def served_sidecar() -> AsyncIterator[StandInSidecar]:
    made = StandInSidecar()
    server = grpc.aio.server()
    add_GossipServicer_to_server(made, server)
    made.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    yield made
    await server.stop(0)
