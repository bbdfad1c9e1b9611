"""The parts of a worker's stream that concern calls to it: requests to dial out, and the verdict on whether it can be reached."""

import asyncio
from contextlib import suppress
from typing import Final
from urllib.parse import unquote

from roost.cluster.errors import InvalidField, NotAllowed, WorkerUnreachable
from roost.cluster.names import check_worker_name
from roost.coordinator.reachability import Reachability, TrackedWorker
from roost.coordinator.relay import ConnectionRelay
from roost.infra.auth.callers import caller, is_local_peer
from roost.infra.auth.roles import Role
from roost.infra.rpc.outbox import StreamOutbox
from roost.infra.rpc.streams import PeerGone, Write
from roost.v1.coordinator_pb2 import ConnectRequest, ConnectResponse, DialOutCommand, DialOutRequest, DialOutResponse

MAX_PORT: Final = 65535


class DialRequests:
    """Serves `Coordinator.DialOut`. `relay` is None if the server cannot tell relayed connections from others."""

    def __init__(self, reachability: Reachability, relay: ConnectionRelay | None, trust_domain: str) -> None:
        self.outboxes: dict[str, StreamOutbox[ConnectResponse]] = {}  # of the workers that can dial out
        self.reachability = reachability
        self._relay = relay
        self._trust_domain = trust_domain

    def ask(self, request: DialOutRequest, peer: str) -> DialOutResponse:
        """Tell a worker to dial the caller at `peer`, or the relay. Raises InvalidField, NotAllowed, NoCapacity, WorkerUnreachable."""
        worker_id = check_worker_name(request.worker_id)
        if (outbox := self.outboxes.get(worker_id)) is None:
            is_connected = self.reachability.get(worker_id) is not None
            why = "it cannot dial out, which takes Roost 0.6, mutual TLS and the native server" if is_connected else "it has no stream"
            raise WorkerUnreachable(worker_id, why)
        command = self._to_caller(request.port, peer) if request.port else self._to_relay(worker_id)
        outbox.offer(ConnectResponse(dial_out=command))
        return DialOutResponse(ticket=command.ticket, trust_domain=self._trust_domain)

    def _to_caller(self, port: int, peer: str) -> DialOutCommand:
        """The host is the caller's own, so that nobody can make a worker dial a third machine."""
        identity = caller.get()
        if identity is None or identity.role not in (Role.GATEWAY, Role.OPERATOR):
            raise NotAllowed(str(identity), "have a worker dial it; leave out the port to go through the coordinator")
        if port > MAX_PORT:
            raise InvalidField("port", f"must be 0-{MAX_PORT} (got {port})")
        host = "" if is_local_peer(peer) else unquote(peer.partition(":")[2].rpartition(":")[0]).strip("[]")
        return DialOutCommand(host=host, port=port)

    def _to_relay(self, worker_id: str) -> DialOutCommand:
        if self._relay is None:
            raise WorkerUnreachable(worker_id, "a coordinator with --front grpc cannot relay its connection")
        return DialOutCommand(ticket=self._relay.issue())


class WorkerReach:
    """Follows one worker's stream. Pass it each message, call `open` once the stream is accepted, and `close` at its end."""

    def __init__(self, requests: DialRequests, write: Write[ConnectResponse]) -> None:
        self._requests = requests
        self._write = write
        self._worker: TrackedWorker | None = None
        self._can_dial_out = False
        self._outbox = StreamOutbox[ConnectResponse]()
        self._sending: asyncio.Task[None] | None = None

    def mark(self, request: ConnectRequest) -> None:
        """Write the verdict into the message's report, if it has one."""
        if not request.HasField("report"):
            return
        report, worker, reachability = request.report, self._worker, self._requests.reachability
        # Envoy calls a worker with an HTTP address there, so a gateway need not reach it.
        addresses = ("", "") if report.http_address else (report.address, report.peer_address)
        if worker is None:
            identity = caller.get()
            is_named = identity is not None and identity.role is Role.WORKER and identity.name == report.node_id
            self._can_dial_out = request.can_dial_out and is_named
            worker = self._worker = TrackedWorker(report.node_id, request.wants_probe or is_named, addresses)
            reachability.foresee(worker)
        elif addresses != worker.addresses:
            reachability.set_addresses(worker, addresses)
        if worker.reach or report.reach or report.reach_problem:
            report.reach, report.reach_problem = worker.reach, worker.problem

    def open(self) -> None:
        assert self._worker is not None  # noqa: S101 - a stream starts with a report
        self._requests.outboxes.pop(self._worker.worker_id, None)
        if self._can_dial_out:
            self._requests.outboxes[self._worker.worker_id] = self._outbox
            self._sending = asyncio.create_task(self._send())  # it first runs after the welcome is written
        self._requests.reachability.add_worker(self._worker)

    def close(self) -> None:
        if self._sending is not None:
            self._sending.cancel()
        if self._worker is not None:
            self._requests.reachability.remove_worker(self._worker)
            if self._requests.outboxes.get(self._worker.worker_id) is self._outbox:
                del self._requests.outboxes[self._worker.worker_id]

    async def _send(self) -> None:
        with suppress(PeerGone):
            await self._outbox.send_all(self._write)
