"""A catalogue that is changed while the worker runs."""

import asyncio
from pathlib import Path

import pytest
from foreground import eventually
from grpc.aio import AioRpcError
from hang_timeout import HANG_TIMEOUT_S
from one_call import forward_request, kind_of
from steered_engine import SteeredEngine
from tiny_coordinator import TinyCoordinator, listening
from worker_world import serving, settings_for

from roost.v1 import messages_pb2, worker_pb2


def entry(name: str, size: str = "40MB") -> str:
    return f'[models.{name}]\nengine = "simulated"\nsource = "published"\nsize = "{size}"\n'


def write(path: Path, text: str) -> Path:
    path.write_text(text)
    return path


@pytest.fixture
def models(tmp_path: Path) -> Path:
    return write(tmp_path / "models.toml", entry("a") + entry("b"))


def names(report: messages_pb2.WorkerLoadReport) -> list[str]:
    return [model.name for model in report.catalogue.models]


async def until_catalogue(peer: TinyCoordinator, *expected: str) -> None:
    await peer.until(lambda: any(names(report) == list(expected) for stream in peer.streams for report in stream.reports))


async def test_an_added_model_is_reported_and_served(models: Path) -> None:
    async with listening() as (peer, port), serving(settings_for(models=models, coordinator_port=port), SteeredEngine()) as (running, stub):
        await peer.until_reported(lambda report: report.sequence >= 1)
        write(models, entry("a") + entry("b") + entry("added"))
        await running.reload()
        await until_catalogue(peer, "a", "added", "b")
        request = forward_request(model="added", prompt="x", max_tokens=1)
        assert [event async for event in stub.Forward(request, timeout=HANG_TIMEOUT_S)]
        assert len(peer.streams) == 1


async def test_an_idle_model_is_unloaded_if_it_was_removed_and_restarted_if_it_was_changed(models: Path) -> None:
    engine = SteeredEngine()
    async with listening() as (peer, port), serving(settings_for(models=models, coordinator_port=port), engine) as (running, _):
        await running.runtime.load("a")
        await running.runtime.load("b", is_pinned=True)
        write(models, entry("b", "30MB"))
        await running.reload()
        await until_catalogue(peer, "b")
        await peer.until_reported(lambda _: engine.memory_mb == 30 and running.runtime.core.cache.pinned_bytes == 30_000_000)


async def test_a_busy_model_that_was_removed_stays_until_its_requests_have_ended(models: Path) -> None:
    engine = SteeredEngine()
    async with serving(settings_for(models=models), engine) as (running, stub):
        engine.hold_tokens()
        call = stub.Forward(forward_request(model="a", prompt="x", max_tokens=1), timeout=HANG_TIMEOUT_S)
        events = aiter(call)
        await anext(events)
        write(models, entry("b"))
        await running.reload()
        engine.let_tokens()
        assert [kind_of(event) async for event in events][-3:] == ["token", "end", "completion"]
        await asyncio.to_thread(eventually, lambda: running.runtime.core.catalogue.names == ("b",))
        assert engine.memory_mb == 0


async def test_a_mistake_in_the_file_changes_nothing(models: Path) -> None:
    async with serving(settings_for(models=models), SteeredEngine()) as (running, _):
        write(models, "[models.a\n")
        await running.reload()
        assert running.runtime.core.catalogue.names == ("a", "b")


async def test_a_catalogue_reload_clears_failures_and_reports_that(models: Path) -> None:
    engine = SteeredEngine()
    engine.failing["a"] = "its server is down"
    async with listening() as (peer, port), serving(settings_for(models=models, coordinator_port=port), engine) as (running, stub):
        with pytest.raises(AioRpcError, match="its server is down"):
            await stub.LoadModel(worker_pb2.WorkerLoadModelRequest(model="a"), timeout=HANG_TIMEOUT_S)
        await peer.until_reported(lambda report: [each.failed_loads for each in report.failing] == [1])
        await running.reload()
        sequence = peer.streams[-1].reports[-1].sequence
        await peer.until_reported(lambda report: report.sequence >= sequence and not report.failing)
