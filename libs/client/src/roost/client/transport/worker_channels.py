"""Connect to a worker: directly where that works, and otherwise over a connection that the worker opens. Remember who cannot be reached.

A worker whose address swallows packets would cost each request seconds. So after one such failure, requests give it only a moment, until
a probe in the background succeeds.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple, cast

import grpc

from roost.client.transport.channels import CannotConnect, ChannelCache, NotAsked, connect
from roost.client.transport.cluster_caller import DIAGNOSIS_S, accepts_connections
from roost.client.transport.revoked_workers import RevokedWorkers
from roost.cluster.reach import DIRECT, UNREACHABLE, has_no_address
from roost.flow.config import REACH_TIMEOUT_S
from roost.flow.schedulers import Target
from roost.infra.auth.callers import worker_named_in
from roost.infra.process.startup import CannotStart
from roost.infra.rpc.tls_diagnosis import diagnose_tls
lazy from roost.client.transport.dialled_workers import DialledWorkers

HEAD_START_S: Final = 0.5  # of the direct connection
SLOW_HANDSHAKE_S: Final = 1.0  # a connection that fails sooner was refused, not slow
CONNECT_POLL_S: Final = 0.05
BRIEF_S: Final = 0.25  # that a request waits for a worker whose last connection attempt timed out
PROBE_GAP_S: Final = 1.0
PROBE_TIMEOUT_S: Final = 60.0  # for a handshake, which a worker that is short of CPU takes long over
PROBE_FOR_S: Final = 300.0  # after a worker's last failed call; it may have left for good
RECHECK_S: Final = 60.0  # whether a worker that has dialled out can be called directly by now
MAX_PROBES: Final = 32  # at once
MAX_FOUND: Final = 1024  # only the recent ones matter
_READY: Final = grpc.ChannelConnectivity.READY


class ProbeResult(NamedTuple):
    """How a worker can be called from here. `reach` is a value of `roost.cluster.reach`."""

    worker_id: str
    address: str
    reach: str
    problem: str = ""


@dataclass(slots=True)
class _Probe:
    address: str
    until: float
    task: asyncio.Task[None] = field(init=False)
    timeout: CannotConnect | None = None  # its last failure, if that took long


class WorkerChannels:
    """A client's channels to workers. `direct` has them by address. `on_probe` gets the result of every probe."""

    def __init__(self, direct: ChannelCache, coordinators: Sequence[Target], to_coordinators: ChannelCache) -> None:
        self.direct = direct
        self.on_probe: Callable[[ProbeResult], None] = lambda _: None
        self.revoked: RevokedWorkers | None = None  # set if the workers have certificates
        self._coordinators = coordinators
        self._to_coordinators = to_coordinators
        self._dialled: DialledWorkers | None = None
        self._indirect: set[str] = set()  # workers whose last connection was their own
        self._tolerated: dict[str, object] = {}  # direct connections whose certificate has another name, by worker
        self._probes: dict[str, _Probe] = {}
        self._found: dict[str, tuple[str, float]] = {}  # by worker: the address at which a probe last reached it, and when
        self._rechecks: dict[str, asyncio.TimerHandle] = {}
        self._probe_slots = asyncio.Semaphore(MAX_PROBES)
        self._is_closed = False

    @property
    def dialled(self) -> DialledWorkers | None:
        """The connections that workers have opened, or None if this client cannot use any."""
        tls = self.direct.tls
        if self._dialled is None and tls is not None and tls.authority and tls.certificate and self._coordinators:
            with suppress(ImportError):  # the library alone is installed without ngh2
                self._dialled = DialledWorkers(self._coordinators, self._to_coordinators, tls)
        return self._dialled

    @asynccontextmanager
    async def lease(self, worker_id: str, address: str) -> AsyncIterator[grpc.aio.Channel]:
        """Borrow a connected channel to a worker. Raises CannotConnect, whose message names the address and the cause."""
        if worker_id in self._indirect and self._dialled is not None and (opened := self._dialled.channel(worker_id)) is not None:
            yield cast("grpc.aio.Channel", opened)
            return
        async with self.direct.lease(address) as channel:
            if channel.get_state() is _READY and not self._is_other_worker(channel, worker_id):
                yield channel
            else:
                yield await self._connect_for_request(worker_id, address, channel)

    def doubt(self, worker_id: str, address: str) -> None:
        """Make later calls check a worker's connection or open a new one, because it has failed or is silent."""
        self.direct.forget(address)
        self._indirect.discard(worker_id)
        self.probe(worker_id, address)

    def moved_at(self, worker_id: str, address: str) -> float:
        """Return when a worker last responded at another address or opened a new connection, by the event loop's clock, or -inf."""
        found_address, found_at = self._found.get(worker_id, (address, -math.inf))
        dialled_at = -math.inf if self._dialled is None else self._dialled.connected_at(worker_id)
        return dialled_at if found_address == address else max(dialled_at, found_at)

    def probe(self, worker_id: str, address: str) -> None:
        """Connect to a worker in the background, until that succeeds."""
        if self._is_closed or not address:
            return
        until = asyncio.get_running_loop().time() + PROBE_FOR_S
        running = self._probes.get(worker_id)
        if running is not None and running.address == address:
            running.until = until
            return
        if running is not None:
            running.task.cancel()
        probe = self._probes[worker_id] = _Probe(address, until)
        probe.task = asyncio.create_task(self._keep_probing(worker_id, probe), name=f"probe of {worker_id}")

    async def close(self) -> None:
        """Close all channels, which ends any running calls."""
        self._is_closed = True
        for timer in self._rechecks.values():
            timer.cancel()
        probing = {each.task for each in self._probes.values() if each.task.cancel()}
        if probing:
            await asyncio.wait(probing)
        if self._dialled is not None:
            await self._dialled.close()
        await self.direct.close()
        if self.revoked is not None:
            await self.revoked.close()

    async def _keep_probing(self, worker_id: str, probe: _Probe) -> None:
        clock = asyncio.get_running_loop().time
        try:
            while clock() < probe.until:
                try:
                    reach = await self._probe_once(worker_id, probe.address)
                except CannotConnect as error:
                    probe.timeout = error if error.is_timeout else None
                    self.on_probe(ProbeResult(worker_id, probe.address, UNREACHABLE, str(error)))
                    await asyncio.sleep(PROBE_GAP_S)
                else:
                    self._remember(worker_id, probe.address, clock())
                    self.on_probe(ProbeResult(worker_id, probe.address, reach))
                    return
        except CannotStart:  # an unreadable TLS file, which the calls report
            return
        finally:
            if self._probes.get(worker_id) is probe:
                del self._probes[worker_id]

    def _remember(self, worker_id: str, address: str, now: float) -> None:
        self._found.pop(worker_id, None)
        self._found[worker_id] = address, now
        if len(self._found) > MAX_FOUND:
            del self._found[next(iter(self._found))]

    async def _probe_once(self, worker_id: str, address: str) -> str:
        """Return how the worker can be called. Raises CannotConnect."""
        try:
            async with self._probe_slots, AsyncExitStack() as held, asyncio.timeout(PROBE_TIMEOUT_S):
                channel = self.direct.open_channel(address)  # probes of a large cluster must not displace the cached channels
                held.push_async_callback(channel.close)
                is_direct = await self._connect(worker_id, address, channel) is channel
                return DIRECT if is_direct or self._dialled is None else self._dialled.reach_of(worker_id)
        except TimeoutError:
            raise CannotConnect(f"{address} accepts connections but does not respond") from None

    async def _connect_for_request(self, worker_id: str, address: str, channel: grpc.aio.Channel) -> grpc.aio.Channel:
        probe = self._probes.get(worker_id)
        timeout = probe.timeout if probe is not None and probe.address == address else None
        try:
            async with asyncio.timeout(None if timeout is None else BRIEF_S):
                connected = await self._connect(worker_id, address, channel)
        except TimeoutError:
            raise CannotConnect(str(timeout), is_timeout=True) from None
        except CannotConnect:
            self.direct.forget(address)
            self.probe(worker_id, address)
            raise
        if connected is not channel:
            self.direct.forget(address)
        return connected

    async def _connect(self, worker_id: str, address: str, channel: grpc.aio.Channel) -> grpc.aio.Channel:
        """Return `channel` once it is connected, or a channel that the worker has opened if that comes first. Raises CannotConnect."""
        direct = asyncio.create_task(self._connect_directly(address, channel))
        attempts: list[asyncio.Task[object]] = [direct]
        try:
            await asyncio.wait({direct}, timeout=HEAD_START_S)
            if not self._has_reached(direct, channel, worker_id) and (dialled := self.dialled) is not None:
                opening = asyncio.create_task(dialled.connect(worker_id))
                attempts.append(opening)
                await asyncio.wait(attempts, return_when=asyncio.FIRST_COMPLETED)
                if not self._has_reached(direct, channel, worker_id):
                    await asyncio.wait({opening})
                if _has_succeeded(opening) and not self._has_reached(direct, channel, worker_id):
                    self._indirect.add(worker_id)
                    self._recheck_later(worker_id, address)
                    return cast("grpc.aio.Channel", opening.result())
            await asyncio.wait({direct})
            return self._settle(worker_id, address, channel, attempts)
        finally:
            for attempt in attempts:
                attempt.cancel()
                attempt.add_done_callback(lambda done: done.cancelled() or done.exception())

    def _recheck_later(self, worker_id: str, address: str) -> None:
        def recheck() -> None:
            del self._rechecks[worker_id]
            if worker_id in self._indirect and self._dialled is not None and self._dialled.channel(worker_id) is not None:
                self.probe(worker_id, address)

        if worker_id in self._rechecks:
            self._rechecks.pop(worker_id).cancel()
        if not has_no_address(address):
            self._rechecks[worker_id] = asyncio.get_running_loop().call_later(RECHECK_S, recheck)

    def _settle(
        self, worker_id: str, address: str, channel: grpc.aio.Channel, attempts: Sequence[asyncio.Task[object]]
    ) -> grpc.aio.Channel:
        """Return the direct channel, or raise the failures of all attempts."""
        failure = attempts[0].exception()
        others = [each.exception() for each in attempts[1:] if each.done()]
        if failure is None and self._is_other_worker(channel, worker_id):
            if all(isinstance(each, NotAsked) for each in others) and not self._has_dialled(
                worker_id
            ):  # such as workers that share one certificate
                self._tolerated[worker_id] = getattr(channel, "connection", None)
            else:
                failure = CannotConnect(f"{address} belongs to another worker")
        if failure is None:
            self._indirect.discard(worker_id)
            return channel
        if not isinstance(failure, CannotConnect):
            raise failure
        why = "; ".join([str(each) for each in (failure, *others) if each is not None and str(each)])
        raise CannotConnect(why, is_timeout=failure.is_timeout)

    def _has_dialled(self, worker_id: str) -> bool:
        return self._dialled is not None and self._dialled.knows(worker_id)

    def _has_reached(self, direct: asyncio.Task[None], channel: grpc.aio.Channel, worker_id: str) -> bool:
        return _has_succeeded(direct) and not self._is_other_worker(channel, worker_id)

    def _is_other_worker(self, channel: grpc.aio.Channel, worker_id: str) -> bool:
        """Return whether another worker has answered, as when two private networks use one address. grpcio's channels cannot tell."""
        connection = getattr(channel, "connection", None)
        if connection is None or not connection.names:
            return False
        return worker_named_in(connection.names) not in ("", worker_id) and self._tolerated.get(worker_id) is not connection

    async def _connect_directly(self, address: str, channel: grpc.aio.Channel) -> None:
        if has_no_address(address):
            raise CannotConnect("it has no address of its own")
        try:
            await _connect_patiently(address, channel)
        except CannotConnect as error:
            mismatch, (host, _, port) = "", address.rpartition(":")
            if self.direct.tls is not None and not error.is_timeout and port.isdecimal():
                mismatch = await diagnose_tls(host.strip("[]"), int(port), self.direct.tls, DIAGNOSIS_S)
            raise CannotConnect(f"{address} {error}{mismatch and ': '}{mismatch}", is_timeout=error.is_timeout) from error

    def __repr__(self) -> str:
        return repr(self.direct)


def _has_succeeded(attempt: asyncio.Task[object]) -> bool:
    return attempt.done() and attempt.exception() is None


async def _connect_patiently(address: str, channel: grpc.aio.Channel) -> None:
    """Keep waiting for a slow gRPC handshake as long as the port accepts connections. Raises CannotConnect."""
    clock = asyncio.get_running_loop().time
    began_at = clock()
    try:
        await connect(channel, REACH_TIMEOUT_S)
    except CannotConnect:
        if clock() - began_at < SLOW_HANDSHAKE_S:
            raise
        while await accepts_connections(address):
            with suppress(TimeoutError):
                async with asyncio.timeout(REACH_TIMEOUT_S):
                    while channel.get_state(try_to_connect=True) is not _READY:  # noqa: ASYNC110 - no event
                        await asyncio.sleep(CONNECT_POLL_S)
                    return
        raise
