"""Two workers as processes, each with a stand-in GPU of its own. One loses it."""

import subprocess
import sys
import time

import httpx
import pytest
from gpu_worker import SMALL_CARD, llama
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster
from stand_in_gpus import MB, StandInGpus
from unique_ports import free_port

pytestmark = pytest.mark.slow

MESSAGE = "no CUDA-capable device is detected"


def roost(*words):
    return subprocess.run([sys.executable, "-m", "roost.cli", *words], capture_output=True, text=True, check=False)


def until(holds):
    deadline = time.monotonic() + HANG_TIMEOUT_S
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.2)


@pytest.mark.parametrize("mode", ["coordinator", "gossip"])
@pytest.mark.sweep(1)
def test_the_cpu_answers_until_a_worker_with_a_gpu_joins(tmp_path, monkeypatch, mode):
    gpus = {name: StandInGpus(tmp_path / f"gpus-{name}", [SMALL_CARD], context_bytes=2 * MB) for name in ("w1", "w2")}
    (tmp_path / "models.toml").write_text(llama("m", tmp_path, 8))
    recording, port = tmp_path / "recording", free_port()
    cluster = LocalCluster(tmp_path, tmp_path / "models.toml", "expected-wait", coordinator_args=("--record", str(recording)))

    def start(name):
        sidecar = cluster.start_sidecar(name) if mode == "gossip" else ""
        gpus[name].install(monkeypatch)
        cluster.start_worker(name, *(("--sidecar", sidecar, "--coordinator-host", "") if sidecar else ()))
        return sidecar or cluster.address

    def call(path, **body):
        return httpx.request(
            "POST" if body else "GET", f"http://127.0.0.1:{port}{path}", json=body, timeout=HANG_TIMEOUT_S, trust_env=False
        )

    def worker_of_a_request():
        return call("/v1/completions", model="m", prompt="hello", max_tokens=2).headers.get("x-roost-worker")

    try:
        if mode == "coordinator":
            cluster.start_coordinator()
        scheduler = start("w1")
        cluster.start_gateway(port, scheduler)
        gpus["w1"].lose(MESSAGE, nvml_init=999)
        until(lambda: worker_of_a_request() == "w1")
        assert gpus["w1"].used(0) == 0
        until(lambda: MESSAGE in roost("doctor", "--coordinator", scheduler).stdout)
        assert MESSAGE in cluster.log("w1")
        if mode == "coordinator":
            [listed] = call("/api/ps").json()["models"]
            assert (listed["size_vram"], MESSAGE in listed["gpu_problem"]) == (0, True)
            assert MESSAGE in roost("models", "show", "m", "--coordinator", scheduler).stdout

        start("w2")
        until(lambda: worker_of_a_request() == "w2")
        assert gpus["w2"].used(0)
        assert {worker_of_a_request() for _ in range(5)} == {"w2"}

        gpus["w1"].recover()
        until(lambda: gpus["w1"].used(0))
    finally:
        cluster.stop()
    if mode == "coordinator":
        replayed = roost("replay", str(recording))
        assert replayed.returncode == 0, replayed.stdout + replayed.stderr
