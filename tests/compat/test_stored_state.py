"""What release d93fb81c (0.2.0) added opens whole: its databases, backups, uploads, snapshots, spools and notes on model files."""

import hashlib
import json
import os
import time

import grpc
import psycopg
import pytest
from foreground import eventually
from hang_timeout import HANG_TIMEOUT_S
from managed_cluster import managed_cluster
from postgres import NEEDS_POSTGRES, running_postgres
from prometheus_client import CollectorRegistry
from stored_releases import FIXTURES, assert_same, private_copy, read_database

from roost.cluster.errors import QuotaExceeded
from roost.cluster.lineage import Lineage
from roost.gateway.records.recorder import RequestRecorder
from roost.infra.auth.api_keys import KeyRing
from roost.infra.catalogue_file import read_catalogue
from roost.sim.traces import read_trace
from roost.v1 import admin_pb2, admin_pb2_grpc, records_pb2, worker_pb2
from roost.worker.model_files.store.model_store import prepare_models

RELEASE = FIXTURES / "d93fb81c"
ANSWERS = json.loads((RELEASE / "expected/answers.json").read_text())
MADE = 1798562900  # just after the last record, on 2026-12-29
THEN = records_pb2.RecordFilter(since=MADE - 600, until=MADE)
KEEP_RECORDS = "--keep-records-days=36500"


@pytest.fixture
def files(tmp_path):
    return private_copy(RELEASE, tmp_path / "stored")


@pytest.fixture(scope="module")
def postgres():
    with running_postgres() as server:
        yield server


def key(name):
    return (RELEASE / f"expected/{name}.token").read_text().strip()


def assert_keys_hold(gateway):
    """Check the secrets, a scope, the roles, and that the revoked key stays so."""
    assert [gateway.chat("other", key(name)).status_code for name in ("ada", "gone")] == [403, 401]
    assert gateway.request("POST", "/admin/v1/load", key("ada"), json={}).status_code == 403
    assert gateway.request("POST", "/admin/v1/load", key("boss"), json={}).status_code == 400


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sqlite", pytest.param("postgresql", marks=NEEDS_POSTGRES)])
@pytest.mark.parametrize("source", ["database", "backup"])
def test_a_database_and_a_backup_keep_every_entry_record_and_upload(source, kind, files, tmp_path, request):
    state = (files / "coordinator").rename(tmp_path / "state")
    url = request.getfixturevalue("postgres").new_database() if kind == "postgresql" else ""
    if url or source == "backup":
        (state / "roost.db").unlink()
    if url and source == "database":
        with psycopg.connect(url) as connection:
            connection.execute((files / "postgresql.sql").read_bytes())
    with managed_cluster(tmp_path, KEEP_RECORDS, database=url) as cluster, grpc.insecure_channel(cluster.address) as channel:
        if source == "backup":
            cluster.admin("restore", files / "roost.backup")
        for name, found in read_database(cluster.address, THEN).items():
            assert_same(found, ANSWERS[name])
        upload = admin_pb2.DownloadFileRequest(source=cluster.admin("get", "model", "mine").settings["source"])
        header, *pieces = (each.part for each in admin_pb2_grpc.AdminStub(channel).DownloadFile(upload, timeout=HANG_TIMEOUT_S))
        weights = (files / "cache/tiny.gguf").read_bytes()
        assert (header.header.sha256, b"".join(each.piece for each in pieces)) == (hashlib.sha256(weights).hexdigest(), weights)
        assert cluster.admin("put", "tenant", "research", {"weight": 2}, revision=7).entry.revision > 12


def as_left(cache):
    """Make a copy of the cache agree with its notes again. A file's ctime and path cannot be set, so the notes get the new ones."""
    [stamp], [origin], tiny = cache.glob("tiny.gguf-*.ok"), cache.glob("*.from"), cache / "tiny.gguf"
    for file, note in ((tiny, stamp), *((each.with_suffix(""), each) for each in cache.rglob("*.gguf.ok"))):
        os.utime(file, ns=(json.loads(note.read_text())["modified_ns"],) * 2)
    noted, made_from = json.loads(stamp.read_text()), json.loads(origin.read_text())
    noted["changed_ns"] = made_from["parts"][0][2] = tiny.stat().st_ctime_ns
    stamp.rename(cache / f"tiny.gguf-{hashlib.sha256(os.fsencode(tiny)).hexdigest()[:12]}.ok").write_text(json.dumps(noted))
    origin.write_text(json.dumps(made_from))
    return cache


def test_stamped_files_are_neither_hashed_nor_quantized_again(files):
    def versions():
        return {each.name: (each.stat().st_ino, each.stat().st_mtime_ns) for each in cache.iterdir() if each.suffix in kinds}

    cache, kinds = as_left(files / "cache"), (".gguf", ".ok", ".from")
    before = versions()
    prepare_models(read_catalogue(cache / "models.toml", ""), ["tiny", "tiny-q8"], cache, lambda _: None)
    assert (len(before), versions()) == (5, before)


@pytest.mark.slow
def test_a_gateway_and_a_worker_start_from_their_snapshots_and_deliver_their_spools(files, tmp_path):
    (files / "coordinator").rename(tmp_path / "state")
    (files / "outage/gateway").rename(tmp_path / "gateway")
    (files / "outage/worker").rename(tmp_path / "worker-1-state")
    cache = as_left((files / "cache").rename(tmp_path / "worker-1"))
    with managed_cluster(tmp_path, KEEP_RECORDS) as cluster:
        cluster.processes.coordinator.kill()
        cluster.processes.coordinator.wait(HANG_TIMEOUT_S)
        cluster.start_worker("worker-1", f"--models={cache / 'models.toml'}", "--memory=1GB", "--gpu-share=0")
        gateway = cluster.start_gateway("--require-keys")
        with cluster.processes.worker("worker-1") as worker:
            models = worker.ListModels(worker_pb2.ListModelsRequest(), timeout=HANG_TIMEOUT_S).catalogue
            timings = worker.GetState(worker_pb2.GetStateRequest(), timeout=HANG_TIMEOUT_S).report.timings
        assert sorted(each.name for each in models) == ["chat", "large", "mine", "other", "small", "tiny", "tiny-q8"]
        assert {each.name: round(each.load_time_s, 2) for each in timings if each.load_time_s} == {"mine": 1.35, "tiny-q8": 1.12}
        assert gateway.chat("other", key("gone")).status_code == 401

        cluster.processes.start_coordinator()
        eventually(lambda: not list(tmp_path.glob("*/spool/18f5c73e8*.batch")))
        found = read_database(cluster.address, THEN)
        for name in ("requests", "events"):
            assert_same(found[name], ANSWERS[f"spooled_{name}"] + ANSWERS[name])
        cluster.await_subscribers(2)
        assert_keys_hold(gateway)


async def test_a_gateways_key_totals_still_hold_a_key_to_its_quota(files, monkeypatch):
    monkeypatch.setattr(time, "time", lambda: MADE + 86_400.0)  # in the same month
    monkeypatch.setattr("roost.gateway.records.recorder.FIRST_ANSWER_S", 0.0)
    keys = KeyRing()
    entries = [each for each in ANSWERS["entries"] if each["kind"] == "key"]
    keys.replace((each["name"], json.dumps(each["settings"]), json.dumps(each["details"])) for each in entries)
    folder = files / "totals only"
    folder.mkdir()
    (files / "outage/gateway/key-totals").rename(folder / "key-totals")
    recorder = RequestRecorder((), None, folder, CollectorRegistry(), keys, Lineage)
    await recorder.check_quota(keys.get("ada").caller)
    with pytest.raises(QuotaExceeded):
        await recorder.check_quota(keys.get("ci").caller)


def test_a_catalogue_keeps_its_groups_presets_and_workers(files):
    found = read_catalogue(files / "models.toml", "")
    groups = {name: (each.models, each.max_wait_s, each.weights) for name, each in found.groups.items()}
    assert groups == {"chat": (("qwen", "small"), 2, ()), "canary": (("chat", "tuned"), 5, (95, 5))}
    assert (found.get("small").workers, found.get("tuned").base) == (("gpu-1", "large-*"), "qwen")
    assert dict(found.get("qwen").options) == {"program": "vllm/bin/vllm", "env.HF_HOME": "models"}


def test_an_exported_trace_keeps_every_row(files):
    rows = read_trace(files / "trace.csv")
    assert (len(rows), sum(row.prompt_tokens for row in rows), sum(row.output_tokens for row in rows)) == (67, 532, 471)
