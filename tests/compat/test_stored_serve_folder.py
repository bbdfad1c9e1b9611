"""What release 7316fdbf (0.3.0) added opens whole: the folder of `roost serve`, backups with uploads, routes, hub names and batches."""

import hashlib
import json
from dataclasses import dataclass
from pathlib import Path

import grpc
import pytest
from foreground import eventually
from fork_server import run
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import clean_environment
from managed_cluster import managed_cluster
from serve_process import ROOST, Served, running
from stored_releases import FIXTURES, as_left, assert_same, output_tokens, private_copy, read_database, replace_in
from unique_ports import free_port

from roost.cli.local.state_database import remembered_database
from roost.cluster.lineage import Lineage
from roost.cluster.models.toml_entries import read_model
from roost.coordinator.admin.last_database import read_last
from roost.infra.auth.tenants import read_tenants
from roost.infra.catalogue_file import read_catalogue
from roost.scheduler.recording.reader import RecordingReader
from roost.v1 import admin_pb2, admin_pb2_grpc, records_pb2, scheduler_pb2, scheduler_pb2_grpc
from roost.worker.model_files.download.hub_names import HubNames

RELEASE = FIXTURES / "7316fdbf"
ANSWERS = json.loads((RELEASE / "expected/answers.json").read_text())
MADE = 1798628400  # just after the last record, on 2026-12-30
THEN = records_pb2.RecordFilter(since=MADE - 600, until=MADE)
KEEP_RECORDS_DAYS = "36500"
HUB_MODEL = "hf:example/tiny-GGUF:Q8_0"
WEIGHTS_SHA256 = "0f1b06948100e9bf022712b8251ed6535a33386eb514426ed3d74d1a2b298fe1"
USED_UPLOAD = "upload:7a4467b4462bb90d1841c431aa941070/mine.gguf"
UNUSED_UPLOAD = "upload:7362e73a004b6318c4a69656d07e241b/dropped.gguf"
SHARES_SERVE = pytest.mark.xdist_group("stored-serve-folder")


@pytest.fixture
def files(tmp_path):
    return as_left(private_copy(RELEASE, tmp_path / "stored"))


def move_worker(gateway_folder, address):
    replace_in(gateway_folder / "routes", "127.0.0.1:29004", address)


def key(name):
    return (RELEASE / f"expected/{name}.token").read_text().strip()


def bearer(name):
    return {"Authorization": f"Bearer {key(name)}"}


def downloaded_sha256(address, source):
    with grpc.insecure_channel(address) as channel:
        request = admin_pb2.DownloadFileRequest(source=source)
        parts = admin_pb2_grpc.AdminStub(channel).DownloadFile(request, timeout=HANG_TIMEOUT_S)
        return hashlib.sha256(b"".join(each.part.piece for each in parts)).hexdigest()


@dataclass(frozen=True)
class Restarted:
    """`roost serve` on the stored folder. `database` was read before any request, which could add to the stored day's usage."""

    served: Served
    files: Path
    console: str
    database: dict


@pytest.fixture(scope="module")
def restarted(tmp_path_factory, dead_address):
    home = tmp_path_factory.mktemp("serve")
    files = as_left(private_copy(RELEASE, home / "stored"))
    state, console_port = files / "serve", free_port()
    replace_in(state / "database-location.json", "/var/lib/roost/serve", str(state))
    move_worker(state / "gateway", dead_address)
    command = [*ROOST, "serve", HUB_MODEL, "--require-keys", "--memory=2GB", f"--state-dir={state}", f"--console-port={console_port}"]
    variables = {
        "HF_ENDPOINT": f"http://{dead_address}",
        "ROOST_MODELS_DIR": str(files / "cache"),
        "ROOST_COORDINATOR_KEEP_RECORDS_DAYS": KEEP_RECORDS_DAYS,
    }
    with running(home, command, **variables) as served:
        yield Restarted(served, files, f"http://127.0.0.1:{console_port}", read_database(served.coordinator, THEN))


@pytest.mark.slow
@SHARES_SERVE
def test_serve_finds_its_database_with_every_entry_record_and_upload(restarted):
    for name, found in restarted.database.items():
        assert_same(found, ANSWERS[name])
    for source in (USED_UPLOAD, UNUSED_UPLOAD):
        assert downloaded_sha256(restarted.served.coordinator, source) == WEIGHTS_SHA256


@pytest.mark.slow
@SHARES_SERVE
def test_a_pinned_model_is_loaded_and_pinned_again(restarted):
    def pinned():
        state = scheduler.GetClusterState(scheduler_pb2.GetClusterStateRequest(), timeout=HANG_TIMEOUT_S)
        return [model.name for worker in state.workers for model in worker.report.models if model.pinned]

    with grpc.insecure_channel(restarted.served.coordinator) as channel:
        scheduler = scheduler_pb2_grpc.SchedulerStub(channel)
        assert eventually(pinned) == ["small"]


@pytest.mark.slow
@SHARES_SERVE
def test_stored_keys_request_settings_and_variants_apply(restarted):
    served = restarted.served
    without_length = served.http.post("/completions", json={"model": "gpt-4o-mini", "prompt": "a"}, headers=bearer("ada"))
    assert output_tokens(without_length) == 5
    assert output_tokens(served.complete("terse", **bearer("ada"))) == 1
    assert output_tokens(served.complete("small", **bearer("crawler"))) == 4
    assert served.complete("mine", **bearer("ada")).status_code == 403


@pytest.mark.slow
@SHARES_SERVE
def test_the_stored_metrics_token_still_reads_the_metrics(restarted):
    http, url = restarted.served.http, f"{restarted.console}/metrics"
    assert http.get(url, headers=bearer("metrics")).status_code == 200
    assert http.get(url).status_code == 401


@pytest.mark.slow
@SHARES_SERVE
def test_a_batch_resumes_after_its_stored_rows(restarted):
    folder = restarted.files / "batch"
    results = folder / "results.jsonl"
    before = results.read_bytes()
    url = str(restarted.served.http.base_url).removesuffix("/v1/")
    words = ("batch", str(folder / "requests.jsonl"), f"--output={results}", f"--url={url}", f"--key={key('night')}")
    done = run("roost.cli", *words, environment=clean_environment())
    assert done.returncode == 1, done.stderr  # 2 of the stored rows are errors
    after = results.read_bytes()
    assert after.startswith(before)
    added = [json.loads(line) for line in after.removeprefix(before).splitlines()]
    lengths = [(row["custom_id"], row["response"]["body"]["usage"]["completion_tokens"]) for row in added]
    assert sorted(lengths) == [("q6", 6), ("q7", 7)]


def test_a_state_folder_remembers_its_databases_location_and_identity(files):
    assert remembered_database(files / "serve") == "/var/lib/roost/serve/data/main.db"
    assert read_last(files / "serve") == Lineage(ANSWERS["identity"], 11)


@pytest.mark.slow
def test_a_backup_restores_with_its_uploads_and_a_gateway_rides_out_an_outage_on_its_saved_routes(files, tmp_path):
    """The gateway delivers its spool only if the restored database continues the one that the gateway knew."""
    gateway_folder = (files / "outage/gateway").rename(tmp_path / "gateway")
    (files / "serve/worker-1").rename(tmp_path / "worker-1-state")
    with managed_cluster(tmp_path, f"--keep-records-days={KEEP_RECORDS_DAYS}") as cluster:
        cluster.roost("database", "restore", files / "backup/roost.backup", "--yes")
        for name, found in read_database(cluster.address, THEN).items():
            assert_same(found, ANSWERS[name])
        assert downloaded_sha256(cluster.address, USED_UPLOAD) == WEIGHTS_SHA256

        cluster.processes.kill("coordinator")
        cluster.start_worker("worker-1", "--memory=2GB", "--gpu-share=0")
        move_worker(gateway_folder, f"127.0.0.1:{cluster.processes.worker_ports['worker-1']}")
        gateway = cluster.start_gateway("--require-keys")
        lengths = {model: output_tokens(gateway.chat(model, key("ada"))) for model in ("gpt-4o-mini", "chat", "terse")}
        assert lengths == {"gpt-4o-mini": 3, "chat": 3, "terse": 1}

        cluster.processes.start_coordinator()
        eventually(lambda: not list(gateway_folder.glob("spool/18f602dd8c8a3f96*.batch")))
        assert_same(read_database(cluster.address, THEN)["requests"], ANSWERS["spooled_requests"] + ANSWERS["requests"])


def test_hub_names_keep_their_files_without_the_hub(files, dead_address):
    names = HubNames(files / "cache", {"HF_ENDPOINT": f"http://{dead_address}"})
    found = [names.resolve(read_model("m", {"source": source})) for source in (HUB_MODEL, "hf:example/eyes-GGUF")]
    assert [(each.source, each.mmproj, each.size_bytes) for each in found] == [
        ("hf:example/tiny-GGUF/tiny-Q8_0.gguf", "", 46_656),
        ("hf:example/eyes-GGUF/Q4_K_M/eyes-Q4_K_M.gguf", "../mmproj-F16.gguf", 47_656),
    ]


@pytest.mark.slow
def test_a_hub_models_file_is_used_without_downloading_again(files, dead_address):
    flags = (f"--models={files / 'serve/served-models.toml'}", f"--models-dir={files / 'cache'}")
    environment = clean_environment() | {"HF_ENDPOINT": f"http://{dead_address}"}
    done = run("roost.worker", "prepare", *flags, environment=environment)
    assert done.returncode == 0, done.stderr
    assert "fetched-ffb511f18ae8/tiny-Q8_0.gguf" in done.stdout


def test_a_catalogue_keeps_its_folders_hub_names_and_options(files):
    found = read_catalogue(files / "models.toml", "")
    qwen, drafted, by_hand = map(found.get, ("qwen", "drafted", "by-hand"))
    assert sorted(found.names) == ["by-hand", "drafted", "qwen", "tiny-Q8_0", "tuned"]
    assert qwen.source == "hf:Qwen/Qwen3-8B-GGUF:Q4_K_M"
    assert (drafted.source, by_hand.source) == ("hf:example/big-GGUF:Q8_0", "hf:example/other-GGUF:Q6_K")
    assert dict(qwen.options) == {"speculative": "ngram-mod"}
    assert dict(drafted.options) == {"draft": "small.gguf", "draft_tokens": 5}


def test_a_catalogue_keeps_its_request_settings_and_variants(files):
    found = read_catalogue(files / "models.toml", "")
    qwen = found.get("qwen")
    settings = (qwen.request, qwen.request_for("fast"), found.get("tuned").request)
    assert [(each.defaults, each.forced, each.removed, each.system) for each in settings] == [
        ({"temperature": 0.6}, {}, ("top_k",), "Be brief."),
        ({}, {"chat_template_kwargs": {"enable_thinking": False}}, (), ""),
        ({}, {"top_p": 0.5}, (), ""),
    ]


def test_durations_counts_and_names_in_a_catalogue_keep_their_meaning(files):
    found = read_catalogue(files / "models.toml", "")
    drafted, by_hand = found.get("drafted"), found.get("by-hand")
    assert (drafted.idle_unload_s, drafted.context_tokens) == (5400, 8192)
    assert (by_hand.idle_unload_s, by_hand.max_tokens, by_hand.aliases) == (5400, 1000, ("one", "two"))
    assert found.groups["any"].max_wait_s == 2


def test_tenants_keep_their_limits_and_background_setting(files):
    tenants = read_tenants(files / "tenants.toml")
    limits = {name: (each.background, each.at_once, each.waiting, each.requests_per_s) for name, each in tenants.items()}
    assert limits == {"indexing": (True, 1000, 0, 0), "others": (False, 0, 0, 2500)}


def test_a_recording_keeps_its_background_requests_variants_and_overlaps(files):
    lines = (files / "coordinator.jsonl").read_text().splitlines(keepends=True)
    header, *events = RecordingReader().read(lines)
    requests = [each.request for each in events if hasattr(each, "request")]
    models = [model for catalogue in header.state.view.shared for model in catalogue.source]
    assert [each.model for each in requests if each.is_background] == ["other", "small"]
    assert [each.name for each in models if each.is_variant] == ["brief"]
    assert [each.name for each in models if each.cannot_run] == ["huge"]
    assert [name for name, _ in header.state.placer.learned.demand.overlaps] == ["small"]
