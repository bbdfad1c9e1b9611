"""What release cf0d782a (0.6.0) added opens whole: replicas, servers' sizes, hub commits, the ledger of RAM and detected addresses."""

import fcntl
import hashlib
import json
import os
import sys
from contextlib import closing

import httpx
import pytest
from engine_subjects import needs_xllamacpp
from foreground import eventually
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster
from serve_process import serving
from server_worker import STAND_IN
from stand_in_gpus import StandInGpus
from stored_releases import FIXTURES, assert_same, output_tokens, private_copy, read_database
from stub_hub import stub_hub
from unique_ports import free_port

from roost.cli.enrolment.state import FirstMachineConfig, JoinedMachineConfig, StateFolder
from roost.scheduler.recording.reader import RecordingReader
from roost.v1 import records_pb2
from roost.v1.messages_pb2 import MODEL_PHASE_READY
from roost.worker.hosting.ram_ledger import RamLedger
from roost.worker.model_files.download.hub_revisions import recorded_revisions

RELEASE = FIXTURES / "cf0d782a"
ANSWERS = json.loads((RELEASE / "expected/answers.json").read_text())
THEN = records_pb2.RecordFilter(since=ANSWERS["made"] - 3600, until=ANSWERS["made"])
PULLED_MODEL = "example/tiny-GGUF:Q8_0"


@pytest.fixture
def files(tmp_path):
    """A copy, with the links of the hub's cache that the fixtures have as files."""
    files = private_copy(RELEASE, tmp_path / "stored")
    for file in list(files.glob("servers/cache/hub/hub/*/snapshots/*/*")):
        blob = hashlib.sha256(file.read_bytes()).hexdigest()
        file.unlink()
        file.symlink_to(f"../../blobs/{blob}")
    return files


@pytest.mark.slow
@needs_xllamacpp
@pytest.mark.parametrize("stored", ["serve", "roost.backup"])
def test_a_pulled_model_keeps_its_commit_and_records_after_the_hub_has_moved(files, tmp_path, stored):
    weights = next((FIXTURES / "35c4bdde/cache").rglob("tiny-Q8_0.gguf")).read_bytes()
    if stored == "serve":
        (files / "serve").rename(tmp_path / "state")
    with stub_hub() as hub:
        hub.publish("example/tiny-GGUF", "tiny-Q8_0.gguf", weights)
        hub.files["/example/tiny-GGUF/resolve/main/tiny-Q8_0.gguf"] = weights + bytes(32)
        with serving(tmp_path, "--threads=1", HF_ENDPOINT=hub.address, ROOST_COORDINATOR_KEEP_RECORDS_DAYS="36500") as served:
            if stored == "roost.backup":
                served.roost("database", "restore", files / stored, "--yes")
            found = read_database(served.coordinator, THEN)
            for name in ("entries", "usage", "requests"):
                assert_same(found[name], ANSWERS[name])
            eventually(lambda: PULLED_MODEL in served.models())
            assert output_tokens(served.complete(PULLED_MODEL))
    assert {each.read_bytes() for each in (tmp_path / "store").rglob("*.gguf")} == {weights}


@pytest.mark.slow
def test_a_worker_brings_back_its_replicas_pins_and_grown_size_without_a_hub(files, tmp_path, monkeypatch, dead_address):
    def ready_replicas():
        models = [model for worker in cluster.state().workers for model in worker.report.models]
        return {model.name: [each.pinned for each in model.replicas or [model] if each.phase == MODEL_PHASE_READY] for model in models}

    # The stand-in for vLLM takes 4 GB beside its KV cache.
    (program := tmp_path / "vllm").write_text(f'#!/bin/sh\nexec "{sys.executable}" -I -S "{STAND_IN}" 0 "$@" kv=4000000000,131072,131072\n')
    program.chmod(0o700)
    StandInGpus(tmp_path / "gpus", [24 * 10**9] * 2, llama_cpp=False).install(monkeypatch)
    folder = files / "servers"
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.defpath}")
    monkeypatch.setenv("HF_HOME", str(folder / "cache/hub"))
    monkeypatch.setenv("HF_ENDPOINT", f"http://{dead_address}")
    cluster, port = LocalCluster(tmp_path, folder / "models.toml"), free_port()
    try:
        cluster.start_coordinator()
        folders = f"--models-dir={folder / 'cache'}", f"--state-dir={folder / 'worker'}"
        cluster.start_worker("w1", *folders, "--host-memory=20GB", "--no-vllm-spare")
        cluster.start_gateway(port)
        eventually(lambda: ready_replicas() == {"a": [False], "pair": [True, True]})
        body = {"model": "a", "prompt": "a b c", "max_tokens": 2}
        response = httpx.post(f"http://127.0.0.1:{port}/v1/completions", json=body, timeout=HANG_TIMEOUT_S, trust_env=False)
        assert json.loads(response.json()["choices"][0]["text"])["cache_tokens"] >= ANSWERS["long_prompt_tokens"]
    finally:
        cluster.stop()


def test_roosts_own_hub_revisions_have_their_files(files):
    [revision] = recorded_revisions(files / "servers/cache").values()
    assert (revision.folder.name, revision.revision, len(revision.own_blobs([]))) == ("models--example--big", "main", 2)


def test_the_ram_of_an_older_worker_counts_until_it_ends(files):
    with (files / "ledger/1").open() as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        with closing(RamLedger(files / "ledger")) as ledger:
            [claims], _ = ledger.read_others()
            assert [claims.worker, claims.held_bytes, [model.name for model in claims.models]] == ANSWERS["claims"]
            fcntl.flock(held, fcntl.LOCK_UN)
            assert ledger.read_others() == ([], True)


def test_a_recording_keeps_its_replicas_and_which_one_was_chosen():
    _, *events = RecordingReader().read((RELEASE / "coordinator.jsonl").read_text().splitlines(keepends=True))
    states = [each.event.state for each in events if hasattr(getattr(each, "event", None), "state")]
    chosen = [each.answer.replica for each in events if hasattr(getattr(each, "answer", None), "replica")]
    assert max(len(state.models["pair"].replicas) for state in states if "pair" in state.models) == ANSWERS["recording"]["replicas"]
    assert chosen == ANSWERS["recording"]["chosen replicas"]


def test_machines_keep_their_detected_addresses(files):
    first = StateFolder(files / "machines").read("cluster.json", FirstMachineConfig)
    joined = StateFolder(files / "machines").read("node.json", JoinedMachineConfig)
    assert (first.hosts[0], first.address_origin) == ("192.0.2.10", "detected")
    assert (joined.server_host, joined.own_host) == ("192.0.2.10", "192.0.2.11")
