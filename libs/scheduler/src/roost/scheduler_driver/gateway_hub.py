"""Relay calls between gateways, and count their requests against the tenants' limits.

All state belongs to the gateways' streams. A gateway that dies frees its slots, and gateways report theirs again to a new coordinator.
"""

import asyncio
import math
import time
from collections.abc import AsyncIterable, Callable
from dataclasses import dataclass, field
from typing import Final, Protocol

from roost.cluster.errors import InvalidField, NoCapacity, TenantLimit
from roost.infra.auth.tenants import TenantUsage
from roost.infra.errors import to_refusal
from roost.infra.rpc.incoming import Incoming
from roost.infra.rpc.interceptors import Context
from roost.infra.rpc.outbox import StreamOutbox
from roost.infra.rpc.server import ServiceBinding
from roost.infra.rpc.streams import PeerGone, StopSignal, open_writer, stream_tasks
from roost.infra.telemetry.logs import get_logger
from roost.v1 import gateway_hub_pb2_grpc, scheduler_pb2
from roost.v1.gateway_hub_pb2 import GatewayRoster, LinkRequest, LinkResponse, TenantClaim, WorkerProbe

MAX_GATEWAYS: Final = 256
MAX_SLOTS: Final = 100_000  # of one gateway: the highest --max-requests
MAX_NAME_LENGTH: Final = 1024
SHARED_SIDECARS: Final = 2  # all gateways link to this many, so that one may restart
HEARTBEAT_S: Final = 1.0
MAX_MISSED_HEARTBEATS: Final = 10
NEW_S: Final = 2.0  # running gateways try to link twice a second
AWAY_S: Final = 5.0  # after a broken stream, whose gateway can link again at once
SILENT_AWAY_S: Final = 60.0  # after silence, which is a frozen gateway or a cut network


class WorkerProbes(Protocol):
    """Has the linked gateways check that they can call the workers."""

    def add_gateway(self, name: str, send: Callable[[WorkerProbe], None]) -> None: ...

    def remove_gateway(self, name: str) -> None: ...

    def record(self, gateway: str, result: WorkerProbe) -> None: ...

    def remind(self, gateway: str) -> None: ...


@dataclass(slots=True)
class _LinkedGateway:
    name: str
    outbox: StreamOutbox[LinkResponse] = field(default_factory=StreamOutbox)
    slots: dict[int, tuple[str, bool]] = field(default_factory=dict)  # each one's tenant, and whether it is background work
    missed_heartbeats: int = 0
    is_leaving: bool = False

    def ask_for_probe(self, probe: WorkerProbe) -> None:
        self.outbox.offer(LinkResponse(probe=probe))


class GatewayHub(gateway_hub_pb2_grpc.GatewayHubServicer):
    """Serves gateways' links. `sidecars` lists a given number of them, the first by name. Only a coordinator counts requests."""

    def __init__(
        self,
        stop: StopSignal,
        sidecars: Callable[[int], scheduler_pb2.Sidecars],
        *,
        is_coordinator: bool = False,
        probes: WorkerProbes | None = None,
    ) -> None:
        self._probes = probes
        self._stop = stop
        self._sidecars = sidecars
        self._epoch = time.time_ns() if is_coordinator else 0
        self._usage = TenantUsage(time.monotonic)  # not the scheduler's, which counts callers without a tenant again
        self._gateways: dict[str, _LinkedGateway] = {}
        self._away_until: dict[str, float] = {}
        self._new_until = time.monotonic() + NEW_S

    @property
    def binding(self) -> ServiceBinding:
        return ServiceBinding("roost.v1.GatewayHub", lambda server: gateway_hub_pb2_grpc.add_GatewayHubServicer_to_server(self, server))

    async def Link(self, request_iterator: AsyncIterable[LinkRequest], context: Context) -> None:  # type: ignore[override]  # noqa: N802
        messages = Incoming(request_iterator, lambda each: each)
        first = await anext(messages, LinkRequest())
        gateway = self._join(first.hello)
        try:
            get_logger().info("gateway_linked", peer=context.peer())
            if self._probes is not None:
                self._probes.add_gateway(gateway.name, gateway.ask_for_probe)
            async with stream_tasks() as tasks:
                write = await open_writer(context)
                tasks.create_task(gateway.outbox.send_all(write))
                tasks.create_task(self._send_heartbeats(gateway))
                tasks.create_task(self._stop.raise_when_set())
                await messages.each(lambda message: self._handle(gateway, message))
                raise PeerGone
        finally:
            self._leave(gateway)

    def _join(self, name: str) -> _LinkedGateway:
        if not 0 < len(name) <= MAX_NAME_LENGTH or name in self._gateways:
            raise InvalidField("hello", "must come first, with an id that no linked gateway has")
        if len(self._gateways) >= MAX_GATEWAYS:
            raise NoCapacity(f"{MAX_GATEWAYS} gateways are linked already", HEARTBEAT_S)
        self._gateways[name] = _LinkedGateway(name)
        self._away_until.pop(name, None)
        self._announce()
        return self._gateways[name]

    def _leave(self, gateway: _LinkedGateway) -> None:
        del self._gateways[gateway.name]
        if not gateway.is_leaving and len(self._away_until) < MAX_GATEWAYS:
            is_silent = gateway.missed_heartbeats >= MAX_MISSED_HEARTBEATS / 2
            self._away_until[gateway.name] = time.monotonic() + (SILENT_AWAY_S if is_silent else AWAY_S)
        if self._probes is not None:
            self._probes.remove_gateway(gateway.name)
        for slot in list(gateway.slots):
            self._release(gateway, slot)
        if not self._stop.is_set:  # otherwise the hub leaves, not the gateway
            self._announce()

    def _announce(self) -> None:
        roster = self._roster()
        for gateway in self._gateways.values():
            gateway.outbox.offer(roster)

    def _roster(self) -> LinkResponse:
        roster = GatewayRoster(gateways=list(self._gateways), coordinator_epoch=self._epoch, sidecars=self._sidecars(SHARED_SIDECARS))
        now = time.monotonic()
        self._away_until = {name: until for name, until in self._away_until.items() if until > now}
        roster.away.extend(self._away_until)
        roster.is_new = now < self._new_until
        return LinkResponse(roster=roster)

    async def _send_heartbeats(self, gateway: _LinkedGateway) -> None:
        while gateway.missed_heartbeats < MAX_MISSED_HEARTBEATS:
            await asyncio.sleep(HEARTBEAT_S)
            gateway.missed_heartbeats += 1
            gateway.outbox.offer(self._roster())
            if self._probes is not None:
                self._probes.remind(gateway.name)
        raise PeerGone

    def _handle(self, gateway: _LinkedGateway, message: LinkRequest) -> None:
        gateway.missed_heartbeats = 0
        gateway.is_leaving |= message.is_leaving
        kind = message.WhichOneof("kind")
        peer = self._gateways.get(message.peer)
        if kind == "query" and peer is not None:
            peer.outbox.offer(LinkResponse(call=message.call, peer=gateway.name, query=message.query))
        elif kind == "query":
            gateway.outbox.offer(LinkResponse(call=message.call))
        elif kind == "reply" and peer is not None:
            peer.outbox.offer(LinkResponse(call=message.call, peer=gateway.name, reply=message.reply))
        elif kind == "claim":
            refusal = self._claim(gateway, message.claim)
            gateway.outbox.offer(LinkResponse(call=message.call, refusal=refusal))
        elif kind == "probed" and self._probes is not None:
            self._probes.record(gateway.name, message.probed)
        elif kind == "release":
            self._release(gateway, message.release)
            gateway.outbox.offer(LinkResponse(call=message.call))

    def _claim(self, gateway: _LinkedGateway, claim: TenantClaim) -> scheduler_pb2.Refusal | None:
        if len(gateway.slots) >= MAX_SLOTS or claim.slot in gateway.slots:
            raise InvalidField("slot", f"must be new, and one of at most {MAX_SLOTS}")
        if len(claim.tenant) > MAX_NAME_LENGTH:
            raise InvalidField("tenant", f"must have at most {MAX_NAME_LENGTH} characters")
        if not 0 <= claim.requests_per_s < math.inf:
            raise InvalidField("requests_per_s", "must be a finite number, 0 or more")
        try:
            self._usage.check_running(claim.tenant, claim.at_once, is_background=claim.is_background)
            self._usage.take_rate(claim.tenant, claim.requests_per_s, is_background=claim.is_background)
        except TenantLimit as limit:
            return to_refusal(limit)
        if claim.slot:
            gateway.slots[claim.slot] = claim.tenant, claim.is_background
            self._usage.add_running(claim.tenant, 1, is_background=claim.is_background)
        return None

    def _release(self, gateway: _LinkedGateway, slot: int) -> None:
        if slot in gateway.slots:
            tenant, is_background = gateway.slots.pop(slot)
            self._usage.add_running(tenant, -1, is_background=is_background)
