"""Two replicas of the real llama.cpp on one worker's stand-in GPUs, under `roost serve` and in gossip."""

import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from random import Random

import fork_server
import httpx
import pytest
from gpu_worker import CARD, holders
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster
from serve_process import serving
from stand_in_gpus import StandInGpus
from stub_hub import stub_hub
from tiny_gguf import write_tiny_gguf
from unique_ports import free_port

pytestmark = pytest.mark.slow
WORDS = ("ba", "be", "bi", "bo", "bu")


@contextmanager
def served(folder, models):
    with serving(folder, models) as server:
        yield server.http, server.roost


@contextmanager
def in_gossip(folder, models):
    cluster, port = LocalCluster(folder, models), free_port()

    def roost(*words):
        done = fork_server.run("roost.cli", *words, "--coordinator", sidecar, environment=dict(os.environ))
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    try:
        sidecar = cluster.start_sidecar("w1")
        cluster.start_worker("w1", "--sidecar", sidecar, "--coordinator-host", "")
        cluster.start_gateway(port, sidecar)
        with httpx.Client(base_url=f"http://127.0.0.1:{port}/v1", timeout=HANG_TIMEOUT_S, trust_env=False) as http:
            while "m" not in [each["id"] for each in http.get("/models").json().get("data", ())]:
                assert cluster.gateway.poll() is None
            yield http, roost
    finally:
        cluster.stop()


def servers(gpus):
    """Return the processes that use only one card, by card. Without NVML, the process that reads the GPUs uses both."""
    first, second = holders(gpus)
    return [first - second, second - first]


def converse(http, seed, turns, first_words=800):
    """Return the prompt tokens that the servers have computed for a conversation, and those that a perfect cache would have."""
    rng, computed, tokens = Random(seed), 0, 0
    prompt = " ".join(rng.choices(WORDS, k=first_words))
    for _ in range(turns):
        prompt += " " + " ".join(rng.choices(WORDS, k=40))
        reply = http.post("/completions", json={"model": "m", "prompt": prompt, "max_tokens": 4})
        assert reply.status_code == 200, reply.text
        usage = reply.json()["usage"]
        tokens = usage["prompt_tokens"]
        computed += tokens - usage["prompt_tokens_details"]["cached_tokens"]
    return computed, tokens


def stream_through_kills(http, pids):
    """Stream one response for each slot of a replica, and one more. Kill `pids` once all have begun."""
    body = {"model": "m", "prompt": "ba be", "max_tokens": 1500, "stream": True, "temperature": 0}
    requests = [http.send(http.build_request("POST", "/completions", json=body), stream=True) for _ in range(5)]
    streams = [(line for line in each.iter_lines() if line) for each in requests]
    for each in streams:
        next(each)
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    with ThreadPoolExecutor(len(streams)) as pool:
        return list(pool.map(list, streams))


@pytest.mark.parametrize("start", [served, in_gossip])
@pytest.mark.sweep(1)
def test_conversations_keep_to_their_replicas_and_survive_the_loss_of_one(tmp_path, monkeypatch, start):
    gpus = StandInGpus(tmp_path / "gpus", [CARD] * 2).install(monkeypatch)
    models = tmp_path / "models.toml"
    models.write_text(f'[models.m]\nsource = "path:{write_tiny_gguf(tmp_path / "m.gguf", trained=8192, only_words=True)}"\n')
    with start(tmp_path, models) as (http, roost):
        converse(http, "lone", 3)
        assert sorted(map(len, servers(gpus))) == [0, 1]

        roost("load", "m", "--replicas", "2")
        with ThreadPoolExecutor(4) as pool:
            computed, least = map(sum, zip(*pool.map(lambda seed: converse(http, seed, 8), range(4)), strict=True))
        assert computed <= 1.35 * least  # a replica that restarts for a larger cache may lose one conversation
        (worker,) = json.loads(roost("state", "--json"))["workers"]
        assert sorted(each["gpus"] for each in worker["models"][0]["replicas"]) == [["gpu0"], ["gpu1"]]
        assert "[replica 2]" in roost("logs", "m")
        assert "2 replicas" in roost("models")
        assert [each["replicas"] for each in http.get(http.base_url.join("/api/ps")).json()["models"]] == [2]

        for lines in stream_through_kills(http, servers(gpus)[1]):
            assert lines[-1] == "data: [DONE]"
            assert not any('"error"' in line for line in lines), lines[-2:]
    assert not gpus.failures()


@pytest.mark.sweep(0)
def test_commands_count_and_show_the_replicas_of_a_model_that_must_be_downloaded(tmp_path, monkeypatch):
    gpus = StandInGpus(tmp_path / "gpus", [CARD] * 2).install(monkeypatch)
    file = write_tiny_gguf(tmp_path / "m.gguf")
    models = tmp_path / "models.toml"
    with stub_hub() as hub:
        hub.files["/m.gguf"] = file.read_bytes()
        bounded = f'[models.few]\nsource = "path:{file}"\nmax_copies = 1\n[models.many]\nsource = "path:{file}"\nmin_copies = 3\n'
        models.write_text(f'[models.m]\nsource = "{hub.address}/m.gguf"\n{bounded}')
        with serving(tmp_path, models, ROOST_COORDINATOR_PLANS="copies") as server:
            assert "can hold 2" in server.roost("load", "m", "--replicas", "3", "--worker", "worker-1", code=5)
            server.roost("load", "m", "--replicas", "2", "--worker", "worker-1")
            assert list(map(len, servers(gpus))) == [1, 1]
            server.roost("generate", "m", "ba", "--max-tokens", "2", "--request-id", "mine")
            assert {"#1", "#2"} <= set(server.roost("explain", "mine").split())
            assert "2 replicas" in server.roost("models", "show", "m")
            rows = [line for line in server.roost("top", "--gpus", "--once").splitlines() if line.startswith("gpu")]
            assert sorted(row.split()[-1] for row in rows) == ["#1", "#2"]
            assert "max_copies" in server.roost("load", "few", "--replicas", "2", code=5)

            server.roost("load", "many")
            assert "min_copies" in server.roost("doctor")
            while not (steps := json.loads(server.roost("plan", "bounds", "--do", "--json"))["steps"]):
                pass
            assert [(each["worker_id"], each["model"], each.get("failure") or "") for each in steps] == [("worker-1", "many", "")]
            assert "min_copies" in server.run("unload", "many").stderr


def test_a_crash_is_reported_and_a_group_and_a_drain_cover_both_replicas(tmp_path, monkeypatch):
    gpus = StandInGpus(tmp_path / "gpus", [CARD] * 2).install(monkeypatch)
    source = f'source = "path:{write_tiny_gguf(tmp_path / "m.gguf", trained=8192, only_words=True)}"'
    models = tmp_path / "models.toml"
    models.write_text(f'[models.m]\n{source}\n[models.wide]\n{source}\ngpus = 3\n[groups.any]\nmodels = ["m"]\n')
    with serving(tmp_path, models) as server, ThreadPoolExecutor(12) as pool:
        refused = pool.submit(server.run, "generate", "wide", "ba")
        server.roost("load", "m", "--replicas", "2")
        assert {each.status_code for each in pool.map(server.complete, ["any"] * 24)} == {200}
        server.roost("drain", "worker-1")
        server.roost("drain", "worker-1", "--resume")
        assert list(map(len, servers(gpus))) == [1, 1]

        os.kill(*servers(gpus)[1], signal.SIGKILL)
        while "crashed" not in server.run("doctor").stdout:
            pass
        assert server.complete("any").status_code == 200
        server.roost("load", "m", "--replicas", "2")
        while "crashed" in server.run("doctor").stdout:
            pass
        assert "wide" in refused.result().stderr
