"""What release 35c4bdde (0.4.0) added opens whole: settings over found models, pulls, kept conversations and the login unit."""

import asyncio
import json
import os
import platform
import re
import shlex
import shutil
import sys
import time
from contextlib import closing
from importlib.metadata import version
from pathlib import Path

import pytest
from foreground import eventually
from fork_server import run
from hang_timeout import HANG_TIMEOUT_S
from managed_cluster import managed_cluster
from serve_process import flags, running, serving
from stored_releases import FIXTURES, as_left, assert_same, output_tokens, private_copy, read_database, replace_in
from stub_hub import stub_hub

from roost.client import RoostClient
from roost.cluster.models.toml_entries import read_model
from roost.gateway.models.directory import ModelDirectory
from roost.gateway.models.saved_routes import SavedRoutes
from roost.gateway.router.router import Router
from roost.infra.catalogue_file import read_catalogue
from roost.scheduler.recording.reader import RecordingReader
from roost.v1 import records_pb2
from roost.worker.conversations.archive import ConversationArchive
from roost.worker.engines.gguf.cpu_features import cpu_fingerprint
from roost.worker.model_files.download.hub_names import HubNames

RELEASE = FIXTURES / "35c4bdde"
ANSWERS = json.loads((RELEASE / "expected/answers.json").read_text())
MADE = 1798799900  # just after the last record, on 2027-01-01
THEN = records_pb2.RecordFilter(since=MADE - 600, until=MADE)
KEEP_RECORDS_DAYS = "36500"
PULLED_MODEL = "example/tiny-GGUF:Q8_0"
STORED_CPU = "x86_64-684bb69b"
STORED_LLAMA_CPP = "2026.10.11549"
FIRST_PROMPT_TOKENS = 619
FIRST_TURN_TOKENS = 625
PARTIAL_BYTES = 20_000


@pytest.fixture
def files(tmp_path, dead_address):
    files = as_left(private_copy(RELEASE, tmp_path / "stored"))
    for routes in files.glob("*/gateway/routes"):
        replace_in(routes, "127.0.0.1:31180", dead_address)
    replace_in(files / "serve/served-models.toml", "/var/lib/roost/models", str(files / "expected/models"))
    for path in files.glob("conversations/*/*"):
        path.touch()  # an old conversation would have expired
    return files


@pytest.fixture
def serve(files, tmp_path, dead_address):
    """Return a function that serves the stored models and cache, without a hub."""

    def start(*words, **variables):
        variables |= {
            "HF_ENDPOINT": f"http://{dead_address}",
            "ROOST_MODELS_DIR": str(files / "cache"),
            "ROOST_COORDINATOR_KEEP_RECORDS_DAYS": KEEP_RECORDS_DAYS,
        }
        return serving(tmp_path, files / "expected/models", "--memory=2GB", "--threads=1", *words, **variables)

    return start


def key(name):
    return (RELEASE / f"expected/{name}.token").read_text().strip()


def admin(served, method, *arguments):
    async def call():
        async with RoostClient(served.coordinator, timeout_s=HANG_TIMEOUT_S) as client:
            return await getattr(client.admin, method)(*arguments)

    return asyncio.run(call())


def assert_has_the_stored_database(served):
    """Compare every table, and then check the effect of each setting."""
    for name, found in read_database(served.coordinator, THEN).items():
        assert_same(found, ANSWERS[name])

    served.http.headers["Authorization"] = f"Bearer {key('ada')}"
    eventually(lambda: served.http.get("/models").status_code == 200)
    eventually(lambda: served.models() == {"dense", "helper", "terse", "hybrid", PULLED_MODEL})  # not the incomplete pull

    def length(model, **fields):
        return output_tokens(served.http.post("/completions", json={"model": model, "prompt": "a b c", "temperature": 0, **fields}))

    assert length("helper") == 3
    assert length("terse", max_tokens=9) == 1
    assert length("hybrid", max_tokens=2) == 2
    assert length(PULLED_MODEL, max_tokens=2) == 2
    assert admin(served, "describe", "dense").unloads_in_s == 0  # never
    assert admin(served, "describe", "hybrid").unloads_in_s == pytest.approx(7200, rel=0.1)
    assert served.complete("dense", Authorization=f"Bearer {key('gone')}").status_code == 401


@pytest.mark.slow
def test_serve_starts_with_every_setting_pull_and_record(files, serve, tmp_path):
    (files / "serve").rename(tmp_path / "state")
    with serve("--require-keys") as served:
        status = admin(served, "status")
        assert (status.identity, status.problem) == (ANSWERS["identity"], "")
        assert_has_the_stored_database(served)


@pytest.mark.slow
def test_a_backup_restores_every_setting_pull_and_record(files, serve):
    with serve("--require-keys") as served:
        served.roost("database", "restore", files / "roost.backup", "--yes")
        assert_has_the_stored_database(served)


@pytest.mark.slow
def test_a_gateway_refuses_an_older_database_that_still_has_a_revoked_key(files, tmp_path):
    (files / "outage/older").rename(tmp_path / "state")
    (files / "outage/gateway").rename(tmp_path / "gateway")
    shutil.rmtree(tmp_path / "gateway/spool")
    with managed_cluster(tmp_path) as cluster:
        # These edits reach the gateway's revision, so that only its list of revoked keys shows the difference.
        for tokens in (1000, 2000, 3000):
            revision = cluster.admin("get", "key", "gone").revision
            cluster.admin("put", "key", "gone", {"tokens_per_day": tokens}, revision=revision)
        gateway = cluster.start_gateway("--require-keys")
        eventually(lambda: any(each.is_refusing for each in cluster.admin("status").subscribers))
        assert gateway.request("GET", "/v1/models", key("ada")).status_code == 200
        assert gateway.request("GET", "/v1/models", key("gone")).status_code == 401


@pytest.mark.slow
def test_a_spooled_request_arrives_with_its_error(files, tmp_path):
    (files / "serve").rename(tmp_path / "state")
    gateway_folder = (files / "outage/gateway").rename(tmp_path / "gateway")
    with managed_cluster(tmp_path, f"--keep-records-days={KEEP_RECORDS_DAYS}") as cluster:
        cluster.start_gateway("--require-keys")
        eventually(lambda: not list(gateway_folder.glob("spool/*.batch")))
        assert_same(read_database(cluster.address, THEN)["requests"], [{"error": ANSWERS["spooled_error"]}, *ANSWERS["requests"]])


async def test_saved_routes_keep_their_aliases_and_which_models_add_a_stop(files, dead_address):
    async with Router(dead_address) as client:
        directory = ModelDirectory(client, time.monotonic)
        SavedRoutes(files / "outage/gateway", client, directory)
        assert directory.resolve_alias("helper") == "dense"
        assert directory.adds_stop("terse")
        assert not directory.adds_stop("dense")


def test_kept_conversations_have_their_prompts_and_lengths(files):
    found = {}
    with closing(ConversationArchive(files / "conversations")) as archive:
        for kept in archive.read():
            os.close(kept.file)
            conversation = kept.header.conversation
            found[conversation.owner.model] = (json.loads(conversation.text), conversation.tokens)
    assert found == {model: (chat["messages"][:1], FIRST_TURN_TOKENS) for model, chat in ANSWERS["conversations"].items()}


@pytest.mark.slow
@pytest.mark.parametrize(("release", "models"), [("35c4bdde", ("dense", "hybrid")), ("564f949a", ("dense",))])
def test_a_kept_conversation_continues_from_its_kv_cache(files, serve, release, models):
    if (version("xllamacpp"), sys.platform, platform.machine()) != (STORED_LLAMA_CPP, "linux", "x86_64"):
        pytest.skip("only the build of llama.cpp that saved a KV cache restores it")
    archive = private_copy(FIXTURES / release / "conversations", files / f"cache/.conversations-{os.geteuid()}")
    for path in archive.glob("*/*"):
        path.touch()
    for index in archive.glob("*/*.index"):
        index.write_bytes(index.read_bytes().replace(STORED_CPU.encode(), cpu_fingerprint().encode()))

    with serve(ROOST_WORKER_KEEP_CONVERSATIONS="true") as served:
        for model in models:
            chat = ANSWERS["conversations"][model]
            request = {"model": model, "messages": chat["messages"], "max_tokens": 6, "temperature": 0}
            response = served.http.post("/chat/completions", json=request).json()
            assert response["usage"]["prompt_tokens_details"]["cached_tokens"] >= FIRST_PROMPT_TOKENS
            if cpu_fingerprint() == STORED_CPU:  # another CPU may round differently
                assert response["choices"][0]["message"]["content"] == chat["answer"]


@pytest.mark.slow
@pytest.mark.parametrize("release", ["35c4bdde", "564f949a"])
def test_a_login_units_command_and_variables_keep_their_effect(files, tmp_path, dead_address, release):
    unit = (FIXTURES / release / "roost.service").read_text().replace("/var/lib/roost/models", str(files / "expected/models"))
    _, *words = shlex.split(re.search(r"^ExecStart=(.*)", unit, re.MULTILINE)[1])
    variables = dict(re.findall(r"^Environment=(\w+)=(.*)", unit, re.MULTILINE))
    with running(tmp_path, [sys.executable, *words, *flags(tmp_path)], HF_ENDPOINT=f"http://{dead_address}", **variables) as served:
        assert served.complete("dense").status_code == 200
        assert eventually(lambda: admin(served, "describe", "dense").unloads_in_s) == pytest.approx(45 * 60, rel=0.1)
        assert list(tmp_path.glob("store/.conversations-*"))


@pytest.mark.slow
def test_a_batch_resumes_and_tells_numeric_ids_from_strings(files, serve):
    results = files / "batch/results.jsonl"
    before = results.read_bytes()
    with serve() as served:
        served.roost("batch", files / "batch/requests.jsonl", f"--output={results}", f"--url={served.root}")
    after = results.read_bytes()
    assert after.startswith(before)
    rows = sorted(map(json.loads, after.splitlines()), key=lambda row: row["line"])
    lengths = [(row["custom_id"], row["response"]["body"]["usage"]["completion_tokens"]) for row in rows]
    assert lengths == [(0, 1), (1, 2), ("1", 3), (2, 4), ("0", 5)]


def test_a_final_hub_name_stays_and_a_provisional_one_holds_until_the_hub_answers(files, dead_address):
    def resolved(tag, hub_url):
        names = HubNames(files / "cache", {"HF_ENDPOINT": hub_url, "HF_HOME": str(files / "absent")})
        found = names.resolve(read_model("m", {"source": f"hf:example/tiny-GGUF:{tag}"}))
        return found.source, found.size_bytes

    stored = ("hf:example/tiny-GGUF/tiny-Q8_0.gguf", 46_656)
    assert resolved("Q8_0", f"http://{dead_address}") == stored
    assert resolved("latest", f"http://{dead_address}") == stored
    with stub_hub() as hub:
        hub.publish("example/tiny-GGUF", "newer-Q8_0.gguf", b"newer")
        assert resolved("Q8_0", hub.address) == stored
        assert resolved("latest", hub.address) == ("hf:example/tiny-GGUF/newer-Q8_0.gguf", 5)


@pytest.mark.slow
def test_a_partial_download_resumes_after_its_stored_bytes(files, tmp_path):
    weights = (files / "expected/models/dense.gguf").read_bytes()
    catalogue = tmp_path / "half.toml"
    catalogue.write_text('[models.half]\nsource = "hf:example/half-GGUF:Q8_0"\n')
    with stub_hub() as hub:
        hub.publish("example/half-GGUF", "half-Q8_0.gguf", weights)
        words = ("prepare", f"--models={catalogue}", f"--models-dir={files / 'cache'}")
        done = run("roost.worker", *words, environment=hub.environment(tmp_path))
    assert done.returncode == 0, done.stderr
    assert any(f"bytes={PARTIAL_BYTES}-" in request for request in hub.asked), hub.asked
    assert (files / "cache/fetched-a0c8902cf8c5/half-Q8_0.gguf").read_bytes() == weights


def test_a_catalogue_keeps_its_settings_over_found_models(files):
    dense, hybrid, ahead = map(read_catalogue(files / "models.toml", "").get, ("dense", "hybrid", "ahead"))
    assert (Path(dense.source).name, dense.aliases, dense.stays_when_idle) == ("dense.gguf", ("helper",), True)
    assert (dense.request.system, dense.request.defaults) == ("Be brief.", {"temperature": 0.3})
    assert dense.request_for("terse").forced == {"max_tokens": 1}
    assert (hybrid.idle_unload_s, hybrid.context_tokens) == (300, 1024)
    assert dict(ahead.options) == {"speculative": "draft-mtp", "draft_tokens": 2}


def test_a_recording_keeps_its_agents_tasks_cache_misses_and_found_models(files):
    _, *events = RecordingReader().read((files / "coordinator.jsonl").read_text().splitlines(keepends=True))
    states = [each.event.state for each in events if hasattr(getattr(each, "event", None), "state")]

    tasks = [(name, model.tasks) for state in states for name, model in state.models.items() if model.tasks]
    assert {(name, each.announced, round(each.reload_s, 2)) for name, each in tasks} == {("dense", 1, 1.87)}

    first, second = (each.prompt_cache for state in states for each in state.outcomes if each.prompt_cache)
    assert (first.prompt_tokens, first.cached_tokens, first.miss) == (2019, 0, None)
    assert (second.prompt_tokens, second.cached_tokens, second.miss.reason, second.miss.tokens) == (2019, 606, "changed", 1199)

    found = {each.name: each for state in states for each in state.catalogue or () if each.is_found}
    assert sorted(found) == ["dense", "hybrid", "terse"]
    assert (found["dense"].chosen_aliases, found["hybrid"].file_bytes, found["terse"].adds_stop) == (("helper",), 319_904, True)
    assert states[-1].timings["hybrid"].checkpoint_tokens == 1024
