"""Servers that send no output while their health checks pass: frozen ones, and ones that are only slow. All are stand-ins."""

import asyncio
import json
import os
import sys
from contextlib import asynccontextmanager

import pytest
from one_call import run_on, text_request
from server_worker import STAND_IN, complete, eventually, processes_of, stand_in, worker_with
from unique_ports import free_port

from roost.cluster.errors import EngineFailed, HandedOver
from roost.relay.routes import HttpChunk, HttpRequest
from roost.worker.engines.command import engine, model
from roost.worker.engines.upstream import server as upstream_server
from roost.worker.requests.generation import CompletedEvent

pytestmark = pytest.mark.slow
QUICK_CHECKS = "options.check_timeout_s = 2\noptions.stop_timeout_s = 0.1"


@pytest.fixture(autouse=True)
def _quick_samples(monkeypatch):
    monkeypatch.setattr(model, "MEASURE_S", 0.1)
    monkeypatch.setattr(engine, "MIN_STALL_S", 1.0)


@asynccontextmanager
async def serving(folder, kind):
    """Run a worker whose model "a" is a stand-in that it starts itself, or one that it reaches by URL."""
    if kind == "started":
        async with worker_with(folder, stand_in("a", folder, more=QUICK_CHECKS)) as running:
            yield running
        return
    port = free_port()
    server = await asyncio.create_subprocess_exec(sys.executable, STAND_IN, str(port), "owner=vllm", stdout=asyncio.subprocess.PIPE)
    try:
        while b"listening" not in await server.stdout.readline():
            assert not server.stdout.at_eof()
        async with worker_with(folder, f'[models.a]\nsource = "http://127.0.0.1:{port}/v1#a"\n') as running:
            yield running
    finally:
        server.kill()
        await server.communicate()


async def forward(running, prompt, *, is_stream=True, may_move=True):
    body = json.dumps({"model": "a", "prompt": prompt, "stream": is_stream}).encode()
    http = HttpRequest("/v1/completions", body, is_stream=is_stream, can_continue=True)
    return await completes(running, may_move, http=http)


async def generate(running, prompt, *, is_stream=True, may_move=True):
    assert is_stream
    return await completes(running, may_move, prompt=prompt)


async def completes(running, may_move, **fields):
    request = text_request(model="a", generation_id=os.urandom(16) if may_move else b"", **fields)
    events = [event async for event in run_on(running.runtime, request)]
    return isinstance(events[-1], CompletedEvent) and not any(isinstance(event, HttpChunk) and event.status >= 400 for event in events)


@pytest.fixture(params=[forward, generate])
def ask(request):
    """A function that returns whether a request was completed. With `may_move`, a stall raises HandedOver."""
    return request.param


@pytest.mark.parametrize("prompt", ["freeze", "freeze midway"])
@pytest.mark.sweep(2)
async def test_a_stream_leaves_a_frozen_server_which_is_then_replaced(ask, tmp_path, prompt):
    async with worker_with(tmp_path, stand_in("a", tmp_path, "owner=vllm", more=QUICK_CHECKS)) as running:
        await ask(running, "hello", may_move=False)
        [frozen] = processes_of(tmp_path)
        with pytest.raises((HandedOver, EngineFailed)):  # the restart may come first
            await ask(running, prompt)
        await eventually(lambda: frozen not in processes_of(tmp_path))
        assert await complete(running, "a")


@pytest.mark.parametrize("prompt", ["freeze", "freeze midway"])
@pytest.mark.sweep(2)
async def test_a_stream_leaves_a_frozen_server_without_waiting_for_its_restart(ask, tmp_path, prompt):
    async with worker_with(tmp_path, stand_in("a", tmp_path, "owner=vllm", more="options.check_timeout_s = 20")) as running:
        with pytest.raises(HandedOver):
            await ask(running, prompt)


async def test_a_request_that_is_not_streamed_finds_a_frozen_server_too(tmp_path):
    async with serving(tmp_path, "started") as running:
        with pytest.raises(EngineFailed) as caught:
            await forward(running, "freeze", is_stream=False)
        assert caught.value.is_model_lost
        assert await complete(running, "a")


async def test_the_headers_that_a_frozen_server_sends_to_new_requests_do_not_hide_a_stall(ask, tmp_path):
    async with serving(tmp_path, "url") as running:
        stream, others = asyncio.create_task(ask(running, "freeze midway")), []
        while not (await asyncio.wait({stream}, timeout=0.5))[0]:
            others.append(asyncio.create_task(ask(running, "freeze", may_move=False)))
            if len(others) > 2:  # stay below every concurrency limit
                others[-3].cancel()
        assert isinstance(stream.exception(), HandedOver)
        for other in others:
            other.cancel()
        await asyncio.gather(*others, return_exceptions=True)


@pytest.mark.parametrize("kind", ["started", "url"])
@pytest.mark.parametrize(("ask", "is_stream"), [(forward, True), (forward, False), (generate, True)])
@pytest.mark.sweep(1)
async def test_a_long_prefill_stalls_neither_itself_nor_the_streams_that_it_holds_up(ask, tmp_path, kind, is_stream):
    async with serving(tmp_path, kind) as running:
        long_prompt = "word " * 30_000
        await ask(running, long_prompt, may_move=False)  # as fast as from a prefix cache
        responses = await asyncio.gather(ask(running, f"prefill=5 {long_prompt}", is_stream=is_stream), ask(running, "after prefill"))
        assert all(responses)


async def test_a_started_server_that_computes_is_not_frozen(ask, tmp_path):
    async with serving(tmp_path, "started") as running:
        await ask(running, "hello", may_move=False)
        first = processes_of(tmp_path)
        assert await ask(running, "compute=4", may_move=False)
        assert processes_of(tmp_path) == first


async def test_a_response_that_is_not_streamed_may_take_longer_than_a_gap_in_a_stream(tmp_path, monkeypatch):
    monkeypatch.setattr(upstream_server, "DEFAULT_TIMEOUT_S", 1.0)
    async with serving(tmp_path, "url") as running:
        assert await forward(running, "wait=3", is_stream=False)


@pytest.mark.sweep(1)
async def test_a_started_server_that_waits_for_another_machine_is_not_frozen(ask, tmp_path):
    async with worker_with(tmp_path, stand_in("a", tmp_path, more="options.check_timeout_s = 6")) as running:
        assert await ask(running, "wait=9", is_stream=ask is generate, may_move=False)
