"""The byte limit on requests held in memory."""

import asyncio
import gc
from pathlib import Path

import grpc
import pytest
from hang_timeout import HANG_TIMEOUT_S
from one_call import forward_request
from steered_engine import SteeredEngine
from worker_world import serving, settings_for

from roost.cluster.errors import NoCapacity
from roost.infra.process.request_memory import RequestMemory
from roost.v1 import worker_pb2

MODELS = '[models.a]\nengine = "simulated"\nsource = "published"\nsize = "40MB"\n'


@pytest.fixture
def models(tmp_path: Path) -> Path:
    path = tmp_path / "models.toml"
    path.write_text(MODELS)
    return path


def request_bytes(size_bytes: int) -> tuple[int, int]:
    """Return what a request holds, and what more it takes to receive it."""
    return size_bytes + 10, 9 * size_bytes


def test_requests_are_admitted_up_to_the_limit_and_at_least_one_always_is() -> None:
    held = RequestMemory(120_000)
    with held.holding(*request_bytes(1_000_000)), pytest.raises(NoCapacity, match=r"request_memory"), held.holding(*request_bytes(1)):
        raise AssertionError
    with held.holding(*request_bytes(10_000)), held.holding(*request_bytes(10_000)):
        assert 20_000 < held.bytes < 21_000
        with pytest.raises(NoCapacity), held.holding(*request_bytes(10_000)):
            raise AssertionError
        with held.holding(*request_bytes(8_000)):
            assert 28_000 < held.bytes < 29_000
    assert held.bytes == 0


async def test_a_worker_rejects_prompts_beyond_its_request_memory(models: Path) -> None:
    engine = SteeredEngine()
    engine.hold_tokens()
    async with serving(settings_for(models=models, request_memory=10_000_000, slots=8), engine) as (_, stub):

        def send(megabytes: int) -> grpc.aio.UnaryStreamCall[worker_pb2.ForwardRequest, worker_pb2.ForwardResponse]:
            return stub.Forward(forward_request(model="a", prompt="x" * megabytes * 10**6, max_tokens=1), timeout=HANG_TIMEOUT_S)

        first = send(2)
        await first.read()
        second = send(2)
        with pytest.raises(grpc.aio.AioRpcError, match="request_memory") as rejection:
            await second.read()
        assert rejection.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        third = send(1)
        await third.read()
        engine.let_tokens()
        while await first.read() is not grpc.aio.EOF:
            pass
        again = send(2)
        assert await again.read() is not grpc.aio.EOF


async def test_a_rejected_request_is_freed_immediately(models: Path) -> None:
    """It must not wait for the garbage collector, which may take minutes to reach the oldest generation."""
    async with serving(settings_for(models=models), SteeredEngine()) as (_, stub):
        gc.collect()
        gc.disable()
        try:
            call = stub.Forward(forward_request(model="none", prompt="x" * 10**6), timeout=HANG_TIMEOUT_S)
            with pytest.raises(grpc.aio.AioRpcError, match="'none'"):
                await call.read()
            await asyncio.sleep(0)
            held = sum(isinstance(each, worker_pb2.ForwardRequest) for each in gc.get_objects())
        finally:
            gc.enable()
        assert held <= 1  # the caller's own
