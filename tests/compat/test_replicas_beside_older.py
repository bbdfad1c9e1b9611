"""A worker with two replicas of a model, beside the schedulers and gateways of release 0.6.0. Their code comes from git."""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import fork_server
import httpx
import pytest
from gpu_worker import CARD, holders
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster
from stand_in_gpus import StandInGpus
from stored_releases import old_release
from tiny_gguf import write_tiny_gguf
from unique_ports import free_port

pytestmark = [pytest.mark.slow, pytest.mark.sweep(0)]


@pytest.fixture
def as_older(tmp_path):
    """A context in which programs start with the release's code."""
    release = old_release(tmp_path / "source") or pytest.skip("git does not have the release")

    @contextmanager
    def context():
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PYTHONPATH", release)
            yield

    return context


def roost(scheduler, *words):
    """Repeat a command until the scheduler knows enough of the cluster for it."""
    while (done := fork_server.run("roost.cli", *words, "--coordinator", scheduler, environment=dict(os.environ))).returncode:
        assert "NO_WORKERS" in done.stderr or "UNKNOWN_MODEL" in done.stderr, done.stderr
    return done.stdout


def complete_many(port):
    body = {"model": "m", "prompt": "ba be", "max_tokens": 50}
    with httpx.Client(base_url=f"http://127.0.0.1:{port}/v1", timeout=HANG_TIMEOUT_S, trust_env=False) as http:
        while not any(each["id"] == "m" for each in http.get("/models").json().get("data", ())):
            pass
        with ThreadPoolExecutor(8) as pool:
            return {each.status_code for each in pool.map(lambda _: http.post("/completions", json=body), range(16))}


@pytest.mark.parametrize("plane", ["central", "gossip"])
def test_older_programs_use_and_unload_a_model_with_two_replicas(tmp_path, monkeypatch, as_older, plane):
    gpus = StandInGpus(tmp_path / "gpus", [CARD] * 2).install(monkeypatch)
    models = tmp_path / "models.toml"
    models.write_text(f'[models.m]\nsource = "path:{write_tiny_gguf(tmp_path / "m.gguf", only_words=True)}"\n')
    cluster, port = LocalCluster(tmp_path, models), free_port()
    try:
        if plane == "central":
            cluster.start_coordinator()
            cluster.start_worker("w1")
            roost(cluster.address, "load", "m", "--replicas", "2")
            cluster.coordinator.terminate()
            cluster.coordinator.wait()
        else:
            sidecar = cluster.start_sidecar("w1", "--insecure")  # the older one has no key of its own
            cluster.start_worker("w1", "--sidecar", sidecar, "--coordinator-host", "")
            roost(sidecar, "load", "m", "--replicas", "2")
        servers = holders(gpus)
        with as_older():
            older = cluster.start_sidecar("w2") if plane == "gossip" else cluster.start_coordinator() or cluster.address
            cluster.start_gateway(port, older)

        assert complete_many(port) == {200}
        assert holders(gpus) == servers
        assert list(map(len, servers)) == [1, 1]
        roost(older, "unload", "m", "--when-free")
        assert holders(gpus) == [set(), set()]
    finally:
        cluster.stop()
