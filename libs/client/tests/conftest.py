"""Fixtures for the client's tests. The stand-ins are in support/client_peers.py."""

import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack

import pytest
from client_peers import StandInCluster

from roost.infra.rpc.h2.client.channel import open_native_channel


@pytest.fixture(params=[None, open_native_channel], ids=["grpc", "native"])
async def cluster(request: pytest.FixtureRequest) -> AsyncIterator[StandInCluster]:
    async with AsyncExitStack() as stack:
        made = StandInCluster(stack, dial=request.param)
        made.scheduler.address = await made.add_scheduler()
        yield made


@pytest.fixture
def dead_address() -> Iterator[str]:
    """Reserve a port without listening on it, so that connections are refused."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"
