"""The worker's LMCache server and the salts that divide it, with stand-ins. tests/real_servers/test_vllm.py has the real ones."""

import contextlib
import json
import os
import signal
from pathlib import Path

import psutil
import pytest
from installed_servers import is_alive
from one_call import Token, run_on, text_request
from server_worker import complete, eventually, worker_with
from stand_in_gpus import StandInGpus
from structlog.testing import capture_logs
from vllm_stand_in import CONFIG, StandInVllm

from roost.cluster.decision import Tenant
from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import COMMAND, ModelSpec
from roost.worker.control.model_sizes import ModelSizes
from roost.worker.engines.command.vllm import cache_server
from roost.worker.engines.command.vllm.cache_scope import CacheUnfit, scope_of
from roost.worker.settings import WorkerSettings


@pytest.fixture(autouse=True)
def stated_sizes(monkeypatch):
    """Count each server with its `size`, which a real vLLM fills and the stand-in does not."""
    monkeypatch.setattr(ModelSizes, "record", lambda *_: False)


@pytest.fixture
def vllm(tmp_path):
    return StandInVllm(tmp_path / "vllm")


def caching(vllm, catalogue=None):
    return worker_with(vllm.folder, catalogue or vllm.entry("a") + vllm.entry("b"), memory="4GB", lmcache_memory="1GB")


async def server_of(running, model, tenant=None):
    events = run_on(running.runtime, text_request(model=model, prompt="hello", tenant=tenant and Tenant(tenant), owner=tenant or ""))
    return json.loads("".join([event.text async for event in events if isinstance(event, Token)]))


async def salt_after_swap(running, model):
    await complete(running, "b")
    return (await server_of(running, model))["salt"]


def connector_of(server):
    flags = dict(zip(server["argv"], server["argv"][1:], strict=False))
    return json.loads(flags.get("--kv-transfer-config", "null"))


def is_kept(running, model):
    return running.reporter.state().timings[model].keeps_kv_in_ram


async def test_one_private_server_within_the_budget_serves_all_models_and_ends_with_the_worker(vllm, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "secret")
    wrapper = vllm.write_program(vllm.folder / "wrapper", f'#!/bin/sh\nexport HF_TOKEN=own\nexec {vllm.program} "$@"\n')
    async with caching(vllm, "".join(vllm.entry(name, program=wrapper) for name in "ab")) as running:
        servers = [await server_of(running, model) for model in "ab"]
        [process] = map(psutil.Process, vllm.pids("lmcache"))
        started = json.loads((vllm.folder / "lmcache.json").read_text())
        flags = dict(zip(started["argv"], started["argv"][1:], strict=False))
        assert {connector_of(each)["kv_connector_extra_config"]["lmcache.mp.host"] for each in servers} == {f"ipc://{flags['--host']}"}
        assert not process.net_connections("tcp")
        assert {Path(flags[name]).parent.stat().st_mode & 0o777 for name in ("--host", "--http-host")} == {0o700}
        assert 0 < float(flags["--l1-size-gb"]) * 2**30 < 10**9
        assert "HF_TOKEN" not in started["env"]
        assert {each["env"]["LMCACHE_TRACK_USAGE"] for each in (started, *servers)} == {"false"}
        assert running.reporter.state().memory_capacity_bytes == 3 * 10**9
        assert is_kept(running, "a")
    assert not is_alive(process)


@pytest.mark.slow
async def test_a_salt_outlives_a_swap_but_not_other_weights_or_settings(vllm):
    async with caching(vllm) as running:
        salts = [await salt_after_swap(running, "a")]
        assert await salt_after_swap(running, "a") == salts[0]
        salts += [(await server_of(running, "a", tenant))["salt"] for tenant in ("red", "blue")]
        for file, text in (("model.safetensors", "other weights"), ("config.json", CONFIG + " ")):
            (vllm.folder / "a" / file).write_text(text)
            salts.append(await salt_after_swap(running, "a"))
        entries = (vllm.folder / "models.toml").read_text()
        (vllm.folder / "models.toml").write_text(entries.replace("[models.a]", '[models.a]\nargs = ["--dtype", "half"]'))
        await running.reload()
        salts.append(await salt_after_swap(running, "a"))
        assert len(set(salts)) == len(salts)


@pytest.mark.slow
async def test_a_hub_models_salt_follows_its_commit_and_unknown_weights_get_no_cache(vllm):
    repository = vllm.folder / "hub/models--org--repo"
    more = f'options.env.HF_HUB_CACHE = "{vllm.folder}/hub"\noptions.env.HF_HUB_OFFLINE = "1"'
    async with caching(vllm, vllm.entry("a", more).replace(f"path:{vllm.folder}/a", "hf:org/repo") + vllm.entry("b")) as running:
        assert connector_of(await server_of(running, "a")) is None
        salts = []
        for commit in ("one", "two"):
            vllm.write_program(repository / "snapshots" / commit / "model.safetensors", "weights")
            vllm.write_program(repository / "snapshots" / commit / "config.json", CONFIG)
            vllm.write_program(repository / "refs/main", commit)
            salts.append(await salt_after_swap(running, "a"))
            assert await salt_after_swap(running, "a") == salts[-1]
        assert len(set(salts)) == len(salts)


@pytest.mark.slow
async def test_each_adapter_has_its_own_salt_until_it_is_replaced(vllm):
    vllm.write_program(vllm.folder / "lora/adapter_config.json", '{"r": 8}')
    weights = vllm.write_program(vllm.folder / "lora/adapter_model.safetensors", "first")
    adapter = f'[models.lora]\nbase = "a"\nsource = "path:{weights.parent}"\n'
    async with caching(vllm, vllm.entry("a") + vllm.entry("b") + adapter) as running:
        first = await salt_after_swap(running, "lora")
        assert await salt_after_swap(running, "lora") == first != (await server_of(running, "a"))["salt"]
        weights.write_text("second")
        assert await salt_after_swap(running, "lora") != first


async def test_a_killed_server_comes_back_on_its_ports(vllm, monkeypatch):
    monkeypatch.setattr(cache_server, "FIRST_DELAY_S", 0.01)
    async with caching(vllm) as running:
        before = connector_of(await server_of(running, "a"))
        os.kill(vllm.pids("lmcache")[0], signal.SIGKILL)
        await eventually(lambda: len(vllm.pids("lmcache")) == 2)
        assert connector_of(await server_of(running, "b")) == before


async def test_without_lmcache_models_run_as_before_and_the_log_says_so_once(tmp_path):
    vllm = StandInVllm(tmp_path, packages=("vllm", "torch", "transformers"))
    with capture_logs() as logs:
        async with caching(vllm) as running:
            for model in "ab":
                server = await server_of(running, model)
                assert (connector_of(server), server["env"]["STAND_IN_METHOD"], is_kept(running, model)) == (None, "fork", False)
    assert [entry["event"] for entry in logs if entry["log_level"] == "warning"] == ["lmcache_unavailable"]


async def test_a_model_that_fails_with_the_connector_does_without_it_and_keeps_its_spare(vllm):
    vllm.fault("connector_fails")
    async with caching(vllm) as running:
        assert connector_of(await server_of(running, "a")) is None
        assert running.runtime.core.times.plain_load_s("a") > 0.001  # the failed attempts are taken off only once
        await running.runtime.unload("a")
        starts, server = len(vllm.pids("serve")), await server_of(running, "a")
        assert (len(vllm.pids("serve")), server["env"]["STAND_IN_METHOD"], is_kept(running, "a")) == (starts + 1, "fork", False)


async def test_an_entry_with_its_own_connector_keeps_it(vllm):
    async with caching(vllm, vllm.entry("a", """args = ["--kv_transfer_config={}"]""")) as running:
        assert connector_of(await server_of(running, "a")) is None


@pytest.mark.parametrize(
    ("args", "config", "is_fit"),
    [
        (("--config-format", "mistral"), {}, True),
        ((), {"architectures": ["Gemma3ForConditionalGeneration"], "vision_config": {}, "is_encoder_decoder": False}, True),
        (("--enable_prompt_embeds",), {}, False),
        (("--runner=pooling",), {}, False),
        (("--kv-transfer-config.kv_role", "kv_both"), {}, False),
        (("--hf-overrides", '{"is_causal": false}'), {}, False),
        ((), {"architectures": ["Qwen3ForSequenceClassification"]}, False),
        ((), {"architectures": ["WhisperForConditionalGeneration"], "is_encoder_decoder": True}, False),
        ((), {"thinker_config": {"audio_config": {}}}, False),
        ((), {"architectures": None}, False),
    ],
)
def test_only_a_causal_text_generator_may_use_the_cache(tmp_path, args, config, is_fit):
    (tmp_path / "config.json").write_text(json.dumps(json.loads(CONFIG) | config))
    spec = ModelSpec(name="a", engine=COMMAND, size_bytes=1, preset="vllm", source=f"path:{tmp_path}", args=args)
    with contextlib.nullcontext() if is_fit else pytest.raises(CacheUnfit):
        assert scope_of(spec, [tmp_path / "model.safetensors"])


@pytest.mark.parametrize("size", ["100MB", "4GB"])
def test_a_size_that_holds_no_cache_or_leaves_no_memory_is_rejected(size):
    with pytest.raises((InvalidField, ValueError), match="lmcache_memory"):
        WorkerSettings(memory="4GB", lmcache_memory=size)


def with_blocks(vllm):
    return vllm.entry("dense") + vllm.entry("hybrid", 'args = ["--block-size", "100"]')


@pytest.mark.slow
@pytest.mark.parametrize("order", [("dense", "hybrid"), ("hybrid", "dense")])
async def test_models_with_different_block_sizes_all_use_lmcache_within_its_memory(vllm, order):
    async with worker_with(vllm.folder, with_blocks(vllm), memory="5GB", lmcache_memory="2GB") as running:
        hosts = [connector_of(await server_of(running, model))["kv_connector_extra_config"]["lmcache.mp.host"] for model in order * 2]
        assert hosts[0] != hosts[1]
        assert hosts[:2] == hosts[2:]
        assert len(vllm.pids("serve")) == 5  # only the first start of the second model is repeated
        _, *latest = vllm.pids("lmcache")
        servers = [psutil.Process(pid).cmdline() for pid in latest]
        sizes = [float(each[each.index("--l1-size-gb") + 1]) * 2**30 + cache_server.OVERHEAD_BYTES for each in servers]
        assert sizes == pytest.approx([10**9] * 2, rel=0.001)


async def test_a_model_whose_block_size_needs_another_server_runs_without_if_that_has_no_memory(vllm):
    async with caching(vllm, with_blocks(vllm)) as running:
        assert [connector_of(await server_of(running, model)) is None for model in ("dense", "hybrid")] == [False, True]


async def test_a_server_on_a_whole_gpu_leaves_memory_for_lmcache(vllm, tmp_path, monkeypatch):
    StandInGpus(tmp_path / "gpus", [80 * 10**9], llama_cpp=False).install(monkeypatch)
    entry = vllm.entry("a").replace('size = "2GB"\n', "")
    async with worker_with(vllm.folder, entry, memory=0, host_memory="4GB", lmcache_memory="1GB") as running:
        server = await server_of(running, "a")
    assert connector_of(server) is not None
    assert float(server["argv"][server["argv"].index("--gpu-memory-utilization") + 1]) == 0.9
