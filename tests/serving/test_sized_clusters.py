"""Entries without a `size` in a cluster of real processes. The servers and the GPUs are stand-ins."""

import json
from contextlib import contextmanager
from itertools import pairwise

import httpx
import pytest
from hang_timeout import HANG_TIMEOUT_S
from hub_folders import GB, unsized
from installed_servers import eventually
from local_cluster import LocalCluster
from serve_process import serving
from stand_in_gpus import StandInGpus
from stored_releases import old_release
from unique_ports import free_port

pytestmark = pytest.mark.slow


def write_models(folder, names, **changes):
    file = folder / "models.toml"
    file.write_text("".join(unsized(name, folder, **changes) for name in names))
    return file


def ask(http, model, words=1, headers=None, **fields):
    reply = http.post("/completions", json={"model": model, "prompt": "word " * words, "stream": False, **fields}, headers=headers)
    assert reply.status_code == 200, reply.text
    seen = json.loads(reply.json()["choices"][0]["text"])
    return seen | {"fraction": float(dict(pairwise(seen["argv"])).get("--gpu-memory-utilization", 1))}  # a whole GPU has none


@contextmanager
def two_workers(folder, monkeypatch, plane, names):
    """Yield the cluster and a client. Each worker has one GPU. The coordinator and the gateway of "older" are those of 0.6.0."""
    gpus = StandInGpus(folder / "gpus", [80 * GB] * 2, llama_cpp=False).install(monkeypatch)
    cluster, port, scheduler = LocalCluster(folder, write_models(folder, names), "affinity"), free_port(), ""
    release = plane == "older" and (old_release(folder / "source") or pytest.skip("git does not have the release"))
    (folder / "tenants.toml").write_text("[others]\npriority = 2\n")
    try:
        for card in "01":
            monkeypatch.setenv("CUDA_VISIBLE_DEVICES", card)
            scheduler = cluster.start_sidecar(f"w{card}") if plane == "gossip" else ""
            link = ("--sidecar", scheduler, "--coordinator-host", "") if scheduler else ()
            cluster.start_worker(f"w{card}", "--no-vllm-spare", "--protect", "0", "--tenants", str(folder / "tenants.toml"), *link)
        if release:
            monkeypatch.setenv("PYTHONPATH", release)
        if not scheduler:
            cluster.start_coordinator()
            cluster.await_live(2)
        cluster.start_gateway(port, scheduler)
        with httpx.Client(base_url=f"http://127.0.0.1:{port}/v1", timeout=HANG_TIMEOUT_S, trust_env=False) as http:
            eventually(lambda: "a" in [each["id"] for each in http.get("/models").json().get("data", ())])
            yield cluster, http
    finally:
        cluster.stop()
    assert not gpus.failures()


@pytest.mark.parametrize("plane", ["central", "gossip"])
@pytest.mark.sweep(1)
def test_models_take_whole_cards_if_the_cluster_has_one_for_each(tmp_path, monkeypatch, plane):
    with two_workers(tmp_path, monkeypatch, plane, "ab") as (cluster, http):
        eventually(lambda: all("server_sizing_changed" in cluster.log(each) for each in cluster.workers))
        assert [ask(http, name)["fraction"] for name in "ab"] == [1, 1]


@pytest.mark.parametrize("plane", ["central", "gossip", "older"])
@pytest.mark.sweep(1)
def test_more_models_than_cards_stay_loaded_and_grow_for_any_request(tmp_path, monkeypatch, plane):
    with two_workers(tmp_path, monkeypatch, plane, "abcdefgh") as (_, http):
        first = [ask(http, name) for name in "abc"]
        assert max([each["fraction"] for each in first]) < 0.5
        assert [ask(http, name)["pid"] for name in "abc"] == [each["pid"] for each in first]
        assert [ask(http, "a", priority=each)["priority"] for each in (1, 9, -1000)] == [-1, -2, 0]
        assert ask(http, "a", 100_000)["cache_tokens"] > 100_000
        assert ask(http, "b", 60_000, {"x-roost-priority": "background"})["cache_tokens"] > 60_000


def test_commands_show_the_choices_and_suggest_a_reasoning_parser(tmp_path, monkeypatch):
    StandInGpus(tmp_path / "gpus", [80 * GB], llama_cpp=False).install(monkeypatch)
    models = write_models(tmp_path, "ab", template="<tool_call> enable_thinking", model_type="qwen3")
    models.write_text(
        models.read_text() + unsized("c", tmp_path, "--ssl-keyfile-password", "a-secret", "--api-key=a-secret", model_type="unheard_of")
    )
    with serving(tmp_path, models, ROOST_WORKER_VLLM_SPARE="false") as server:
        commands = {name: json.dumps(json.loads(server.roost("models", "show", name, "--json"))["command"]) for name in "ac"}
        assert "--tool-call-parser hermes" in commands["a"]
        assert "--tool-call-parser" not in commands["c"]
        assert "a-secret" not in commands["c"]
        assert "--reasoning-parser" not in ask(server.http, "a")["argv"]
        assert server.run("doctor").stdout.count("--reasoning-parser") == 2
