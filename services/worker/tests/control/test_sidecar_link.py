"""The worker's stream to its gossip sidecar, alone and beside a coordinator's."""

from pathlib import Path

import pytest
from hang_timeout import HANG_TIMEOUT_S
from one_call import forward_request
from steered_engine import SteeredEngine
from tiny_coordinator import listening
from tiny_sidecar import sidecar_listening
from unique_ports import free_port
from worker_world import responses_of, serving, settings_for

from roost.infra.settings import BadSettings, parse_settings
from roost.v1 import coordinator_pb2, worker_pb2_grpc
from roost.worker.settings import WorkerSettings

MODELS = '[models.a]\nengine = "simulated"\nsource = "published"\nsize = "40MB"\n'


@pytest.fixture
def models(tmp_path: Path) -> Path:
    path = tmp_path / "models.toml"
    path.write_text(MODELS)
    return path


async def generate(stub: worker_pb2_grpc.WorkerAsyncStub, decision_id: str) -> None:
    request = forward_request(model="a", prompt="x", max_tokens=1, decision_id=decision_id)
    assert len(await responses_of(stub.Forward(request, timeout=HANG_TIMEOUT_S))) == 3


async def test_a_worker_without_a_coordinator_reports_to_its_sidecar_and_announces_its_exit(models: Path) -> None:
    async with sidecar_listening() as (sidecar, address):
        settings = settings_for(models=models, coordinator_host="", sidecar=address)
        async with serving(settings, SteeredEngine()) as (running, stub):
            assert len(running.links) == 1
            await generate(stub, "d-1")
            await sidecar.until(lambda: sidecar.outcomes() == ["d-1"])
            assert [model.name for model in sidecar.reports[0].catalogue.models] == ["a"]
        await sidecar.until(lambda: sidecar.is_ended)
        assert sidecar.reports[-1].draining


async def test_a_sidecar_commands_its_worker_as_a_coordinator_does(models: Path) -> None:
    async with sidecar_listening() as (sidecar, address):
        settings = settings_for(models=models, coordinator_host="", sidecar=address)
        async with serving(settings, SteeredEngine()):
            await sidecar.until(lambda: bool(sidecar.reports))
            loaded = await sidecar.command(load_model=coordinator_pb2.LoadModelCommand(model="a", pin=True))
            assert (loaded.code, loaded.HasField("unfinished")) == (0, False)
            await sidecar.until_reported(lambda report: [(each.name, each.pinned) for each in report.models] == [("a", True)])
            rejected = await sidecar.command(load_model=coordinator_pb2.LoadModelCommand(model="b"))
            assert (rejected.code, rejected.reason) == (5, "UNKNOWN_MODEL")
            assert (await sidecar.command(unload_model=coordinator_pb2.UnloadModelCommand(model="a"))).code == 0
            drained = await sidecar.command(drain=coordinator_pb2.DrainCommand())
            assert (drained.code, drained.HasField("unfinished"), drained.unfinished) == (0, True, 0)
            await sidecar.until_reported(lambda report: report.draining)
            assert (await sidecar.command(drain=coordinator_pb2.DrainCommand(resume=True))).code == 0
            assert (await sidecar.command()).reason == "INVALID_FIELD"


async def test_coordinator_and_sidecar_both_receive_every_arrival(models: Path) -> None:
    async with listening() as (coordinator, port), sidecar_listening() as (sidecar, address):
        settings = settings_for(models=models, coordinator_port=port, sidecar=address)
        async with serving(settings, SteeredEngine()) as (_, stub):
            await coordinator.until_reported(lambda report: report.sequence >= 1)
            await sidecar.until(lambda: bool(sidecar.reports))
            for decision_id in ("d-1", "d-2"):
                await generate(stub, decision_id)
            await sidecar.until(lambda: sidecar.outcomes() == ["d-1", "d-2"])
            await coordinator.until(lambda: coordinator.streams[0].outcomes() == ["d-1", "d-2"])


async def test_a_worker_keeps_serving_without_its_sidecar_and_sends_the_next_one_a_full_report(models: Path) -> None:
    async with sidecar_listening(free_port()) as (first, address):
        world = serving(settings_for(models=models, coordinator_host="", sidecar=address), SteeredEngine())
        _, stub = await world.__aenter__()
        await first.until(lambda: bool(first.reports))
    try:
        await generate(stub, "while away")
        async with sidecar_listening(int(address.rpartition(":")[2])) as (second, _):
            await second.until(lambda: second.outcomes() == ["while away"])
            assert second.reports[0].HasField("catalogue")
    finally:
        await world.__aexit__(None, None, None)


async def test_a_worker_runs_without_coordinator_and_sidecar(models: Path) -> None:
    async with serving(settings_for(models=models, coordinator_host=""), SteeredEngine()) as (running, stub):
        assert running.links == ()
        await generate(stub, "")


@pytest.mark.parametrize("sidecar", ["nowhere", "a:b", "http://a:1", "::1:7846"])
def test_a_sidecars_address_is_checked(sidecar: str) -> None:
    with pytest.raises(BadSettings, match="--sidecar"):
        parse_settings(WorkerSettings, {"sidecar": sidecar})
