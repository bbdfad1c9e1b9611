"""The worker's stream, against a real peer on loopback."""

import asyncio
import time
from pathlib import Path

import grpc
import pytest
from hang_timeout import HANG_TIMEOUT_S
from one_call import forward_request, kind_of
from steered_engine import SteeredEngine
from tiny_coordinator import listening
from tiny_sidecar import sidecar_listening
from unique_ports import free_port
from worker_world import responses_of, serving, settings_for

from roost.infra.codec.report_deltas import ReportReader
from roost.infra.process.slices import SLICE_ITEMS
from roost.v1 import coordinator_pb2, messages_pb2, worker_pb2, worker_pb2_grpc
from roost.worker.app import worker

MODELS = "".join(f'[models.{name}]\nengine = "simulated"\nsource = "published"\nsize = "40MB"\n' for name in ("a", "b"))


@pytest.fixture
def models(tmp_path: Path) -> Path:
    path = tmp_path / "models.toml"
    path.write_text(MODELS)
    return path


def request(decision_id: str = "", max_tokens: int = 1, model: str = "a") -> worker_pb2.ForwardRequest:
    return forward_request(model=model, prompt="x", max_tokens=max_tokens, decision_id=decision_id)


async def test_the_first_report_is_full_and_has_the_catalogue(models: Path) -> None:
    async with listening() as (peer, port), serving(settings_for(models=models, coordinator_port=port), SteeredEngine()) as (running, _):
        await peer.until(lambda: bool(peer.streams) and bool(peer.streams[0].reports))
        report = peer.streams[0].reports[0]
        assert (report.node_id, report.address, report.sequence) == ("worker-1", running.address, 1)
        assert [model.name for model in report.catalogue.models] == ["a", "b"]
        assert report.epoch > 1_600_000_000 * 10**9


async def test_a_change_is_reported_immediately_and_a_heartbeat_after_the_interval(models: Path) -> None:
    settings = settings_for(models=models, report_interval_s=0.2)
    async with listening() as (peer, port):
        async with serving(settings.model_copy(update={"coordinator_port": port}), SteeredEngine()) as (_, stub):
            await peer.until_reported(lambda report: report.sequence >= 3)
            call = stub.Forward(request("decision-1"), timeout=HANG_TIMEOUT_S)
            assert len(await responses_of(call)) == 3
            await peer.until_reported(lambda report: list(report.loaded_models) == ["a"] and report.busy_slots == 0)
            assert peer.streams[0].outcomes() == ["decision-1"]
        sequences = [report.sequence for report in peer.streams[0].reports]
        assert sequences == sorted(set(sequences))
        assert not any(report.HasField("catalogue") for report in peer.streams[0].reports[1:])


async def test_a_catalogue_of_several_slices_is_reported_whole(models: Path) -> None:
    async with listening() as (peer, port), serving(settings_for(models=models, coordinator_port=port), SteeredEngine()) as (running, _):
        await peer.until_reported(lambda report: report.sequence >= 1)
        added = [f"m{at:04}" for at in range(3 * SLICE_ITEMS)]
        await asyncio.to_thread(
            models.write_text,
            MODELS + "".join(f'[models.{name}]\nengine = "simulated"\nsource = "published"\nsize = "1MB"\n' for name in added),
        )
        await running.reload()
        await peer.until(lambda: any([each.name for each in one.catalogue.models] == ["a", "b", *added] for one in peer.streams[0].reports))


async def test_many_changes_are_coalesced_to_twenty_reports_a_second(models: Path) -> None:
    async with listening() as (peer, port), serving(settings_for(models=models, coordinator_port=port), SteeredEngine()) as (_, stub):
        await peer.until_reported(lambda report: report.sequence >= 1)
        loop = asyncio.get_running_loop()
        started = loop.time()
        for number in range(60):
            assert len(await responses_of(stub.Forward(request(f"decision-{number}"), timeout=HANG_TIMEOUT_S))) == 3
        await peer.until(lambda: len(peer.streams[0].outcomes()) == 60)
        took_s = loop.time() - started
        assert len(peer.streams[0].reports) <= took_s * 20 + 3
        assert peer.streams[0].outcomes() == [f"decision-{number}" for number in range(60)]


async def test_a_reconnect_sends_a_full_report_and_possibly_lost_outcomes(models: Path) -> None:
    async with listening(free_port()) as (first, port):
        settings = settings_for(models=models, coordinator_port=port)
        world = serving(settings, SteeredEngine())
        running, stub = await world.__aenter__()
        await first.until_reported(lambda report: report.sequence >= 1)
        assert len(await responses_of(stub.Forward(request("before"), timeout=HANG_TIMEOUT_S))) == 3
        await first.until(lambda: first.streams[0].outcomes() == ["before"])
    try:
        # The worker keeps serving while the coordinator is down.
        assert len(await responses_of(stub.Forward(request("while away"), timeout=HANG_TIMEOUT_S))) == 3
        async with listening(port) as (second, _):
            await second.until(lambda: bool(second.streams) and bool(second.streams[-1].reports))
            report = second.streams[-1].reports[0]
            assert [model.name for model in report.catalogue.models] == ["a", "b"]
            assert [outcome.decision_id for outcome in report.outcomes] == ["before", "while away"]
            assert report.epoch == running.reporter.state().epoch
            assert list(report.loaded_models) == ["a"]
            await world.__aexit__(None, None, None)
    except BaseException:
        await world.__aexit__(None, None, None)
        raise


async def test_a_peer_gets_deltas_after_a_full_report(models: Path) -> None:
    async with listening() as (peer, port), serving(settings_for(models=models, coordinator_port=port), SteeredEngine()) as (running, stub):
        await peer.until_reported(lambda report: report.sequence >= 1)
        for model in ("a", "b", "a"):
            assert len(await responses_of(stub.Forward(request(model=model), timeout=HANG_TIMEOUT_S))) == 3
        await peer.until_reported(lambda report: not report.busy_slots and report.cache.hits == 1)
        reports, reader = list(peer.streams[-1].sent), ReportReader()
        assert [report.base_sequence for report in reports] == [0, *(report.sequence for report in reports[:-1])]
        known = [reader.read(report) for report in reports][-1]
        assert known.models == running.reporter.state().models
        assert known.timings == running.reporter.state().timings


async def test_commands_are_executed_and_get_results(models: Path) -> None:
    async with listening() as (peer, port), serving(settings_for(models=models, coordinator_port=port), SteeredEngine()) as (_, stub):
        await peer.until_reported(lambda report: report.sequence >= 1)
        load = await peer.command(load_model=coordinator_pb2.LoadModelCommand(model="a", pin=True))
        assert (load.code, load.message) == (0, "")
        report = await peer.until_reported(lambda report: list(report.loaded_models) == ["a"])
        assert report.models[0].pinned
        unload = await peer.command(unload_model=coordinator_pb2.UnloadModelCommand(model="a"))
        assert unload.code == 0
        await peer.until_reported(lambda report: not report.loaded_models)
        assert (await peer.command(drain=coordinator_pb2.DrainCommand())).code == 0
        await peer.until_reported(lambda report: report.draining)
        with pytest.raises(grpc.aio.AioRpcError, match="draining"):
            await responses_of(stub.Forward(request(), timeout=HANG_TIMEOUT_S))
        assert (await peer.command(drain=coordinator_pb2.DrainCommand(resume=True))).code == 0
        await peer.until_reported(lambda report: not report.draining)


async def test_a_load_and_an_unload_are_reported_before_their_results(models: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with listening() as (peer, port), serving(settings_for(models=models, coordinator_port=port), SteeredEngine()):
        await peer.until_reported(lambda report: report.sequence >= 1)
        monkeypatch.setattr("roost.worker.core.reporting.report_schedule.ReportSchedule.due_in", lambda *_: HANG_TIMEOUT_S)
        await peer.command(load_model=coordinator_pb2.LoadModelCommand(model="a"))
        assert list(peer.streams[-1].reports[-1].loaded_models) == ["a"]
        await peer.command(unload_model=coordinator_pb2.UnloadModelCommand(model="a"))
        assert not peer.streams[-1].reports[-1].loaded_models


async def test_a_failed_command_returns_its_reason(models: Path) -> None:
    engine = SteeredEngine()
    engine.failing["b"] = "b.gguf is missing"
    async with listening() as (peer, port), serving(settings_for(models=models, coordinator_port=port), engine):
        await peer.until_reported(lambda report: report.sequence >= 1)
        unknown = await peer.command(load_model=coordinator_pb2.LoadModelCommand(model="aa"))
        assert (unknown.code, unknown.reason) == (grpc.StatusCode.NOT_FOUND.value[0], "UNKNOWN_MODEL")
        failed = await peer.command(load_model=coordinator_pb2.LoadModelCommand(model="b"))
        assert (failed.reason, "b.gguf is missing" in failed.message) == ("MODEL_LOAD_FAILED", True)
        assert (await peer.command()).reason == "INVALID_FIELD"
        assert (await peer.command(load_model=coordinator_pb2.LoadModelCommand(model=""))).reason == "INVALID_FIELD"


async def test_a_loading_model_is_reported_with_the_time_it_is_expected_to_take(models: Path) -> None:
    engine = SteeredEngine()
    engine.hold_loads()
    async with listening() as (peer, port), serving(settings_for(models=models, coordinator_port=port), engine) as (_, stub):
        call = stub.Forward(request(), timeout=HANG_TIMEOUT_S)
        report = await peer.until_reported(lambda report: bool(report.models))
        (status,) = report.models
        assert (status.name, status.phase, status.queued) == ("a", messages_pb2.MODEL_PHASE_LOADING, 1)
        assert 0 < status.ready_in_s <= 40 / 250
        assert report.queue_depth == 1
        assert report.queue_by_priority[0] == 1
        engine.let_loads()
        assert len(await responses_of(call)) == 3


async def test_stopping_reports_draining_finishes_running_requests_and_closes_the_stream(models: Path) -> None:
    engine = SteeredEngine()
    engine.hold_tokens()
    async with listening() as (peer, port):
        world = worker(settings_for(models=models, coordinator_port=port), {"simulated": engine})
        running = await world.__aenter__()
        async with grpc.aio.insecure_channel(running.address) as channel:
            call = worker_pb2_grpc.WorkerStub(channel).Forward(request(), timeout=HANG_TIMEOUT_S)
            reading = asyncio.ensure_future(responses_of(call))
            await peer.until_reported(lambda report: report.busy_slots == 1)
            stopping = asyncio.ensure_future(world.__aexit__(None, None, None))
            await peer.until_reported(lambda report: report.draining and report.busy_slots == 1)
            assert not peer.streams[0].is_over
            engine.let_tokens()
            assert [kind_of(event) for event in await reading] == ["accepted", "token", "completion"]
            await stopping
        last = peer.streams[0].reports[-1]
        assert (last.draining, last.busy_slots, last.queue_depth) == (True, 0, 0)
        assert (len(peer.streams), peer.streams[0].is_over) == (1, True)
    assert engine.is_closed


async def test_requests_that_outlast_the_drain_are_ended(models: Path) -> None:
    engine = SteeredEngine()
    engine.hold_tokens()
    async with listening() as (peer, port):
        settings = settings_for(models=models, coordinator_port=port, drain_timeout_s=0.05)
        async with serving(settings, engine) as (_, stub):
            reading = asyncio.ensure_future(responses_of(stub.Forward(request(), timeout=HANG_TIMEOUT_S)))
            await peer.until_reported(lambda report: report.busy_slots == 1)
        with pytest.raises((grpc.aio.AioRpcError, asyncio.CancelledError)):
            await reading
    assert engine.memory_mb == 0


async def test_a_worker_whose_clock_went_back_raises_its_epoch_and_reconnects_immediately(models: Path) -> None:
    async with listening() as (peer, port), sidecar_listening() as (sidecar, address):
        peer.living_epoch = time.time_ns() + 3600 * 10**9
        settings = settings_for(models=models, coordinator_port=port, sidecar=address)
        async with serving(settings, SteeredEngine()) as (running, _):
            report = await peer.until_reported(lambda report: report.epoch > peer.living_epoch)
            assert report.epoch == peer.living_epoch + 1
            assert len(peer.streams) == 2
            assert report.HasField("catalogue")
            # Its stream to the sidecar began under the earlier epoch, and a stream's epoch is fixed, so it reconnects.
            await sidecar.until_reported(lambda sent: sent.epoch == report.epoch)
            await sidecar.until_reported(lambda sent: sent.sequence > 0 and all(link.is_connected for link in running.links))


async def test_a_worker_superseded_by_a_newer_epoch_stays_rejected(models: Path) -> None:
    async with listening() as (peer, port):
        settings = settings_for(models=models, coordinator_port=port)
        async with serving(settings, SteeredEngine()) as (running, _):
            await peer.until_reported(lambda report: report.sequence >= 1)
            peer.living_epoch = time.time_ns()
            peer.streams[-1].commands.put_nowait(None)  # the stream ends, and a newer process has the name
            await peer.until(lambda: len(peer.streams) >= 4)
            assert {stream.reports[0].epoch for stream in peer.streams if stream.reports} == {running.reporter.epoch}
            assert running.reporter.epoch < peer.living_epoch
