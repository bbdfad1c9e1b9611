"""A call that was sent with the old token, and reaches the server after that token's removal, is repeated with the new one."""

import os
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest
from certificates import NEEDS_OPENSSL, files_of, make_certificates
from client_peers import StandInCluster, StandInScheduler, StandInWorker, reject

from roost.cluster.errors import NotIdentified
from roost.gateway.text_client import TextClient

pytestmark = NEEDS_OPENSSL
CALLS = {
    "Schedule": lambda client: client.schedule("llama-7b"),
    "ScheduleStream": lambda client: client.generate_text("llama-7b", "Hello"),
    "Forward": lambda client: client.generate_text("llama-7b", "Hello"),
}


def guard(monkeypatch, method, on_rejection):
    """Make a method of the stand-ins accept only the new token. Return the tokens that it was called with."""
    owner = StandInWorker if method == "Forward" else StandInScheduler
    handler, seen = getattr(owner, method), []

    async def check(context):
        seen.append(dict(context.invocation_metadata())["authorization"].removeprefix("Bearer "))
        if seen[-1] != "new-token":
            on_rejection()
            await reject(context, NotIdentified())

    async def unary(self, request, context):
        await check(context)
        return await handler(self, request, context)

    async def stream(self, request, context):
        await check(context)
        async for response in handler(self, request, context):
            yield response

    monkeypatch.setattr(owner, method, unary if method == "Schedule" else stream)
    return seen


async def call(method, folder):
    make_certificates(folder)
    (folder / "token").touch(0o600)
    (folder / "token").write_text("old")
    os.utime(folder / "token", (0, 0))
    async with AsyncExitStack() as stack:
        cluster = StandInCluster(stack, tls=files_of(folder, "server"))
        address = await cluster.add_scheduler()
        await cluster.add_worker("worker-1")
        async with TextClient(address, tls=replace(files_of(folder, "client"), token=folder / "token")) as client:
            await CALLS[method](client)


@pytest.mark.parametrize("method", CALLS)
async def test_a_call_is_repeated_if_the_token_changed_under_it(method, monkeypatch, tmp_path):
    seen = guard(monkeypatch, method, lambda: (tmp_path / "token").write_text("new-token"))
    await call(method, tmp_path)
    assert seen == ["old", "new-token"]


@pytest.mark.parametrize("method", CALLS)
async def test_a_wrong_token_fails_at_once(method, monkeypatch, tmp_path):
    seen = guard(monkeypatch, method, lambda: None)
    with pytest.raises(NotIdentified):
        await call(method, tmp_path)
    # A write that meets a stream's end can hide its status in grpcio. The client then takes the scheduler for unreachable, and asks again.
    assert seen == ["old"] or (method == "ScheduleStream" and seen == ["old", "old"])
