"""Ask the other workers which model servers (such as Ollama) they control, so that only one worker loads and unloads models in each."""

import asyncio
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import grpc

from roost.cluster.reach import is_called_directly
from roost.infra.peer_network import address_for_worker
from roost.infra.process.startup import CannotStart
from roost.infra.rpc.channels import open_channel
from roost.infra.telemetry.logs import get_logger
from roost.v1 import messages_pb2, scheduler_pb2, scheduler_pb2_grpc, worker_pb2, worker_pb2_grpc
from roost.worker.control.schedulers.report_link import ReportPeer
from roost.worker.control.servers.server_claims import OwnerElection, PeerSurvey, WorkerClaim
from roost.worker.control.servers.server_identity import WorkerLocation, is_loopback, locate_worker, resolve_host, server_identity
from roost.worker.engines.managed.managed_server import ManagedServer, ManagedServers
from roost.worker.execution.kv_transfer import SchedulerLink
from roost.worker.settings import WorkerSettings
from roost.worker.tasks import wait_at_most

CALL_TIMEOUT_S: Final = 3.0
SURVEY_TIMEOUT_S: Final = 12.0  # for all peers together
MAX_CONCURRENT_CALLS: Final = 16
FIRST_CHECK_S: Final = 5.0  # how long a server's first sync waits for its first check
UNLOAD_DELAY_S: Final = 15.0  # the longest that unloads wait for a claim to be confirmed
LINK_POLL_S: Final = 0.25
StateQuery = scheduler_pb2.GetClusterStateRequest
EVERYTHING: Final = StateQuery()

log = get_logger()


@dataclass(slots=True)
class _TrackedServer:
    election: OwnerElection
    ip: str = ""
    identity: str = ""
    is_checked: asyncio.Event = field(default_factory=asyncio.Event)


class ServerOwnership:
    """Elects, across machines, the one worker that controls each shared model server, such as Ollama.

    This worker takes part only if it holds the server's file lock, which decides among the workers on its own machine.
    """

    def __init__(self, settings: WorkerSettings, servers: ManagedServers) -> None:
        self._settings = settings
        self._servers = servers
        self._schedulers = [ReportPeer(target, settings.coordinator_tls) for target in settings.coordinators]
        if settings.sidecar:
            self._schedulers.append(ReportPeer(settings.sidecar, settings.sidecar_tls))
        self._tracked: dict[ManagedServer, _TrackedServer] = {}
        self._addresses: dict[str, str] = {}  # of the peers at the last check
        self._has_new_server = asyncio.Event()

    def claims(self) -> list[worker_pb2.ServerClaim]:
        """Return this worker's claims to control shared model servers, for other workers to read."""
        now = time.monotonic()
        return [
            worker_pb2.ServerClaim(server=tracked.identity, since=claim.since, held_s=now - claim.made_at, confirmed=claim.is_confirmed)
            for server, tracked in self._tracked.items()
            if (claim := tracked.election.claim) is not None and server in self._servers
        ]

    async def find_owner(self, server: ManagedServer) -> str:
        """Return the name of the other worker that controls this shared model server, or "" if there is none. Raises OSError."""
        if not self._schedulers or server.local_owner():
            return ""
        if (tracked := self._tracked.get(server)) is None:
            tracked = self._tracked[server] = _TrackedServer(OwnerElection(self._settings.name))
            server.may_unload.clear()
            asyncio.get_running_loop().call_later(UNLOAD_DELAY_S, server.may_unload.set)
            self._has_new_server.set()
            await wait_at_most(FIRST_CHECK_S, tracked.is_checked.wait())
        return tracked.election.owner

    async def list_peers(self, links: Sequence[SchedulerLink]) -> dict[str, str]:
        """Return the addresses of the other live workers by name, as reported by the schedulers in `links`."""
        reports = await self.peer_reports(links)
        reachable = [each for each in reports.values() if each.peer_address or is_called_directly(each.address, each.reach)]
        return {each.node_id: address_for_worker(each) for each in reachable}

    async def peer_reports(
        self, links: Sequence[SchedulerLink], *, with_suspects: bool = True, query: StateQuery = EVERYTHING
    ) -> dict[str, messages_pb2.WorkerLoadReport]:
        """Return the reports of the other live workers that have an address, by name. `query` can limit which."""
        left_out = {scheduler_pb2.LIVENESS_DEAD} if with_suspects else {scheduler_pb2.LIVENESS_DEAD, scheduler_pb2.LIVENESS_SUSPECT}
        lists = [_list_workers(channel, query) for channel in _channels(links)] or [
            _dial_and_list(each, query) for each in self._schedulers
        ]
        live = [each.report for listed in await asyncio.gather(*lists) for each in listed if each.liveness not in left_out]
        live.reverse()  # so that a coordinator's report prevails, since gossip leaves fields out
        return {each.node_id: each for each in live if (each.peer_address or each.address) and each.node_id != self._settings.name}

    async def run(self, links: Sequence[SchedulerLink], address: str) -> None:
        """Keep asking the other workers who controls each shared model server: periodically, and when a server or scheduler is added.

        `links` are the connections to schedulers, and `address` is this worker's advertised HOST:PORT.
        """
        while True:
            self._tracked = {server: tracked for server, tracked in self._tracked.items() if server in self._servers}
            if not self._tracked:
                self._has_new_server.clear()
                await self._has_new_server.wait()
            self._has_new_server.clear()
            channels = set(_channels(links))
            await self._check(channels, await locate_worker(self._settings.peer_address or address))
            now = time.monotonic()
            due_at = now + min(tracked.election.next_check_s(now) for tracked in self._tracked.values())
            while time.monotonic() < due_at and not self._has_new_server.is_set() and channels.issuperset(_channels(links)):  # noqa: ASYNC110
                await asyncio.sleep(LINK_POLL_S)

    async def _check(self, channels: Iterable[grpc.aio.Channel], here: WorkerLocation) -> None:
        servers = dict(self._tracked)
        ips = await asyncio.gather(*(resolve_host(server.api.server.root_url) for server in servers))
        # A first check dials the schedulers itself: it precedes the worker's first report, and so its links.
        is_first = not all(tracked.is_checked.is_set() for tracked in servers.values())
        lists = [_list_workers(channel) for channel in channels] or [_dial_and_list(each) for each in self._schedulers if is_first]
        workers = [worker for listed in await asyncio.gather(*lists) for worker in listed]
        survey = await self._survey(workers) if workers else None
        for (server, tracked), ip in zip(servers.items(), ips, strict=True):
            tracked.ip = ip or tracked.ip
            tracked.identity = server_identity(server.api.server.root_url, tracked.ip, here)
            election = tracked.election
            election.update(tracked.identity, survey, time.monotonic(), time.time())
            server.peer_owner = election.owner
            if election.owner or is_loopback(tracked.ip) or (election.claim is not None and election.claim.is_confirmed):
                server.may_unload.set()
            tracked.is_checked.set()

    async def _survey(self, workers: Sequence[scheduler_pb2.WorkerView]) -> PeerSurvey:
        """Ask the other workers which shared model servers, such as Ollama, they control or want to control."""
        reports = [worker.report for worker in workers if worker.liveness != scheduler_pb2.LIVENESS_DEAD]
        live = {report.node_id: address_for_worker(report) for report in reports}
        owners = {tracked.election.owner for tracked in self._tracked.values()}
        self._addresses = {name: address for name, address in self._addresses.items() if name in owners} | live
        claims: dict[str, Mapping[str, WorkerClaim]] = {}
        limit = asyncio.Semaphore(MAX_CONCURRENT_CALLS)

        async def query(name: str, address: str) -> None:
            async with limit:
                if (found := await self._claims_of(name, address)) is not None:
                    claims[name] = found

        with suppress(TimeoutError):
            async with asyncio.timeout(SURVEY_TIMEOUT_S), asyncio.TaskGroup() as tasks:
                for name, address in self._addresses.items():
                    if address and name != self._settings.name:
                        tasks.create_task(query(name, address), name=f"claims of {name}")
        return PeerSurvey(claims, live.keys(), {worker.report.node_id for worker in workers} - live.keys())

    async def _claims_of(self, name: str, address: str) -> Mapping[str, WorkerClaim] | None:
        """Return the claims of worker `name` to control model servers, keyed by server id, or None if that worker does not respond."""
        try:
            async with open_channel(address, tls=self._settings.worker_tls, has_retries=False) as channel:
                state = await worker_pb2_grpc.WorkerStub(channel).GetState(worker_pb2.GetStateRequest(), timeout=CALL_TIMEOUT_S)
        except (grpc.aio.AioRpcError, CannotStart) as error:
            log.debug("claims_not_fetched", worker=name, why=str(error))
            return None
        if state.report.node_id != name:  # another worker has the address now
            return None
        now = time.monotonic()
        return {each.server: WorkerClaim(name, now - each.held_s, each.since, each.confirmed) for each in state.server_claims}


def _channels(links: Sequence[SchedulerLink]) -> list[grpc.aio.Channel]:
    return [channel for link in links if (channel := link.channel) is not None]


async def _dial_and_list(scheduler: ReportPeer, query: StateQuery = EVERYTHING) -> Sequence[scheduler_pb2.WorkerView]:
    with suppress(CannotStart):  # the link reports an unreadable TLS file
        async with open_channel(scheduler.target, tls=scheduler.tls, has_retries=False) as channel:
            return await _list_workers(channel, query)
    return ()


async def _list_workers(channel: grpc.aio.Channel, query: StateQuery = EVERYTHING) -> Sequence[scheduler_pb2.WorkerView]:
    """Return the workers that a scheduler knows, or none if it does not respond."""

    async def call() -> Sequence[scheduler_pb2.WorkerView]:
        return (await scheduler_pb2_grpc.SchedulerStub(channel).GetClusterState(query, timeout=CALL_TIMEOUT_S)).workers

    # A link that closes its channel cancels the call. In a task of its own, that does not look like this task's cancellation.
    (result,) = await asyncio.gather(call(), return_exceptions=True)
    if isinstance(result, BaseException):
        log.debug("workers_not_listed", why=repr(result))
        return ()
    return result
