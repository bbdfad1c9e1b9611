"""Fixtures for the CLI tests. The stand-ins are in the client's tests/support."""

import asyncio
import os
import socket
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import AsyncExitStack

import pytest
from client_peers import NO_ENV, Outcome, Roost, StandInCluster
from fork_server import run


@pytest.fixture
async def cluster() -> AsyncIterator[StandInCluster]:
    async with AsyncExitStack() as stack:
        made = StandInCluster(stack)
        made.scheduler.address = await made.add_scheduler()
        yield made


@pytest.fixture
def roost() -> Roost:
    async def run_cli(*arguments: str, stdin: bytes = b"", env: Mapping[str, str] = NO_ENV) -> Outcome:
        environment = {**os.environ, "NO_COLOR": "1", "COLUMNS": "200", **env}
        done = await asyncio.to_thread(run, "roost.cli", *arguments, environment=environment, stdin=stdin)
        return Outcome(done.returncode, done.stdout, done.stderr)

    return run_cli


@pytest.fixture
def dead_address() -> Iterator[str]:
    """Reserve a port without listening on it, so that connections are refused."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"
