"""Write coalescing: a gateway's writes in one event loop iteration are sent together, and none is lost."""

import asyncio
import socket
from collections.abc import AsyncIterator

import pytest

from roost.gateway.http.server import MAX_BUFFERED_BYTES, CorkedTransport

Pair = tuple[CorkedTransport, socket.socket]


@pytest.fixture
async def pair() -> AsyncIterator[Pair]:
    """Return a transport and the non-blocking other end of its socket."""
    ours, theirs = socket.socketpair()
    with theirs:
        theirs.settimeout(0)
        transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, sock=ours)
        yield CorkedTransport(transport), theirs
        transport.abort()


async def test_the_writes_of_one_loop_iteration_are_sent_together_in_the_next(pair: Pair) -> None:
    corked, theirs = pair
    for data in (b"ab", b"cd"):
        corked.write(data[:1])
        corked.write(data[1:])
        with pytest.raises(BlockingIOError):
            theirs.recv(1)
        await asyncio.sleep(0)
        assert theirs.recv(100) == data


async def test_a_large_write_is_not_delayed_and_keeps_its_order(pair: Pair) -> None:
    corked, theirs = pair
    corked.write(b"first")
    corked.write(b"x" * MAX_BUFFERED_BYTES)
    assert theirs.recv(2 * MAX_BUFFERED_BYTES) == b"first" + b"x" * MAX_BUFFERED_BYTES


async def test_buffered_data_is_flushed_before_the_connection_closes(pair: Pair) -> None:
    corked, theirs = pair
    corked.write(b"last words")
    corked.close()
    await asyncio.sleep(0)
    assert (theirs.recv(100), theirs.recv(100)) == (b"last words", b"")
