"""KV cache transfer between complete workers on loopback, with a coordinator that knows their addresses."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import grpc
import pytest
from hang_timeout import HANG_TIMEOUT_S
from one_call import forward_request, texts_in
from steered_engine import SteeredEngine
from tiny_coordinator import TinyCoordinator, listening
from unique_ports import free_port
from worker_world import serving, settings_for

from roost.cluster.errors import HandedOver, InvalidField, StateGone
from roost.infra.errors import from_rpc_error
from roost.v1 import worker_pb2, worker_pb2_grpc

G = b"g" * 16
TOKENS = 8


@dataclass
class WorkerHandle:
    """A worker's engine and the means to call the worker."""

    engine: SteeredEngine
    stub: worker_pb2_grpc.WorkerAsyncStub


@pytest.fixture
def models(tmp_path: Path) -> Path:
    path = tmp_path / "models.toml"
    path.write_text('[models.a]\nengine = "simulated"\nsource = "published"\nsize = "40MB"\n')
    return path


def inside() -> dict[str, object]:
    """Return the internal address of a worker whose client address is unreachable for other workers, as in containers."""
    port = free_port()
    return {"port": port, "advertise": "127.0.0.1:1", "peer_address": f"127.0.0.1:{port}"}


@asynccontextmanager
async def workers(
    models: Path, *names: str, where: Callable[[], dict[str, object]] = dict, **fields: object
) -> AsyncIterator[tuple[TinyCoordinator, list[WorkerHandle]]]:
    """Start workers that report to one coordinator and whose engine exports KV caches."""
    async with listening() as (coordinator, port), AsyncExitStack() as open_ones:
        made = []
        for name in names:
            engine = SteeredEngine()
            engine.exports_kv_cache = True
            settings = settings_for(node_id=name, coordinator_port=port, models=models, memory="100MB", **fields, **where())
            _, stub = await open_ones.enter_async_context(serving(settings, engine))
            made.append(WorkerHandle(engine, stub))
        await coordinator.until(lambda: len(coordinator.streams) == len(names) and all(stream.reports for stream in coordinator.streams))
        yield coordinator, made


async def generate(here: WorkerHandle, generated: worker_pb2.Generated | None = None, *, attempt: int = 0) -> list[str]:
    """Collect tokens until the generation ends or is migrated."""
    request = forward_request(model="a", prompt="the cat sat", max_tokens=TOKENS, generation_id=G, attempt=attempt, generated=generated)
    tokens = []
    try:
        async for response in here.stub.Forward(request, timeout=HANG_TIMEOUT_S):
            tokens += texts_in([response])
    except grpc.aio.AioRpcError as error:
        rejection = from_rpc_error(error)
        if not isinstance(rejection, HandedOver):
            raise rejection from error
    return tokens


async def generate_until_drained(here: WorkerHandle) -> list[str]:
    """Collect tokens from a worker that is drained mid-generation."""
    here.engine.hold_tokens()
    generating = asyncio.create_task(generate(here))
    here.engine.let_one_token()
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while not here.engine.most_running:
            await here.stub.GetState(worker_pb2.GetStateRequest())
        await here.stub.Drain(worker_pb2.DrainRequest(grace_s=0.0))
        await here.engine.export_requested.wait()
    here.engine.let_tokens()
    return await generating


def resume_point(tokens: list[str], by: str) -> worker_pb2.Generated:
    return worker_pb2.Generated(
        text="".join(tokens), tokens=len(tokens), fingerprint="engine=steered;model=a", handed_over_s=0.01, handed_over_by=by
    )


async def rejection_of(here: WorkerHandle, generation_id: bytes) -> Exception:
    with pytest.raises(grpc.aio.AioRpcError) as rejected:
        await here.stub.ExportState(worker_pb2.ExportStateRequest(generation_id=generation_id), timeout=HANG_TIMEOUT_S).read()
    return from_rpc_error(rejected.value)


@pytest.mark.parametrize("where", [dict, inside])
async def test_a_generation_resumes_on_another_worker_from_the_retained_kv_cache(
    models: Path, where: Callable[[], dict[str, object]]
) -> None:
    async with workers(models, "worker-1", "worker-2", where=where) as (_, [first, second]):
        tokens = await generate_until_drained(first)
        assert 0 < len(tokens) < TOKENS
        rest = await generate(second, resume_point(tokens, "worker-1"), attempt=1)
        assert [*tokens, *rest] == [f" {index}" for index in range(TOKENS)]
        assert second.engine.kv_caches_used == 1
        assert isinstance(await rejection_of(first, G), StateGone)  # nobody else needs it


async def test_without_a_kv_cache_the_prefill_is_repeated(models: Path) -> None:
    async with workers(models, "worker-2", "worker-3") as (coordinator, [here, _]):
        dead = next(stream.reports[0] for stream in coordinator.streams if stream.reports[0].node_id == "worker-3")
        dead.address = "127.0.0.1:1"
        whole = await generate(here)
        for attempt, by in enumerate(
            ("worker-2", "worker-3", "nobody"), 1
        ):  # itself (without the cache), a killed worker, an unknown worker
            rest = await generate(here, resume_point(whole[:3], by), attempt=attempt)
            assert rest == whole[3:]
        assert here.engine.kv_caches_used == 0


async def test_a_worker_without_state_memory_retains_no_kv_cache(models: Path) -> None:
    async with workers(models, "worker-1", state_memory=0) as (_, [here]):
        here.engine.hold_tokens()
        generating = asyncio.create_task(generate(here))
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while not here.engine.most_running:
                await here.stub.GetState(worker_pb2.GetStateRequest())
            await here.stub.Drain(worker_pb2.DrainRequest(grace_s=0.0))
            assert await generating == []
        assert isinstance(await rejection_of(here, G), StateGone)
        assert isinstance(await rejection_of(here, b"short"), InvalidField)
