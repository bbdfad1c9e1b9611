"""Which servers sleep without a setting, and what a start does without when the flags for sleep break it. The servers are stand-ins."""

import json
import sys
from dataclasses import replace

import pytest
from gpu_worker import gpu_worker, preset, seen_by
from server_calls import forward, text_of
from server_worker import OFFLINE, STAND_IN
from stand_in_gpus import MB, StandInGpus

from roost.cluster.catalogue import Catalogue, parse_catalogue
from roost.cluster.errors import InvalidField, ModelLoadFailed
from roost.cluster.model_spec import GpuSetup
from roost.relay.routes import route_for
from roost.worker.engines.command.command_line import can_use_plugin, sleeps, template_of
from roost.worker.engines.command.engine import CommandEngine
from roost.worker.engines.command.sleep.failed_steps import FailedSteps, SwapStep
from roost.worker.engines.command.sleep.probe import result_of
from roost.worker.engines.command.speedups import Speedup, suspect_of
from roost.worker.engines.context import EngineContext
from roost.worker.gpu.devices import CUDA_VARIABLE, GpuDevice, setup_on
from roost.worker.model_files.store.model_store import ModelStore

ON_GPU = setup_on((0,), GpuSetup(reserved_bytes=60 * MB), [GpuDevice("gpu0", "0", "Stand-in GPU", 100 * MB)], CUDA_VARIABLE)


def spec_of(more="", preset="vllm", setup=ON_GPU):
    entry = f'[models.a]\npreset = "{preset}"\nsource = "hf:some/model"\nsize = "60MB"\n{OFFLINE}\n{more}\n'
    return replace(parse_catalogue(entry, "models.toml").get("a"), gpu_setup=setup)


@pytest.mark.parametrize(
    "more",
    [
        "options.port = 8000",
        'options.host = "0.0.0.0"',
        'stop_command = ["docker", "stop", "a"]',
        'command = ["vllm", "serve", "{file}", "--port", "{port}"]',
        'options.routes = "/classify, /collective_rpc"',
    ],
)
def test_development_routes_that_others_could_call_open_only_on_request(more):
    assert "VLLM_SERVER_DEV_MODE" not in template_of(spec_of(more)).env
    assert "VLLM_SERVER_DEV_MODE" in template_of(spec_of(f"{more}\noptions.sleep = true")).env


def test_a_plain_server_sleeps_where_it_has_a_gpu_with_its_own_memory():
    assert all(map(sleeps, (spec_of(), spec_of(preset="sglang"), spec_of('options.routes = "/classify"'))))
    assert not any(map(sleeps, (spec_of("options.sleep = false"), spec_of(setup=None), spec_of(setup=replace(ON_GPU, is_unified=True)))))
    assert not sleeps(spec_of(preset="transformers"))


@pytest.mark.parametrize(
    "flag", ["--worker_extension_cls=mine.Extension", "--sleep-mode-backend=mine", "--distributed-executor-backend=ray"]
)
def test_the_plugin_leaves_alone_an_entry_with_its_own_workers_or_back_end(flag):
    assert can_use_plugin(spec_of())
    assert not can_use_plugin(spec_of(f'args = ["{flag}"]'))


@pytest.mark.parametrize("path", ["/sleep", "/wake_up", "/collective_rpc", "/server_info", "/checkpoint/prepare", "/v1/../sleep"])
@pytest.mark.parametrize("method", ["GET", "POST"])
def test_no_development_route_is_forwarded(method, path):
    with pytest.raises(InvalidField):
        route_for(spec_of(), method, path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("preset", "flag", "error", "can_sleep"),
    [
        ("vllm", "--sleep-mode-backend", "vllm: error: unrecognized arguments: --sleep-mode-backend roost", True),
        ("vllm", "--worker-extension-cls", "ModuleNotFoundError: No module named roost_sleep", True),
        ("vllm", "--enable-sleep-mode", "Value error, Sleep mode is not supported on current platform.", False),
        ("vllm", "--enable-sleep-mode", "Segmentation fault", False),
        ("sglang", "--enable-memory-saver", "ModuleNotFoundError: No module named torch_memory_saver", False),
    ],
)
async def test_a_start_that_a_sleep_flag_breaks_does_without_it_and_stops_trying_it(tmp_path, monkeypatch, preset, flag, error, can_sleep):
    StandInGpus(tmp_path / "gpus", [100 * MB], llama_cpp=False).install(monkeypatch)
    program, failures = tmp_path / "program", tmp_path / "failures"
    refusal = f'case "$*" in *{flag}*) echo "{error}" | tee -a "{failures}"; exit 1;; esac'
    program.write_text(f'#!/bin/sh\n{refusal}\nexec "{sys.executable}" -I -S "{STAND_IN}" 0 "$@"\n')
    program.chmod(0o755)
    engine = CommandEngine(EngineContext(files=ModelStore(Catalogue(), tmp_path), sleep_folder=tmp_path / "files"))
    try:
        for _ in range(3):
            model = await engine.load(spec_of(f'options.program = "{program}"', preset))
            assert flag not in json.loads(await text_of(forward(model)))["argv"]
            assert (model.can_sleep, model.can_write_weights) == (can_sleep, False)
            await model.close()
        assert len(failures.read_text().splitlines()) == (2 if error == "Segmentation fault" else 1)  # that one may be chance

        broken = spec_of(f'options.program = "{program}"\nargs = ["exit"]', preset)
        with pytest.raises(ModelLoadFailed):
            await engine.load(broken)
        assert Speedup.SLEEP in engine.starter.speedups_for(broken)
    finally:
        await engine.close()


@pytest.mark.slow
@pytest.mark.parametrize(("max_sleepers", "more"), [(1, ""), (0, ""), (0, "options.sleep = true")])
async def test_only_a_worker_that_allows_sleepers_starts_servers_in_sleep_mode(tmp_path, monkeypatch, max_sleepers, more):
    StandInGpus(tmp_path / "gpus", [100 * MB], llama_cpp=False).install(monkeypatch)
    async with gpu_worker(tmp_path, preset("a", tmp_path, "vllm", f'size = "55MB"\n{more}'), max_sleepers=max_sleepers) as running:
        seen = await seen_by(running, "a")
    flags = [flag in seen["argv"] for flag in ("--enable-sleep-mode", "--sleep-mode-backend")]
    assert [*flags, "VLLM_SERVER_DEV_MODE" in seen["env"]] == [bool(max_sleepers)] * 3


def test_sleep_is_blamed_for_a_lack_of_memory_only_when_more_memory_has_not_helped():
    output = ["INFO 01-09 Enabling cumem allocator", "RuntimeError: CUDA Error: out of memory at csrc/cumem_allocator.cpp:139"]
    speedups = [Speedup.WEIGHTS_FILE, Speedup.SLEEP]
    assert suspect_of(speedups, output, 1, is_last_size=False) is None
    assert suspect_of(speedups, output, 1, is_last_size=True).speedup is Speedup.SLEEP


@pytest.mark.parametrize(
    ("before", "noisy", "wrong"),
    [
        ({"choices": [{"text": " 5, 6,"}]}, {"id": "b", "created": 2, "choices": [{"text": " 5, 6,"}]}, {"choices": [{"text": "!!!!"}]}),
        tuple({"data": [{"embedding": vector}]} for vector in ([0.6, 0.8], [0.601, 0.799], [0.8, 0.6])),
        tuple({"data": [{"embedding": vector}]} for vector in ([0.6, 0.8], [0.6, 0.8], [float("nan"), 0.8])),
        tuple({"results": [{"relevance_score": score}]} for score in (0.001, 0.002, 0.5)),
        tuple({"data": [{"probs": shares}]} for shares in ([0.1, 0.9], [0.11, 0.89], [None, None])),
    ],
)
def test_the_probe_tolerates_rounding_and_no_other_change(before, noisy, wrong):
    expected = result_of(json.dumps(before))
    assert expected.matches(result_of(json.dumps(noisy)))
    assert not expected.matches(result_of(json.dumps(wrong)))


@pytest.mark.parametrize("content", ["", "[]", '{"version": 2, "failed": 1}', '{"version": 1, "failed": {"a": 1}}'])
def test_failed_steps_outlast_a_restart_until_the_settings_change_or_models_are_reloaded(tmp_path, content):
    (file := tmp_path / "failed.json").write_text(content)
    FailedSteps(file).of(spec_of(), "1").record(SwapStep.PARK, "it hung")
    assert FailedSteps(file).of(spec_of(), "1").why_failed(SwapStep.PARK)
    assert not FailedSteps(file).of(spec_of('args = ["--enforce-eager"]'), "1").why_failed(SwapStep.PARK)
    FailedSteps(file).clear()
    assert not FailedSteps(file).of(spec_of(), "1").why_failed(SwapStep.PARK)
