"""Fixtures of the client's tests; the stand-ins themselves are in support/client_peers.py."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest
from client_peers import StandInCluster

from roost.service.rpc.h2.client.channel import open_native_channel


@pytest.fixture(params=[None, open_native_channel], ids=["grpc", "native"])
async def cluster(request: pytest.FixtureRequest) -> AsyncIterator[StandInCluster]:
    async with AsyncExitStack() as stack:
        made = StandInCluster(stack, dial=request.param)
        made.scheduler.address = await made.add_scheduler()
        yield made


@pytest.fixture
def dead_address() -> str:
    """An address where nobody listens."""
    return "127.0.0.1:1"
