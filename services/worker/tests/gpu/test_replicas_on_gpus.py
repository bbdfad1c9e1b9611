"""Several replicas of one model on a worker's stand-in GPUs, with real server processes."""

import asyncio
import json
import os
import signal

import httpx
import pytest
from gpu_worker import CARD, gpu_worker, holders, preset, seen_by, server
from one_call import Token, run_on, text_request
from server_worker import eventually
from stand_in_gpus import StandInGpus

from roost.cluster.errors import EngineFailed, ModelLoadFailed, NoCapacity, UnknownModel
from roost.cluster.memory.victims import Victims
from roost.cluster.models.replicas import replicas_of
from roost.cluster.models.single_servers import is_single_server
from roost.cluster.replica import Replica, further_replicas
from roost.relay.routes import HttpChunk, HttpRequest
from roost.worker.requests.generation import GenerationRequest


@pytest.fixture
def gpus(tmp_path, monkeypatch):
    return StandInGpus(tmp_path / "gpus", [CARD] * 2, llama_cpp=False).install(monkeypatch)


async def ask(running, model="m", prompt="hello", **fields):
    events = run_on(running.runtime, text_request(model=model, prompt=prompt, **fields))
    return json.loads("".join([event.text async for event in events if isinstance(event, Token)]))


async def load_both(running, model="m", **options):
    await asyncio.gather(*[running.runtime.load(Replica(model, number), **options) for number in (1, 2)])
    return [(await ask(running, model, replica=number))["pid"] for number in (1, 2)]


def replicas(running, model="m"):
    status = running.reporter.state().models.get(model)
    return () if status is None else replicas_of(status)


async def test_each_replica_has_its_own_gpu_and_the_report_adds_them_up(tmp_path, gpus):
    async with gpu_worker(tmp_path, server("m", tmp_path, 20)) as running:
        first, second = await load_both(running)
        assert sorted(holders(gpus), key=lambda each: second in each) == [{first}, {second}]
        status = running.reporter.state().models["m"]
        assert sorted(status.footprint.cards) == [0, 1]
        assert status.max_parallel == 2 * status.replicas[0].max_parallel
        async with httpx.AsyncClient(trust_env=False) as http:
            while 'roost_model_replicas{model="m"} 2.0' not in (await http.get(f"http://127.0.0.1:{running.metrics_port}/metrics")).text:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        assert any(line.startswith("[replica 2] ") for line in running.runtime.host.logs.get("m").since(0))
        with pytest.raises(NoCapacity):
            await running.runtime.load(Replica("m", 3))
        with pytest.raises(UnknownModel):
            await ask(running, "m#2 ")

        assert await running.runtime.unload(Replica("m", 1))
        assert (await ask(running, replica=1))["pid"] == second
        assert await running.runtime.unload("m")
        assert holders(gpus) == [set(), set()]
    assert not gpus.failures()


async def test_only_a_scheduler_that_has_priced_the_load_adds_a_replica(tmp_path, gpus):
    async with gpu_worker(tmp_path, server("m", tmp_path, 20)) as running:
        await asyncio.gather(*[ask(running, replica=number) for number in (0, 0, 2, 2)])
        assert len(replicas(running)) == 1
        await ask(running, replica=2, starts_replica=True)
        await eventually(lambda: [len(each) for each in holders(gpus)] == [1, 1])


@pytest.mark.parametrize(
    "more", ["options.port = 1", 'stop_command = ["true", "m"]', 'args = ["--name=m"]', 'options.env.CUDA_VISIBLE_DEVICES = "0"']
)
async def test_a_server_that_two_would_collide_with_stays_single(tmp_path, gpus, more):
    async with gpu_worker(tmp_path, server("m", tmp_path, 20, more=more) + server("n", tmp_path, 20)) as running:
        assert {each.name: each.can_replicate for each in running.runtime.core.catalogue_models() if each.name in "mn"} == {
            "m": False,
            "n": True,
        }
        with pytest.raises(NoCapacity):
            await running.runtime.load(Replica("m", 2))


@pytest.mark.parametrize(
    ("line", "is_single"),
    [
        ("vllm serve m --port {port} --master-port 29500", True),  # vllm#43206
        ("env VLLM_PORT=40000 vllm serve m --port {port}", True),  # gpustack#4312
        ("sglang --port {port} --dist-init-addr 127.0.0.1:5000", True),
        ("docker run -p {port}:8000 -p 127.0.0.1:9090:9090 image", True),
        ("docker run -p 127.0.0.1:{port}:8000 image", False),
        ("docker run -p {port}:8000 image --port 8000", False),
        ("vllm serve m --port {port} --top-p 1 --metrics-port 0", False),
    ],
)
def test_any_fixed_port_of_the_host_keeps_a_server_single(line, is_single):
    assert is_single_server(line.split(), (), {}) is is_single


async def test_replicas_on_several_gpus_share_none(tmp_path, monkeypatch):  # gpustack#3647
    gpus = StandInGpus(tmp_path / "gpus", [CARD] * 4, llama_cpp=False).install(monkeypatch)
    async with gpu_worker(tmp_path, server("m", tmp_path, 20, more="gpus = 2")) as running:
        first, second = await load_both(running)
        assert sorted(pid for each in holders(gpus) for pid in each) == sorted([first, second] * 2)
        assert all(len(each) == 1 for each in holders(gpus))


async def test_a_crash_leaves_the_model_healthy_and_its_sibling_serves(tmp_path, gpus):
    async with gpu_worker(tmp_path, server("m", tmp_path, 20)) as running:
        _, second = await load_both(running)
        with pytest.raises(EngineFailed) as raised:
            await ask(running, prompt="crash", replica=1)
        assert raised.value.has_other_replica
        assert (await ask(running, replica=1))["pid"] == second
        assert list(running.reporter.state().failing) == [further_replicas("m")]


async def test_the_requests_of_a_replica_that_fails_to_start_go_to_its_sibling(tmp_path, gpus):
    failure = tmp_path / "failure"
    async with gpu_worker(tmp_path, server("m", tmp_path, 20, f"fail_once={failure}")) as running:
        first = (await ask(running))["pid"]
        failure.write_text("broken")
        with pytest.raises(ModelLoadFailed):
            await running.runtime.load(Replica("m", 2))
        assert set(running.reporter.state().failing) == {further_replicas("m")}
        assert (await ask(running, replica=2))["pid"] == first


async def test_a_replica_sleeps_and_wakes_on_its_own(tmp_path, gpus):
    entries = "".join(preset(name, tmp_path, "vllm", 'size = "55MB"\noptions.sleep = true') for name in "mn")
    async with gpu_worker(tmp_path, entries) as running:
        first, second = await load_both(running)
        await running.runtime.load("n", leaving=Victims((Replica("m", 2),)))
        assert [each.replica for each in replicas(running)] == [Replica("m")]
        assert (await seen_by(running, "m"))["pid"] == first
        await running.runtime.load(Replica("m", 2))
        assert (await ask(running, replica=2))["pid"] == second
    assert not gpus.failures()


async def test_a_changed_entry_restarts_one_replica_at_a_time(tmp_path, gpus):
    async with gpu_worker(tmp_path, server("m", tmp_path, 20)) as running:
        before = await load_both(running)
        ready_counts = set()
        running.runtime.subscribe(lambda: ready_counts.add(len(running.runtime.core.cache.serving("m"))))
        (tmp_path / "models.toml").write_text(server("m", tmp_path, 20, "changed"))
        await running.reload()
        await eventually(lambda: len(running.runtime.core.cache.serving("m")) == 2 and set().union(*holders(gpus)).isdisjoint(before))
        assert ready_counts == {1, 2}
        assert ["changed" in json.dumps(await ask(running, replica=number)) for number in (1, 2)] == [True, True]


async def test_an_entry_that_fails_to_load_leaves_the_other_replica_alone(tmp_path, gpus):
    failure = tmp_path / "failure"
    failure.write_text("broken")
    async with gpu_worker(tmp_path, server("m", tmp_path, 20)) as running:
        first, second = await load_both(running)
        (tmp_path / "models.toml").write_text(server("m", tmp_path, 20, f"fail_once={failure}"))
        await running.reload()
        await eventually(lambda: len(running.runtime.core.cache.serving("m")) == 2 and first not in set().union(*holders(gpus)))
        assert (await ask(running, replica=2))["pid"] == second
        assert "fail_once" not in json.dumps(await ask(running, replica=1))


async def test_pinned_replicas_return_after_a_crash_and_a_restart(tmp_path, gpus):
    settings = {"state_dir": tmp_path / "state"}
    async with gpu_worker(tmp_path, server("m", tmp_path, 20), **settings) as running:
        _, second = await load_both(running, is_pinned=True)
        os.kill(second, signal.SIGKILL)
        await eventually(lambda: second not in set().union(*holders(gpus)) and all(holders(gpus)))
    async with gpu_worker(tmp_path, server("m", tmp_path, 20), **settings) as running:
        await eventually(lambda: [each.is_pinned for each in replicas(running)] == [True, True])
        assert running.runtime.unpin("m")
        assert not running.runtime.pins.replicas
        assert not any(each.is_pinned for each in replicas(running))


async def test_a_removed_model_loses_all_its_replicas(tmp_path, gpus):
    async with gpu_worker(tmp_path, server("m", tmp_path, 20)) as running:
        await load_both(running)
        (tmp_path / "models.toml").write_text(server("n", tmp_path, 20))
        await running.reload()
        await eventually(lambda: "m" not in running.runtime.core.catalogue)
        assert holders(gpus) == [set(), set()]


@pytest.mark.parametrize("is_stream", [True, False])
async def test_a_frozen_replica_gets_nothing_until_it_responds_and_its_request_moves(tmp_path, gpus, monkeypatch, is_stream):
    monkeypatch.setattr("roost.worker.engines.command.engine.MIN_STALL_S", 0.3)
    monkeypatch.setattr("roost.worker.engines.command.model.MEASURE_S", 0.1)
    async with gpu_worker(tmp_path, server("m", tmp_path, 20)) as running:
        first, second = await load_both(running)
        body = json.dumps({"model": "m", "prompt": "hello", "stream": is_stream}).encode()
        request = GenerationRequest("m", HttpRequest("/v1/completions", body, is_stream=is_stream), replica=1)
        os.kill(first, signal.SIGSTOP)
        try:
            response = b"".join([each.body async for each in running.runtime.generate(request) if isinstance(each, HttpChunk)])
            assert f'pid\\": {second}'.encode() in response
            assert [each.overdue_s > 0 for each in replicas(running)] == [True, False]
            assert (await ask(running, replica=1))["pid"] == second
            assert not running.reporter.state().failing
        finally:
            os.kill(first, signal.SIGCONT)
        await eventually(lambda: len(running.runtime.core.cache.serving("m")) == 2)
        assert (await ask(running, replica=1))["pid"] == first


@pytest.mark.parametrize("is_broken", [False, True])
async def test_replaced_weights_restart_the_replicas_in_turn_and_no_caller_waits_for_a_start(tmp_path, gpus, is_broken):
    weights, gate = tmp_path / "weights.bin", tmp_path / "gate"
    weights.write_text("old")
    gate.touch()
    args = json.dumps([f"gate={gate}", f"fail_once={tmp_path / 'failure'}"])
    more = f'size = "20MB"\nargs = {args}\noptions.sleep = false'  # or a start without sleep would follow the one failure
    async with gpu_worker(tmp_path, preset("m", tmp_path, "vllm", more, f"path:{weights}")) as running:
        old = await load_both(running)
        serving = set()
        running.runtime.subscribe(lambda: serving.add(len(running.runtime.core.cache.serving("m"))))
        gate.unlink()
        if is_broken:
            (tmp_path / "failure").write_text("unreadable weights")
        (tmp_path / "new").write_text("newer")
        (tmp_path / "new").replace(weights)
        assert [(await ask(running, replica=number))["pid"] for number in (1, 2)] == [old[1]] * 2
        assert 0 not in serving
        gate.touch()
        if is_broken:
            await eventually(lambda: running.reporter.state().failing)
            assert (await ask(running, replica=2))["pid"] == old[1]
        else:
            await eventually(lambda: replicas(running)[0].is_ready)
            assert (await ask(running, replica=2))["pid"] not in old
            await eventually(lambda: old[1] not in set().union(*holders(gpus)))
        assert not (is_broken and 0 in serving)  # else the old weights stop once the new have loaded, a moment before those serve


async def test_a_stream_that_freezes_midway_is_sent_back_for_a_sibling(tmp_path, gpus, monkeypatch):
    monkeypatch.setattr("roost.worker.engines.command.engine.MIN_STALL_S", 0.3)
    monkeypatch.setattr("roost.worker.engines.command.model.MEASURE_S", 0.1)
    async with gpu_worker(tmp_path, server("a", tmp_path, 20, "owner=vllm")) as running:
        _, second = await load_both(running, "a")
        with pytest.raises(EngineFailed) as raised:
            await ask(running, "a", "freeze midway", replica=1, generation_id=os.urandom(16))
        assert raised.value.has_other_replica
        assert (await ask(running, "a", replica=1))["pid"] == second
        assert "a" not in running.reporter.state().failing
