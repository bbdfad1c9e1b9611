"""One name gives one embedding on every worker, until the user moves it to other weights."""

import hashlib
import json
from contextlib import suppress

import grpc
import pytest
from engine_subjects import needs_xllamacpp
from hang_timeout import HANG_TIMEOUT_S
from installed_servers import eventually
from local_cluster import LocalCluster
from managed_cluster import managed_cluster
from stub_hub import COMMIT, stub_hub
from tiny_gguf import write_tiny_gguf

from roost.v1 import worker_pb2

pytestmark = [pytest.mark.slow, needs_xllamacpp]
NEWER = "2" * 40
PLAIN = json.dumps({"model": "m", "input": "the same text"}).encode()


def vector_on(processes: LocalCluster, worker):
    """Return the start of an embedding straight from one worker, or None if that refuses."""
    envelope, headers = worker_pb2.RequestEnvelope(model="m"), ["content-type", "application/json"]
    request = worker_pb2.ForwardRequest(envelope=envelope, method="POST", path="/v1/embeddings", headers=headers, body=PLAIN)
    with processes.worker(worker) as stub, suppress(grpc.RpcError):
        body = b"".join(event.http.body for event in stub.Forward(request, timeout=HANG_TIMEOUT_S))
        return round(json.loads(body)["data"][0]["embedding"][0], 3)
    return None


def stop(processes, worker):
    processes.workers[worker].terminate()
    processes.workers[worker].wait(HANG_TIMEOUT_S)


def folder_with(tmp_path, name, seed):
    (tmp_path / name).mkdir()
    return write_tiny_gguf(tmp_path / name / "m.gguf", seed=seed).parent


def test_a_hub_name_keeps_its_commit_when_all_processes_are_replaced_until_its_entry_is_edited(tmp_path, monkeypatch):
    old, new = (write_tiny_gguf(tmp_path / f"{seed}.gguf", seed=seed).read_bytes() for seed in (1, 2))
    models = tmp_path / "models.toml"
    models.write_text('[models.m]\nsource = "hf:acme/m-GGUF:Q8_0"\n')
    with stub_hub() as hub:
        for name in ("HF_ENDPOINT", "HF_HOME"):
            monkeypatch.setenv(name, hub.environment(tmp_path)[name])
        hub.publish("acme/m-GGUF", "m-Q8_0.gguf", old)
        with managed_cluster(tmp_path, f"--models={models}") as cluster:
            cluster.start_worker("w1", f"--models={models}")
            cluster.await_subscribers(1)
            first = vector_on(cluster.processes, "w1")
            assert cluster.admin("get", "model", "m").details["commit"] == COMMIT
        del hub.files["/acme/m-GGUF/resolve/main/m-Q8_0.gguf"]
        hub.files |= {f"/acme/m-GGUF/resolve/{revision}/m2-Q8_0.gguf": new for revision in ("main", NEWER)}
        with managed_cluster(tmp_path, f"--models={models}") as cluster:
            cluster.start_worker("w2", f"--models={models}")
            cluster.await_subscribers(1)
            assert vector_on(cluster.processes, "w2") == first is not None
            models.write_text(f'[models.m]\nsource = "hf:acme/m-GGUF@{NEWER}:Q8_0"\n')
            eventually(lambda: vector_on(cluster.processes, "w2") not in (first, None))


def test_a_worker_with_another_file_of_the_name_is_left_out_until_the_user_chooses_that_file(tmp_path):
    with managed_cluster(tmp_path) as cluster:
        for name, seed in (("w1", 1), ("w2", 2)):
            cluster.start_worker(name, f"--models={folder_with(tmp_path, f'{name}-files', seed)}")
        gateway = cluster.start_gateway()
        cluster.await_subscribers(3)
        first = vector_on(cluster.processes, "w1")
        cluster.roost("unload", "m")
        responses = [gateway.request("POST", "/v1/embeddings", content=PLAIN) for _ in range(4)]
        assert {each.headers["x-roost-worker"] for each in responses if each.is_success} == {"w1"}
        assert all(each.is_success for each in responses)
        assert "w1" in cluster.roost("load", "m", "--worker", "w2", code=1)

        cluster.roost("unload", "m")
        cluster.roost("models", "set", "m", f"sha256={hashlib.sha256((tmp_path / 'w2-files/m.gguf').read_bytes()).hexdigest()}")
        eventually(lambda: vector_on(cluster.processes, "w2") not in (first, None))
        assert vector_on(cluster.processes, "w1") is None


def test_under_gossip_the_record_outlasts_its_worker_and_a_replaced_file_moves_the_name(tmp_path):
    processes = LocalCluster(tmp_path)

    def start(name, seed):
        flags = (f"--models={folder_with(tmp_path, name, seed)}", f"--state-dir={tmp_path / name / '.state'}", "--coordinator-host=")
        sidecar = processes.start_sidecar(name)
        processes.start_worker(name, f"--sidecar={sidecar}", f"--models-dir={tmp_path / name / '.store'}", *flags)

    try:
        start("a", 1)
        first = vector_on(processes, "a")
        for name, seed in (("b", 2), ("c", 1)):
            start(name, seed)
            eventually((tmp_path / name / f".state/weights-{name}.json").exists)
        stop(processes, "a")
        assert (vector_on(processes, "b"), vector_on(processes, "c")) == (None, first)
        assert first is not None

        write_tiny_gguf(tmp_path / "new", seed=2).replace(tmp_path / "c/m.gguf")
        second = vector_on(processes, "c")
        assert second not in (first, None)
        eventually(lambda: vector_on(processes, "b") == second)
        write_tiny_gguf(tmp_path / "new", seed=3).replace(tmp_path / "c/m.gguf")
        assert vector_on(processes, "c") not in (first, second, None)
        eventually(lambda: vector_on(processes, "b") is None)  # its loaded replica is stopped
    finally:
        processes.stop()
