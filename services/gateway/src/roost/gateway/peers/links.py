"""Keep a stream to each hub: the coordinators and sidecars that relay calls between gateways.

A gateway dials only the schedulers of --cluster and the sidecars that they name, with the credentials of its other calls to them.
"""

import asyncio
import contextlib
import itertools
import random
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Final

import grpc

from roost.client.transport.channels import CannotConnect, connect
from roost.client.transport.worker_channels import ProbeResult, WorkerChannels
from roost.infra.peer_network import address_for_client, is_on_peer_network
from roost.infra.process.startup import CannotStart
from roost.infra.rpc.channels import CONNECT_TIMEOUT_S, open_channel
from roost.infra.rpc.h2.client.channel import open_native_channel
from roost.infra.rpc.outbox import StreamOutbox
from roost.infra.rpc.streams import PeerGone, Write
from roost.infra.telemetry.logs import get_logger
from roost.infra.tls import TlsFiles
from roost.v1.gateway_hub_pb2 import GatewayRoster, LinkRequest, LinkResponse, PeerQuery, PeerReply, WorkerProbe
from roost.v1.gateway_hub_pb2_grpc import GatewayHubStub

RETRY_S: Final = 0.5
REFUSED_RETRY_S: Final = 30.0  # for a hub that lacks the call, or denies it
SILENCE_S: Final = 10.0  # a hub sends a roster every second
REJOIN_S: Final = 5.0  # every running gateway has linked to a new hub by then
QUERY_TIMEOUT_S: Final = 5.0
LEAVING_S: Final = 0.5
_DENIALS: Final = (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED)

Answer = Callable[[str, PeerQuery], Awaitable[PeerReply]]  # takes the calling gateway's id


class HubLink:
    """One stream to a hub. It `is_stalled` from a call's timeout until the hub's next message."""

    def __init__(self, numbers: itertools.count[int]) -> None:
        self.outbox = StreamOutbox[LinkRequest]()
        self.roster = GatewayRoster()
        self.opened_at = self.heard_at = time.monotonic()
        self.is_stalled = False
        self._numbers = numbers
        self._is_closed = False
        self._calls: dict[int, asyncio.Future[LinkResponse | None]] = {}

    async def call(self, request: LinkRequest, timeout_s: float) -> LinkResponse | None:
        """Send a request and return its reply, or None if none comes."""
        if self._is_closed:
            return None
        request.call = next(self._numbers)
        reply: asyncio.Future[LinkResponse | None] = asyncio.get_running_loop().create_future()
        self._calls[request.call] = reply
        self.outbox.put(request)
        try:
            async with asyncio.timeout(timeout_s):
                return await reply
        except TimeoutError:
            if not request.peer:  # another gateway's silence says nothing about the hub
                self.is_stalled = True
            return None
        finally:
            del self._calls[request.call]

    def resolve(self, call: int, response: LinkResponse | None) -> None:
        reply = self._calls.get(call)
        if reply is not None and not reply.done():
            reply.set_result(response)

    def close(self) -> None:
        self._is_closed = True
        for call in self._calls:
            self.resolve(call, None)

    async def send_all(self, write: Write[LinkRequest]) -> None:
        with contextlib.suppress(asyncio.InvalidStateError, grpc.aio.AioRpcError):  # the reader gets the call's status
            await self.outbox.send_all(write)


class HubLinks:
    """This gateway's links, and the other gateways that they reach. There are none outside `running`.

    Coordinators have it probe their workers through `workers`.
    """

    def __init__(self, schedulers: Sequence[str] = (), tls: TlsFiles | None = None, workers: WorkerChannels | None = None) -> None:
        self._workers = workers
        if workers is not None:
            workers.on_probe = self._report_probe
        self._to_report: set[HubLink] = set()
        self._name = uuid.uuid4().hex
        self._tls = tls
        self._numbers = itertools.count(1)
        self._named_sidecars: dict[str, Sequence[str]] = dict.fromkeys(schedulers, ())  # by scheduler; they outlast its outage
        self._links: dict[str, HubLink] = {}
        self._tried: set[str] = set()
        self._has_reached_hub = not schedulers  # one has sent a roster, or has rejected the link
        self._cut_off: set[str] = set()  # gateways whose hub was lost
        self._changed = asyncio.Event()
        self._on_change: Callable[[], None] = lambda: None

    @property
    def peers(self) -> set[str]:
        """The ids of the other gateways that can be called now."""
        names = {name for link in self._links.values() for name in link.roster.gateways}
        return names - {self._name}

    @property
    def coordinator(self) -> HubLink | None:
        """The link to the oldest coordinator. Gateways agree on it without an election, and it changes only when that one stops."""
        links = [link for link in self._links.values() if link.roster.coordinator_epoch]
        return min(links, key=lambda link: link.roster.coordinator_epoch, default=None)

    @property
    def reaches_all(self) -> bool:
        """Whether `peers` is complete, as far as this gateway knows."""
        return self._has_reached_hub and not self._misses_some and self._hubs() <= self._tried

    @property
    def _misses_some(self) -> bool:
        """Whether a running gateway may be without a link."""
        rosters = [link.roster for link in self._links.values()]
        away = self._cut_off.union(*(each.away for each in rosters)) - {self._name, *self.peers}
        return bool(away or (rosters and all(each.is_new for each in rosters)))

    async def rejoined(self) -> bool:
        """If all other gateways have lost their links, wait briefly for one. Return False if none comes back."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REJOIN_S):
                while self._misses_some and not self.peers:
                    await self.changed()
                return True
        return False

    async def announce_leaving(self) -> None:
        """Tell the hubs that nobody need wait for this gateway to return."""
        links = [link for link in self._links.values() if not link.is_stalled]
        await asyncio.gather(*(link.call(LinkRequest(release=0, is_leaving=True), LEAVING_S) for link in links))

    async def changed(self) -> None:
        """Wait until a roster arrives, or a link fails."""
        await self._changed.wait()

    async def call(self, peer: str, query: PeerQuery) -> PeerReply | None:
        """Call another gateway, through a second hub if the first fails. Return None if it does not reply."""
        links = [link for link in self._links.values() if peer in link.roster.gateways]
        links.sort(key=lambda link: link.heard_at, reverse=True)  # a frozen hub goes last
        for link in links[:2]:
            response = await link.call(LinkRequest(peer=peer, query=query), QUERY_TIMEOUT_S)
            if response is not None and response.HasField("reply"):
                return response.reply
        return None

    @contextlib.asynccontextmanager
    async def running(self, answer: Answer, on_change: Callable[[], None]) -> AsyncIterator[None]:
        """Keep the links open for the duration of the block. `on_change` is called when `coordinator` may have changed."""
        self._on_change = on_change
        task = asyncio.create_task(self._run(answer))
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])

    def _hubs(self) -> set[str]:
        return set(self._named_sidecars).union(*self._named_sidecars.values())

    async def _run(self, answer: Answer) -> None:
        linking: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as tasks:
            while True:
                hubs = self._hubs()
                self._tried &= hubs
                for address in hubs - linking.keys():
                    linking[address] = tasks.create_task(self._keep_linked(address, answer))
                for address in linking.keys() - hubs:
                    linking.pop(address).cancel()
                await self.changed()

    async def _keep_linked(self, address: str, answer: Answer) -> None:
        retry_s = RETRY_S
        while True:
            link = HubLink(self._numbers)
            try:
                await self._serve(address, link, answer)
            except* PeerGone, TimeoutError, CannotStart, CannotConnect:
                retry_s = RETRY_S
            except* Exception as errors:  # noqa: BLE001 - a bug must cost only this stream
                retry_s = _report_failure(address, errors.exceptions[0], was_refused=retry_s == REFUSED_RETRY_S)
                self._has_reached_hub |= retry_s == REFUSED_RETRY_S
            finally:
                link.close()
                self._to_report.discard(link)
                self._links.pop(address, None)
                self._cut_off.update(link.roster.gateways, link.roster.away)
                self._note_change(address)
            if (task := asyncio.current_task()) is not None and task.cancelling():  # a call that fails meanwhile hides that
                raise asyncio.CancelledError
            await asyncio.sleep(retry_s * random.uniform(0.5, 1.5))  # noqa: S311 - spreads reconnects

    async def _serve(self, address: str, link: HubLink, answer: Answer) -> None:
        async def reply_to(message: LinkResponse) -> None:
            reply = await answer(message.peer, message.query)
            link.outbox.offer(LinkRequest(call=message.call, peer=message.peer, reply=reply))

        link.outbox.put(LinkRequest(hello=self._name, can_probe=self._workers is not None))
        self._to_report.add(link)
        async with self._channel(address) as channel, asyncio.TaskGroup() as tasks:
            call = GatewayHubStub(channel).Link()
            tasks.create_task(link.send_all(call.write))
            while True:
                async with asyncio.timeout(SILENCE_S):
                    message = await call.read()
                if not isinstance(message, LinkResponse):
                    raise PeerGone
                link.is_stalled = False
                link.heard_at = time.monotonic()
                if message.HasField("roster"):
                    self._take_roster(address, link, message.roster)
                elif message.HasField("query"):
                    tasks.create_task(reply_to(message))
                elif message.HasField("probe") and self._workers is not None:
                    self._workers.probe(message.probe.worker_id, address_for_client(message.probe))
                else:
                    link.resolve(message.call, message)

    @contextlib.asynccontextmanager
    async def _channel(self, address: str) -> AsyncIterator[grpc.aio.Channel]:
        """Open a channel to a hub. Hubs see stored responses, and only the native channel refuses a revoked certificate."""
        if self._tls is None:
            async with open_channel(address, has_retries=False) as channel:
                yield channel
            return
        channel = open_native_channel(address, tls=self._tls)
        try:
            await connect(channel, CONNECT_TIMEOUT_S)
            yield channel
        finally:
            await channel.close()

    def _report_probe(self, result: ProbeResult) -> None:
        probed = WorkerProbe(worker_id=result.worker_id, address=result.address, reach=result.reach, problem=result.problem)
        for link in self._to_report:
            link.outbox.offer(LinkRequest(probed=probed))

    def _take_roster(self, address: str, link: HubLink, roster: GatewayRoster) -> None:
        link.outbox.offer(LinkRequest())
        link.roster = roster
        self._has_reached_hub = True
        self._links[address] = link
        sidecars = roster.sidecars.peer_addresses if is_on_peer_network() else roster.sidecars.addresses
        if sidecars and address in self._named_sidecars:
            self._named_sidecars[address] = tuple(sidecars)
        if time.monotonic() - link.opened_at > REJOIN_S:
            self._cut_off.clear()
        self._note_change(address)

    def _note_change(self, address: str) -> None:
        self._tried.add(address)
        self._cut_off -= {self._name, *self.peers}
        self._on_change()  # at once, or a request that is admitted before the waiters wake is not counted
        self._changed.set()
        self._changed.clear()


def _report_failure(address: str, error: Exception, *, was_refused: bool) -> float:
    """Log a link's failure unless it is an outage, or the address has no hub. Return the seconds until the next attempt."""
    if not isinstance(error, grpc.aio.AioRpcError):
        get_logger().error("gateway_link_broke", hub=address, exc_info=error)
        return RETRY_S
    if error.code() in _DENIALS and not was_refused:
        why = f"{error.details()}; without the gateway role, this gateway shares no stored responses or tenant limits"
        get_logger().warning("gateway_link_denied", hub=address, why=why)
    return REFUSED_RETRY_S if error.code() in (*_DENIALS, grpc.StatusCode.UNIMPLEMENTED) else RETRY_S
