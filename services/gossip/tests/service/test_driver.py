"""The driver: sockets and timers around a node, and what ends it."""

import asyncio
import random
import socket
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from ipaddress import IPv4Network

import pytest
from hang_timeout import HANG_TIMEOUT_S

from roost.gossip.driver import NodeDriver, NodeEventListener, run_node
from roost.gossip.protocol.config import SERVING, Config
from roost.gossip.protocol.events import Event, MemberChanged, MemberTransition
from roost.gossip.protocol.node import Node
from roost.gossip.sockets import bind_sockets, parse_address
from roost.gossip.wire.codec import BytesCodec
from roost.infra.auth.trusted_network import TrustedNetwork


@asynccontextmanager
async def driven(
    name: str, on_event: NodeEventListener = lambda event, now: None, network: TrustedNetwork | None = None
) -> AsyncIterator[NodeDriver]:
    with bind_sockets("127.0.0.1", 0) as sockets:
        config = Config(name=name, address=("127.0.0.1", sockets.port), epoch=time.time_ns(), swim=SERVING)
        node = Node(config, random.Random(1), codec=BytesCodec("test"), now=time.monotonic())
        async with run_node(node, sockets, clock=time.monotonic, on_event=on_event, network=network) as driver:
            yield driver


class EventLog:
    """Records membership changes."""

    def __init__(self) -> None:
        self.transitions: list[tuple[str, MemberTransition]] = []
        self._changed = asyncio.Event()

    def __call__(self, event: Event, now: float) -> None:
        if isinstance(event, MemberChanged):
            self.transitions.append((event.member.name, event.transition))
            self._changed.set()

    async def until(self, name: str, transition: MemberTransition) -> None:
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while (name, transition) not in self.transitions:
                self._changed.clear()
                await self._changed.wait()


async def test_two_nodes_join_over_a_stream_and_leave_gracefully() -> None:
    one_events, two_events = EventLog(), EventLog()
    async with driven("one", one_events) as one, driven("two", two_events) as two:
        two.join([one.node.config.address])
        await one_events.until("two", MemberTransition.JOINED)
        await two_events.until("one", MemberTransition.JOINED)
        assert two.counters["stream_bytes_out"] > 0
        await two.leave()
        await one_events.until("two", MemberTransition.LEFT)


async def test_nothing_is_read_from_outside_the_trusted_network() -> None:
    without_this_machine = TrustedNetwork(IPv4Network("198.51.100.0/24"), frozenset({"127.0.0.1"}))
    async with driven("one", network=without_this_machine) as one, asyncio.timeout(HANG_TIMEOUT_S):
        with socket.socket(type=socket.SOCK_DGRAM) as sender:
            sender.sendto(b"not a packet", one.node.config.address)
        reader, writer = await asyncio.open_connection(*one.node.config.address)
        with closing(writer), suppress(ConnectionResetError):
            writer.write(b"\0\0\0\1x")
            await reader.read()
        while not one.counters["bytes_in"]:  # noqa: ASYNC110 - counters send no event
            await asyncio.sleep(0.01)
        assert one.counters["stream_bytes_in"] == 0
        assert not [name for name in one.node.counters.all if name.startswith("rejected")]


async def test_a_stalled_loop_reads_pending_packets_before_suspecting_any_member() -> None:
    event_log = EventLog()
    async with driven("one") as one, driven("two", event_log) as two:
        two.join([one.node.config.address])
        await event_log.until("one", MemberTransition.JOINED)
        for _ in range(3):
            time.sleep(1.2)  # noqa: ASYNC251 - standing still is the point: both nodes live on this loop
            await asyncio.sleep(0.05)
        assert ("one", MemberTransition.SUSPECTED) not in event_log.transitions
        assert two.node.counters["late_timers"] >= 1


async def test_a_bug_in_a_callback_ends_the_block_instead_of_being_logged_for_ever() -> None:
    def on_event(event: Event, now: float) -> None:
        raise ZeroDivisionError

    async def live() -> None:
        async with driven("one") as one, driven("two", on_event) as two:
            two.join([one.node.config.address])
            await asyncio.sleep(HANG_TIMEOUT_S)

    with pytest.raises(BaseExceptionGroup) as ended:
        await live()
    assert ended.group_contains(ZeroDivisionError)


@pytest.mark.parametrize("moment", ["before it stops", "after it stopped"])
async def test_a_connection_that_comes_as_a_node_stops_is_closed(moment: str) -> None:
    async with await asyncio.start_server(lambda _, accepted: accepted.close(), "127.0.0.1", 0) as server:
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        async with driven("one") as one:
            if moment == "before it stops":
                one.serve(reader, writer)
        if moment == "after it stopped":
            one.serve(reader, writer)
        assert writer.is_closing()


async def test_send_failures_are_counted() -> None:
    async with driven("one") as one:
        one._send(b"x" * 70_000, ("127.0.0.1", 9))
        assert one.counters["send_failed"] == 1


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("a:1", ("a", 1)),
        ("10.0.0.1", ("10.0.0.1", 7946)),
        ("[::1]:5", ("::1", 5)),
        ("[::1]", ("::1", 7946)),
        ("::1", ("::1", 7946)),
        ("sidecar.roost.svc:7000", ("sidecar.roost.svc", 7000)),
    ],
)
def test_addresses_are_read_with_and_without_a_port(text: str, address: tuple[str, int]) -> None:
    assert parse_address(text, 7946) == address


@pytest.mark.parametrize("text", ["", ":1", "a:0", "a:65536", "a:b", "a:b:c", "[x]:y:1"])
def test_an_invalid_address_is_rejected(text: str) -> None:
    with pytest.raises(ValueError):  # noqa: PT011 - the words are Python's where the address is IPv6
        parse_address(text, 7946)
