"""Cache a client's gRPC channels: one per address, shared by all calls, with LRU eviction."""

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

import grpc

from roost.infra.files import Version, version_of
from roost.infra.tls import TlsFiles

CAPACITY = 64  # channels to keep open; the least recently used are closed first
_SETTLED = (grpc.ChannelConnectivity.READY, grpc.ChannelConnectivity.TRANSIENT_FAILURE)


class CannotConnect(Exception):
    """The first connection attempt failed. `is_timeout` is set if it timed out."""

    def __init__(self, why: str, *, is_timeout: bool = False) -> None:
        super().__init__(why)
        self.is_timeout = is_timeout


class NotAsked(CannotConnect):
    """No coordinator has asked a worker to dial out."""


async def connect(channel: grpc.aio.Channel, timeout_s: float) -> None:
    """Wait until the channel is connected. Raises CannotConnect after 1 failed attempt, whereas a gRPC call would retry."""
    try:
        if await _wait_until_settled(channel, timeout_s) is not grpc.ChannelConnectivity.READY:
            raise CannotConnect("did not accept a connection")
    except TimeoutError as error:
        raise CannotConnect("did not accept a connection in time", is_timeout=True) from error


async def _wait_until_settled(channel: grpc.aio.Channel, timeout_s: float) -> grpc.ChannelConnectivity:
    state = channel.get_state(try_to_connect=True)
    if state in _SETTLED:  # fast path: setting a timer would dominate the cost
        return state
    async with asyncio.timeout(timeout_s):
        while state not in _SETTLED:
            await channel.wait_for_state_change(state)
            state = channel.get_state(try_to_connect=True)
    return state


@dataclass(slots=True)
class _CachedChannel:
    channel: grpc.aio.Channel
    certificate: Version | None  # of the client certificate file when the channel was opened
    users: int = 0


class ChannelCache:
    """An LRU cache of gRPC channels by address. A channel in use is never evicted, so the cache can exceed `capacity` for a while."""

    def __init__(self, open_channel: Callable[[str], grpc.aio.Channel], *, capacity: int = CAPACITY, tls: TlsFiles | None = None) -> None:
        """Create an empty cache. Pass the `tls` files that `open_channel` uses, so that the cache can detect a renewed certificate."""
        self.tls = tls
        self.open_channel = open_channel
        self._capacity = capacity
        self._entries: OrderedDict[str, _CachedChannel] = OrderedDict()

    @asynccontextmanager
    async def lease(self, address: str) -> AsyncIterator[grpc.aio.Channel]:
        """Borrow the gRPC channel to `address`, opening it if needed. The cache does not evict it before the `async with` block ends."""
        entry = self._entries.get(address)
        outdated = entry if entry is not None and self.tls is not None and self._is_outdated(entry) else None
        if entry is None or outdated is not None:
            certificate = self._certificate_version()  # before the file is read, so that a renewal in between is noticed
            entry = self._entries[address] = _CachedChannel(self.open_channel(address), certificate)
        self._entries.move_to_end(address)
        entry.users += 1
        try:
            if outdated is not None and outdated.users == 0:
                await outdated.channel.close()
            await self._evict_idle()
            yield entry.channel
        finally:
            entry.users -= 1
            if entry.users == 0 and self._entries.get(address) is not entry:
                await entry.channel.close()
            await self._evict_idle()

    def forget(self, address: str) -> None:
        """Drop the failed channel to `address`, so that the next call skips gRPC's reconnect backoff. It closes once no call uses it."""
        self._entries.pop(address, None)

    async def close(self) -> None:
        """Close all channels, which ends any running calls."""
        entries, self._entries = self._entries, OrderedDict()
        for entry in entries.values():
            await entry.channel.close()

    def _is_outdated(self, entry: _CachedChannel) -> bool:
        """Return whether an idle channel must be reopened because the client certificate was renewed.

        grpcio reads certificates only once.
        """
        return entry.channel.get_state() is grpc.ChannelConnectivity.IDLE and entry.certificate != self._certificate_version()

    def token_version(self) -> Version | None:
        """Return the version of the token file. If it changes during a call, the call may have carried a token that is now revoked."""
        return None if self.tls is None or self.tls.token is None else version_of(self.tls.token)

    def _certificate_version(self) -> Version | None:
        return None if self.tls is None or self.tls.certificate is None else version_of(self.tls.certificate)

    async def _evict_idle(self) -> None:
        while len(self._entries) > self._capacity:
            idle = next((address for address, entry in self._entries.items() if entry.users == 0), None)
            if idle is None:
                return
            await self._entries.pop(idle).channel.close()

    def __len__(self) -> int:
        return len(self._entries)

    def __repr__(self) -> str:
        return f"<ChannelCache {len(self)}/{self._capacity}, {sum(entry.users > 0 for entry in self._entries.values())} in use>"
