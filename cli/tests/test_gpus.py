"""`roost doctor` and `roost up` on stand-in GPUs, with the real llama.cpp and a tiny model."""

import asyncio
import json
import os
import subprocess
import sys
from dataclasses import replace

import pytest
from hang_timeout import HANG_TIMEOUT_S
from stand_in_gpus import MB, StandInGpus
from tiny_gguf import write_tiny_gguf
from unique_ports import free_ports
from vllm_classes import IS_INSTALLED, WeightsServer
from vllm_stand_in import StandInVllm

from roost.cli.doctor.findings import FindingSeverity
from roost.cli.doctor.gpu_findings import TrialLoad, check_load, check_spare
from roost.cli.local.gpus import assign_gpus, divide_gpus
from roost.cli.local.process_specs import WorkerGpus
from roost.worker.engines.command.parking.gpus import driver_of, may_move
from roost.worker.gpu.check_model import write_check_model
from roost.worker.gpu.compute_check import CpuCannotCompare, GpuMiscomputes, compare_with_cpu

BROKEN, WARNING = FindingSeverity.BROKEN, FindingSeverity.WARNING
GOOD = TrialLoad(1.0, 16, ("gpu0",), estimated_bytes=1100, counted_bytes=1020, measured_bytes=1000, noise_bytes=10)


@pytest.fixture
def models(tmp_path):
    file = tmp_path / "models.toml"
    file.write_text(f'[models.tiny]\nsource = "path:{write_tiny_gguf(tmp_path / "tiny.gguf")}"\nlimits = {{ context_tokens = 256 }}\n')
    return file


@pytest.fixture
def roost_on(tmp_path):
    """Run `roost ... --json` in a new interpreter, which the stand-in NVML needs. Return the exit code and the output."""

    def run(gpus, *words, **variables):
        environment = os.environ | gpus.environment | {"ROOST_MODELS_DIR": str(tmp_path / "store")} | variables
        command = [sys.executable, "-m", "roost.cli", *map(str, words), "--json"]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False)
        assert done.stdout, done.stderr
        return done.returncode, json.loads(done.stdout)

    return run


@pytest.mark.parametrize(
    ("changes", "severities"),
    [
        ({}, []),
        ({"counted_bytes": 800}, [BROKEN]),
        ({"counted_bytes": 2000}, [WARNING]),
        ({"estimated_bytes": 800}, [WARNING]),
        ({"measured_bytes": 0}, [BROKEN]),
        ({"left_bytes": 500}, [BROKEN]),
        ({"elsewhere_bytes": 500}, [BROKEN]),
        ({"left_bytes": 500, "noise_bytes": 600}, []),
    ],
)
def test_each_gap_between_count_and_measurement_is_judged(changes, severities):
    assert [finding.severity for finding in check_load("tiny", replace(GOOD, **changes))] == severities


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"hides_pids": True}, {"vendor": "ROCm"}], ids=["nvidia", "container", "amd"])
@pytest.mark.sweep(1)
def test_the_gpu_check_loads_twice_and_finds_the_memory_counted_and_freed(roost_on, models, tmp_path, options):
    gpus = StandInGpus(tmp_path / "gpus", [400 * MB, 400 * MB], **options)
    gpus.take(0, 100 * MB)
    code, view = roost_on(gpus, "doctor", "--gpu", "--models", models)
    assert (code, view["passed"], view["model"], len(view["loads"])) == (0, True, "tiny", 2), view
    assert [gpu["name"] for gpu in view["gpus"]] == ["gpu0", "gpu1"]
    assert view["compared_tokens"] == view["loads"][0]["tokens"]
    for load in view["loads"]:
        assert 5 * MB < load["measured_bytes"] <= load["counted_bytes"]
        assert (len(load["gpus"]), load["left_bytes"], load["elsewhere_bytes"]) == (1, 0, 0)
        assert load["tokens"]
    assert [gpus.used(0), gpus.used(1)] == [100 * MB, 0]


@pytest.mark.slow
async def test_tokens_that_the_cpu_would_not_generate_fail_the_comparison(tmp_path):
    pytest.importorskip("xllamacpp")
    write_check_model(path := tmp_path / "m.gguf")
    with pytest.raises(GpuMiscomputes, match="differ"):
        await compare_with_cpu(path, "Hello", [300, 301, 302, 303], os.environ)
    with pytest.raises(CpuCannotCompare):
        await compare_with_cpu(tmp_path / "absent.gguf", "Hello", [300], os.environ)


@pytest.mark.parametrize(("changes", "severities"), [({"load_s": 0.2}, []), ({}, [WARNING]), ({"load_s": 0.2, "text": "other"}, [BROKEN])])
def test_a_start_from_a_spare_must_be_faster_and_give_the_same_text(changes, severities):
    assert [finding.severity for finding in check_spare("tiny", GOOD, replace(GOOD, **changes))] == severities


@pytest.mark.slow
@pytest.mark.parametrize("can_fork", [True, False])
@pytest.mark.sweep(1)
def test_the_gpu_check_compares_a_plain_vllm_with_one_from_a_spare(roost_on, tmp_path, can_fork):
    gpus, vllm = StandInGpus(tmp_path / "gpus", [400 * MB], llama_cpp=False), StandInVllm(tmp_path / "vllm")
    (tmp_path / "models.toml").write_text(vllm.entry("a", 'options.env.VLLM_STAND_IN_TEXT = "the same"', size="200MB"))
    if not can_fork:
        vllm.fault("fork_fails")
    code, view = roost_on(gpus, "doctor", "--gpu", "--models", tmp_path / "models.toml")
    assert code == 0, view
    assert [(load["is_from_spare"], load["text"]) for load in view["loads"]] == [(each, "the same") for each in (False, False, can_fork)]
    assert can_fork or any("spare" in finding["what"] for finding in view["findings"])


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the driver checkpoints only on Linux")
@pytest.mark.parametrize(
    ("fault", "park", "move"), [(("Restore", ""), "on", "on"), (("Restore", "stay"), "on", "failed"), (("Lock", 999), "failed", "untested")]
)
@pytest.mark.sweep(1)
def test_the_gpu_check_times_each_kind_of_wake_and_allows_moves_only_after_one_has_passed(
    roost_on, tmp_path, monkeypatch, fault, park, move
):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    gpus = StandInGpus(tmp_path / "gpus", [400 * MB, 400 * MB, 300 * MB], llama_cpp=False).set_driver(13000).install(monkeypatch)
    gpus.checkpoint_fault(*fault)
    vllm = StandInVllm(tmp_path / "vllm")
    (tmp_path / "models.toml").write_text(vllm.entry("a", 'options.env.VLLM_STAND_IN_TEXT = "the same"', size="320MB"))
    code, view = roost_on(gpus, "doctor", "--gpu", "--models", tmp_path / "models.toml", ROOST_WORKER_VLLM_SPARE="false")
    assert code == 0, view
    assert {each["step"]: each["state"] for each in view["wakes"]} == {"ram": "on", "disk": "off", "park": park, "move": move}
    assert all(each["wake_s"] > 0 for each in view["wakes"] if each["state"] == "on")
    assert len(vllm.pids("serve")) == 2
    assert [may_move(driver_of(device)) for device in "012"] == [move == "on", move == "on", False]
    assert (gpus.used(0), gpus.used(1), gpus.parked()) == (0, 0, set())


@pytest.mark.slow
@pytest.mark.skipif(not IS_INSTALLED or sys.platform != "linux", reason="needs Linux, and PyTorch and vLLM as .ci/run installs them")
def test_the_gpu_check_wakes_a_vllm_from_its_file_of_weights(roost_on, tmp_path):
    gpus, server = StandInGpus(tmp_path / "gpus", [100 * MB], llama_cpp=False), WeightsServer(tmp_path, "a")
    (tmp_path / "models.toml").write_text(server.entry())
    code, view = roost_on(gpus, "doctor", "--gpu", "--models", tmp_path / "models.toml", ROOST_WORKER_VLLM_SPARE="false")
    states = {each["step"]: each["state"] for each in view["wakes"]}
    assert states.pop("disk") in ("on", "untested"), view  # a file on a tmpfs cannot leave the page cache
    assert (code, states, len(server.starts)) == (0, {"ram": "on", "park": "on", "move": "off"}, 2), view


@pytest.mark.slow
def test_the_gpu_check_fails_if_memory_does_not_come_back(roost_on, models, tmp_path):
    gpus = StandInGpus(tmp_path / "gpus", [400 * MB])
    gpus.delay_release()
    code, view = roost_on(gpus, "doctor", "--gpu", "--models", models)
    assert (code, view["passed"]) == (1, False)
    assert view["loads"][0]["left_bytes"] == view["loads"][0]["measured_bytes"] > 0


@pytest.mark.parametrize(("visible", "names"), [("", []), ("0", ["gpu0"])], ids=["no GPU", "CPU build"])
def test_the_gpu_check_fails_before_loading_if_no_gpu_can_be_used(roost_on, tmp_path, visible, names):
    gpus = StandInGpus(tmp_path / "gpus", [400 * MB], llama_cpp=False)
    code, view = roost_on(gpus, "doctor", "--gpu", CUDA_VISIBLE_DEVICES=visible)
    assert (code, view["model"], view["loads"], [gpu["name"] for gpu in view["gpus"]]) == (1, "smollm2-135m", [], names)
    assert [finding["weight"] for finding in view["findings"]] == ["broken"]


async def test_the_gpu_check_rejects_a_model_that_it_cannot_try(roost, models):
    models.write_text(f"{models.read_text()}exact = true\n")
    words = [("--gpu", "--model", "absent"), ("--gpu", "--models", str(models)), ("--model", "tiny"), ("--gpu", "--tokens", "t")]
    assert [done.code for done in await asyncio.gather(*(roost("doctor", *each) for each in words))] == [4, 2, 2, 2]


def test_doctor_lists_the_gpus_and_warns_of_a_cpu_build(roost_on, tmp_path, dead_address):
    pytest.importorskip("xllamacpp")
    gpus = StandInGpus(tmp_path / "gpus", [400 * MB], llama_cpp=False)
    gpus.take(0, 30 * MB)
    _, view = roost_on(gpus, "doctor", "-c", dead_address, "--timeout", "0.2")
    assert [(gpu["total_bytes"], gpu["used_bytes"]) for gpu in view["gpus"]] == [(400 * MB, 30 * MB)]
    assert [finding["weight"] for finding in view["findings"]] == ["broken", "warning"]


@pytest.mark.parametrize(
    ("gpus", "workers", "gpus_per_worker", "assigned"),
    [
        (4, 2, 1, [([0, 1], 1), ([2, 3], 1)]),
        (4, 3, 1, [([0], 1), ([1], 1), ([2, 3], 1)]),
        (2, 3, 1, [([0], 2), ([1], 1), ([0], 2)]),
        (2, 2, 2, [([0, 1], 2), ([0, 1], 2)]),
        (1, 1, 4, [([0], 1)]),
    ],
)
def test_workers_get_whole_gpus_while_there_are_enough(gpus, workers, gpus_per_worker, assigned):
    assert [(list(chosen), sharers) for chosen, sharers in assign_gpus(gpus, workers, gpus_per_worker)] == assigned


async def test_one_worker_is_the_default_only_for_models_that_run_on_a_gpu(models, tmp_path, monkeypatch):
    StandInGpus(tmp_path / "gpus", [400 * MB]).install(monkeypatch)

    async def divided(catalogue):
        return (await divide_gpus(catalogue, None, 3, is_simulated=False, adopts=False))[:2]

    assert await divided(models) == (1, ())
    assert await divided(None) == (3, (WorkerGpus(share=0),) * 3)
    assert (await divide_gpus(None, 1, 3, is_simulated=False, adopts=False)).gpus == ()  # a lone worker keeps them all
    models.write_text(f"{models.read_text()}gpus = 0\n")
    assert (await divided(models))[0] == 3
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert await divided(models) == (3, ())


@pytest.mark.slow
def test_up_divides_the_gpus_and_does_not_cap_them(roost_on, models, tmp_path):
    gpus, base = StandInGpus(tmp_path / "gpus", [10**12, 10**12]), free_ports(4)
    code, view = roost_on(
        gpus,
        *("up", "--workers", 3, "--models", models, "--model", "tiny", "--duration", 0.1, "--log-dir", tmp_path / "logs"),
        *("--coordinator-port", base, "--base-worker-port", base, "--no-metrics", "--gateway-port", 0),
    )
    assert code == 0
    assert view["first_request"]["tokens"]
    workers = view["state"]["workers"]
    shares = [[(pool["name"], round(pool["capacity_bytes"] / 10**12, 1)) for pool in worker["pools"][1:]] for worker in workers]
    assert shares == [[("gpu0", 0.5)], [("gpu1", 1.0)], [("gpu0", 0.5)]]
    assert all(worker["memory_capacity_bytes"] > 0.5 * 10**12 for worker in workers)


@pytest.mark.parametrize("has_gpu_build", [True, False])
async def test_several_workers_on_the_cpu_come_with_the_step_to_the_gpu(tmp_path, monkeypatch, has_gpu_build):
    StandInGpus(tmp_path / "gpus", [400 * MB], llama_cpp=has_gpu_build).install(monkeypatch)
    [step] = (await divide_gpus(None, None, 3, is_simulated=False, adopts=False)).steps
    assert "--workers 1" in step
    assert ("install-gpu" in step) != has_gpu_build


@pytest.mark.slow
@pytest.mark.parametrize("command", [("doctor", "--gpu"), ("install-gpu", "--dry-run")])
def test_a_lost_gpu_does_not_pass_a_check_on_the_cpu(tmp_path, command):
    gpus = StandInGpus(tmp_path / "gpus", [400 * MB])
    gpus.lose("unknown error")
    words = [sys.executable, "-m", "roost.cli", *command]
    result = subprocess.run(words, env=os.environ | gpus.environment, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False)
    assert result.returncode == 1
    assert "nvidia_uvm" in result.stdout + result.stderr
