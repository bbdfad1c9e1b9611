"""Get connections to workers that cannot be called, by asking them through a coordinator to dial out. It needs mutual TLS.

A gateway is dialled itself, and the worker then keeps a connection open. For any other caller, and for a gateway that the worker cannot
reach, the coordinator relays the encrypted bytes. Either way the worker is known by the name in its certificate, not by its address.
"""

import asyncio
import math
import socket
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import grpc

from roost.client.transport.channels import CannotConnect, ChannelCache, NotAsked, connect
from roost.cluster.reach import DIAL_OUT, RELAY
from roost.flow.schedulers import Target
from roost.infra.auth.callers import caller_from_certificate
from roost.infra.auth.revocations import revoked_by
from roost.infra.auth.roles import Role
from roost.infra.errors import from_rpc_error
from roost.infra.rpc.channels import CONNECT_TIMEOUT_S
from roost.infra.rpc.dial_out import dial
from roost.infra.rpc.h2.client.channel import NativeChannel, client_context
from roost.infra.rpc.h2.client.connection import ClientConnection
from roost.infra.tls import TlsFiles
from roost.v1.coordinator_pb2 import DialOutRequest, DialOutResponse
from roost.v1.coordinator_pb2_grpc import CoordinatorStub

STEP_S: Final = 1.0  # for a ping's reply, or for the worker to dial in, before the next way is tried; a late one still counts
ASK_S: Final = 2.0
SHARED_PORT_DIALS: Final = 4  # each connection reaches any one of the gateways that share a port
_NOT_SERVED: Final = (grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.PERMISSION_DENIED)  # by a sidecar, or to this caller


@dataclass(slots=True)
class _Worker:
    channel: NativeChannel
    relayed: ClientConnection | None = None  # its latest connection through a coordinator
    has_dialled: asyncio.Event = field(default_factory=asyncio.Event)
    opening: asyncio.Task[None] | None = None
    connected_at: float = -math.inf  # when it last opened a connection, by the event loop's clock

    def adopt(self, connection: ClientConnection) -> None:
        if self.relayed is not None:  # the worker itself limits its other connections
            self.relayed.close_when_idle()
        self.channel.adopt(connection)
        self.connected_at = asyncio.get_running_loop().time()


class DialledWorkers:
    """The connections that workers have opened. A gateway sets `port`, and passes that port's greeted connections to `accept`."""

    def __init__(self, coordinators: Sequence[Target], channels: ChannelCache, tls: TlsFiles) -> None:
        self.port = 0
        self.shares_port = False
        self.trust_domain = "roost"
        self._coordinators = coordinators
        self._channels = channels
        self._tls = tls
        self._workers: dict[str, _Worker] = {}

    def channel(self, worker_id: str) -> NativeChannel | None:
        """Return the channel of a worker that has a connection open."""
        worker = self._workers.get(worker_id)
        return None if worker is None or worker.channel.connection is None else worker.channel

    def knows(self, worker_id: str) -> bool:
        """Return whether a worker has ever opened a connection, and so has a certificate in its own name."""
        return self.connected_at(worker_id) > -math.inf

    def connected_at(self, worker_id: str) -> float:
        """Return when a worker last opened a connection, by the event loop's clock, or -inf."""
        worker = self._workers.get(worker_id)
        return -math.inf if worker is None else worker.connected_at

    def reach_of(self, worker_id: str) -> str:
        """Return how a connected worker's calls travel."""
        worker = self._workers[worker_id]
        return RELAY if worker.channel.connection is worker.relayed else DIAL_OUT

    async def connect(self, worker_id: str) -> NativeChannel:
        """Return a channel over which the worker has just responded. Concurrent callers share one attempt. Raises CannotConnect."""
        worker = self._worker(worker_id)
        if worker.opening is None or worker.opening.done():
            worker.opening = asyncio.create_task(self._open(worker_id, worker), name=f"dial-out of {worker_id}")
            worker.opening.add_done_callback(lambda done: done.cancelled() or done.exception())  # its callers may have left
        await asyncio.shield(worker.opening)
        return worker.channel

    async def accept(self, connected: socket.socket, ticket: bytes) -> None:
        """Use a connection that has arrived at `port`, if it proves to be a worker's. Raises OSError."""
        del ticket
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            connection, worker_id = await self._shake_hands(socket.socket(fileno=connected.detach()))
        worker = self._worker(worker_id)
        worker.adopt(connection)
        worker.has_dialled.set()

    async def close(self) -> None:
        """Close all connections, which ends any running calls."""
        workers, self._workers = self._workers, {}
        for worker in workers.values():
            if worker.opening is not None and worker.opening.cancel():
                await asyncio.wait({worker.opening})
            await worker.channel.close()

    def _worker(self, worker_id: str) -> _Worker:
        if worker_id not in self._workers:
            self._workers[worker_id] = _Worker(NativeChannel(f"{worker_id}:443", self._tls))  # only the calls' authority
        return self._workers[worker_id]

    async def _open(self, worker_id: str, worker: _Worker) -> None:
        worker.has_dialled.clear()
        with suppress(TimeoutError):
            if worker.channel.connection is not None and await asyncio.wait_for(worker.channel.connection.check(), STEP_S):
                return
        if self.port:
            for _ in range(SHARED_PORT_DIALS if self.shares_port else 1):
                await self._ask(worker_id, self.port)
            with suppress(TimeoutError):
                await asyncio.wait_for(worker.has_dialled.wait(), STEP_S)
                return
        coordinator, response = await self._ask(worker_id, 0)
        try:
            await self._relay(worker_id, worker, coordinator, response.ticket)
        except OSError as error:
            if not worker.has_dialled.is_set():
                raise CannotConnect(f"it did not dial out to {coordinator}: {str(error) or 'timed out'}") from error

    async def _relay(self, worker_id: str, worker: _Worker, coordinator: Target, ticket: bytes) -> None:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            connection, named = await self._shake_hands(await dial(coordinator.host, coordinator.port, ticket))
        if named != worker_id:
            connection.close()
            raise ConnectionError(f"{named} responded in its place")
        if worker.has_dialled.is_set():
            connection.close()
            return
        worker.adopt(connection)
        worker.relayed = connection

    async def _shake_hands(self, connected: socket.socket) -> tuple[ClientConnection, str]:
        """Start TLS and HTTP/2 as the client, and return the connection and its worker. Takes over the socket. Raises OSError."""
        connection = ClientConnection("worker", "https", on_retired=lambda _: None, on_lost=lambda _: None)
        try:
            await connection.open_over(connected, client_context(self._tls, checks_host=False))
            connection.drop_when_revoked(revoked_by(self._tls.authority))
            await connection.ready
            identity = caller_from_certificate(connection.names, self.trust_domain)
            if identity is None or identity.role is not Role.WORKER or not connection.is_usable:
                raise ConnectionError("the peer is not a running worker of this cluster")  # noqa: TRY301 - it must be closed too
        except BaseException:
            connection.ready.cancel()
            connection.close()
            raise
        return connection, identity.name

    async def _ask(self, worker_id: str, port: int) -> tuple[Target, DialOutResponse]:
        """Send the request to each coordinator until one has passed it on. Raises NotAsked."""
        why = ""
        for coordinator in self._coordinators:
            address = str(coordinator)
            async with self._channels.lease(address) as channel:
                try:
                    await connect(channel, ASK_S)
                    response = await CoordinatorStub(channel).DialOut(DialOutRequest(worker_id=worker_id, port=port), timeout=ASK_S)
                except CannotConnect:
                    self._channels.forget(address)
                    why = why or "no coordinator could ask it to dial out"
                except grpc.aio.AioRpcError as error:
                    why = why if error.code() in _NOT_SERVED else str(from_rpc_error(error))
                else:
                    self.trust_domain = response.trust_domain
                    return coordinator, response
        raise NotAsked(why)
