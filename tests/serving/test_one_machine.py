"""What the commands and the API of `roost serve` say about models that work and ones that do not. The hub is a stand-in."""

import asyncio
import json
import os
import re
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from engine_subjects import needs_xllamacpp
from foreground import eventually
from hang_timeout import HANG_TIMEOUT_S
from serve_process import ROOST, serving
from server_worker import worker_with
from stub_hub import stub_hub
from tiny_gguf import write_tiny_gguf

from roost.cli.local import cluster as local_cluster
from roost.cli.local.served_models import ServedModels
from roost.cli.storage.served_file import moved_to_database
from roost.client import RoostClient
from roost.client.pull import add_model
from roost.cluster.catalogue import parse_catalogue
from roost.cluster.config_entries import API, FILE, MODEL
from roost.cluster.errors import InvalidField, ModelLoadFailed
from roost.cluster.models.tiers import StorageTier
from roost.coordinator.admin import pulls
from roost.coordinator.app import coordinator
from roost.coordinator.settings import CoordinatorSettings
from roost.infra.process.lifecycle import reloading
from roost.worker.model_files.store.model_store import ModelStore

pytestmark = [pytest.mark.slow, needs_xllamacpp, pytest.mark.xdist_group("one-machine")]
CLUSTER_WORDS = re.compile(r"(?<!_)worker|coordinator|catalogue|cluster|scheduler|replica|operator", re.IGNORECASE)  # but in codes
# Its one line of progress overfills a pipe. The program exits once the event loop has polled again.
DOWNLOAD_WITH_LONG_NAME = """
import asyncio, os, select
from unittest.mock import Mock
from roost.cli.local.one_process import _show_downloads
def stored(name):
    if not select.select([], [2], [], 0)[1]:
        os._exit(0)
    return Mock(done_bytes=1, size_bytes=2)
running = Mock()
running.runtime.core.tiers.fetches = ["x" * 10**7]
running.reporter.state().stored.get = stored
asyncio.run(_show_downloads(running))
"""
FAILING_SERVER = """
import http.server, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b'{"data": [{"id": "m"}]}')
    def do_POST(self):
        if b"later" in self.rfile.read(int(self.headers["Content-Length"])):
            self.send_response(200)
            self.send_header("Content-Type", "text/event-stream")
            self.end_headers()
            self.wfile.write(b'data: {"choices": [{"index": 0, "text": "a"}]}\\n\\n')
http.server.HTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
"""


def write_truncated(path):
    whole = write_tiny_gguf(path.with_name(".unfinished"))
    os.truncate(whole, whole.stat().st_size - 1000)
    whole.rename(path)


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    folder = tmp_path_factory.mktemp("one")
    (models := folder / "models").mkdir()
    write_tiny_gguf(models / "good.gguf")
    write_tiny_gguf(models / "Split-00001-of-00002.gguf")
    write_truncated(models / "cut.gguf")
    with stub_hub() as hub, serving(folder, models, **hub.environment(folder)) as served:
        served.hub, served.folder = hub, folder
        yield served


def test_a_truncated_file_is_not_listed_until_it_is_whole(served):
    eventually(lambda: "cut" not in served.models())
    assert served.complete("good").is_success
    assert "good" in served.models()
    assert "truncated" in served.complete("cut").text
    write_truncated(served.folder / "models/later.gguf")
    eventually(lambda: "truncated" in served.complete("later").text)
    eventually(lambda: "later" not in served.models())
    write_tiny_gguf(served.folder / "models/later.gguf")
    eventually(lambda: "later" in served.models())


def test_an_entrys_file_is_listed_once_it_has_been_written_to_its_end(tmp_path):
    write_truncated(tmp_path / "m.gguf")
    write_tiny_gguf(tmp_path / "good.gguf")
    entry = '[models.{0}]\nsource = "path:{1}/{0}.gguf"\n[models.{0}-q8]\nsource = "quantize:{0}:Q8_0"\n'
    entry += '[models.{0}-sized]\nsource = "quantize:{0}:Q4_0"\nsize = "50MB"\n'
    (tmp_path / "models.toml").write_text("".join(entry.format(name, tmp_path) for name in ("m", "good")))
    with serving(tmp_path, tmp_path / "models.toml") as served:
        eventually(lambda: served.models() == {"good", "good-q8", "good-sized"})
        write_tiny_gguf(tmp_path / "m.gguf")
        eventually(lambda: served.models() == {"good", "good-q8", "good-sized", "m", "m-q8", "m-sized"})

        assert "--resume" not in served.roost("state")
        served.roost("drain", "worker-1")
        eventually(lambda: "--resume" in served.roost("state"))
        assert "--resume" in served.roost("top")


def test_a_model_is_listed_again_once_a_bad_setting_is_reset(served):
    write_tiny_gguf(served.folder / "models/edited.gguf")
    eventually(lambda: "edited" in served.models())
    served.roost("models", "set", "edited", "limits.context_tokens=9000", "--force")
    eventually(lambda: "edited" not in served.models())
    served.roost("models", "set", "edited", "limits.context_tokens=")
    eventually(lambda: "edited" in served.models())


@pytest.mark.parametrize("has_adopted", [False, True])
async def test_a_new_file_takes_settings_if_only_the_coordinator_has_noticed_it(tmp_path, has_adopted):
    """Each polls the folder by itself. In this process, neither does."""
    (folder := tmp_path / "own").mkdir()
    write_tiny_gguf(folder / "old.gguf")
    settings = CoordinatorSettings(host="127.0.0.1", port=0, metrics_port=0, models=folder, database=str(tmp_path / "roost.db"))
    async with coordinator(settings, warmup_s=0) as scheduler, RoostClient(f"127.0.0.1:{scheduler.port}") as client:
        link = {"coordinator_host": "127.0.0.1", "coordinator_port": scheduler.port, "state_dir": tmp_path / "state"}
        async with worker_with(tmp_path, None, models=folder, **link) as running, asyncio.timeout(HANG_TIMEOUT_S):
            while not (await client.admin.status()).subscribers:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            write_tiny_gguf(folder / "new.gguf")
            await scheduler.reload()
            if has_adopted:  # the next reload is for that alone
                running.reload._file.adopt(())
            assert (await client.admin.put(MODEL, "new", {"idle_unload_s": 300})).entry.workers == ("w1",)


async def test_a_file_that_is_being_written_is_read_again_only_once_it_is_stable(tmp_path):
    content = write_tiny_gguf(file := tmp_path / "m.gguf").read_bytes()
    file.write_bytes(content[:-1000])
    async with worker_with(tmp_path, f'[models.m]\nsource = "path:{file}"\n') as running:
        recipes = running.runtime.preparation.recipes
        with pytest.raises(ModelLoadFailed):
            await running.reload.check_model("m")
        for missing_bytes in (900, 800, 0):
            file.write_bytes(content[: len(content) - missing_bytes])
            await running.reload.is_due()
            assert recipes.is_damaged("m")
        await running.reload.is_due()
        assert not recipes.is_damaged("m")


async def test_a_worker_that_looks_for_a_new_file_does_not_read_a_half_written_models_toml(tmp_path):
    entries = [f'[models.{name}]\nsource = "path:{write_tiny_gguf(tmp_path / f"{name}.gguf")}"\n' for name in "ab"]
    async with worker_with(tmp_path, "".join(entries)) as running:
        (tmp_path / "models.toml").write_text(entries[0])
        await running.reload.catch_up()
        assert "b" in running.runtime.preparation.recipes


def test_a_request_for_a_skipped_file_gets_the_reason(served):
    response = served.complete("split")
    assert response.status_code == 404
    assert "Split-00002-of-00002.gguf" in response.json()["error"]["message"]


def test_commands_name_no_worker(served):
    def said(*words):
        done = served.run(*words)
        return done.stdout + done.stderr

    served.hub.publish("org/words-GGUF", "words-Q8_0.gguf", (served.folder / "models/good.gguf").read_bytes())
    pulled = "org/words-GGUF:Q8_0"
    served.complete("cut")
    for words in (
        ("pull", f"hf:{pulled}"),
        ("load", "good"),
        ("models", "set", pulled, "limits.parallel=3"),
        ("models", "set", pulled, "options.speculative=mtp"),
        ("models", "show", pulled),
        ("models", "show"),
        ("generate", "good", "Hi", "--max-tokens=1", "--request-id=warm"),
        ("state",),
        ("top",),
        ("top", "--gpus"),
        ("models",),
        ("unload", "good"),
        ("generate", "good", "Hi", "--max-tokens=1", "--request-id=cold"),
        ("models", "history"),
        ("requests",),
        ("requests", "--running"),
        ("explain",),
        ("explain", "warm"),
        ("explain", "cold"),
        ("logs", "cut"),
        ("doctor",),
    ):
        text = said(*words)
        assert text
        assert CLUSTER_WORDS.findall(text) == [], text


@pytest.mark.sweep(0)
def test_the_errors_of_a_server_that_keeps_failing_name_no_worker(tmp_path):
    (tmp_path / "server.py").write_text(FAILING_SERVER)
    (tmp_path / "models.toml").write_text(f'[models.m]\ncommand = ["{sys.executable}", "{tmp_path}/server.py", "{{port}}"]\nsize = "1MB"\n')
    with serving(tmp_path, tmp_path / "models.toml") as served:
        for words, code in ((["before the first token"], 5), (["later", "--resume=never"], 1), (["later", "--timeout=5"], 1)):
            said = served.roost("generate", "m", *words, code=code)
            assert CLUSTER_WORDS.findall(said) == [], said
        assert CLUSTER_WORDS.findall(served.complete("m").json()["error"]["message"]) == []


@pytest.mark.parametrize("finisher", ["request", "pull", "serve"])
@pytest.mark.sweep(0)
def test_a_killed_pull_lists_nothing_and_what_finishes_it_lists_its_model_for_good(tmp_path, finisher):
    content = write_tiny_gguf(tmp_path / "whole.gguf", blocks=40).read_bytes()
    name = "org/m-GGUF:Q8_0"
    with stub_hub() as hub:
        hub.publish("org/m-GGUF", "m-Q8_0.gguf", content)
        hub.stalls_at = len(content) * 3 // 4
        with serving(tmp_path, tmp_path / "whole.gguf", **hub.environment(tmp_path)) as served:
            with subprocess.Popen([*ROOST, "pull", f"hf:{name}"], env=served.environment) as pulling:
                eventually(lambda: list((tmp_path / "store").glob("*/*.fetching/**/*")))
                pulling.kill()
            assert served.models() == {"whole"}
        with serving(tmp_path, tmp_path / "whole.gguf", **hub.environment(tmp_path)) as served:
            served.roost("models", "set", name, "limits.parallel=2")
            assert served.models() == {"whole"}
            assert "incomplete" in served.roost("models", "show")
            hub.stalls_at = 0
            if finisher == "request":
                assert served.complete(name).is_success
                eventually(lambda: "incomplete" not in served.roost("models", "show"))
            elif finisher == "pull":
                served.roost("pull", f"hf:{name}")
        if finisher == "serve":
            with serving(tmp_path, f"hf:{name}", **hub.environment(tmp_path)) as served:
                assert "incomplete" not in served.roost("models", "show")
        for file in (tmp_path / "store").glob("fetched-*/*.gguf"):
            file.unlink()
        with serving(tmp_path, tmp_path / "whole.gguf", **hub.environment(tmp_path)) as served:
            assert served.models() == {"whole", name}


def test_the_terminal_shows_the_download_that_a_request_waits_for(served):
    content = write_tiny_gguf(served.folder / "slow.gguf", blocks=40).read_bytes()
    served.hub.publish("org/slow-GGUF", "slow-Q8_0.gguf", content)
    served.roost("models", "add", "slow", "--cluster", "--source", "hf:org/slow-GGUF:Q8_0")
    served.hub.stalls_at = len(content) * 3 // 4
    with ThreadPoolExecutor(1) as pool:
        response = pool.submit(served.complete, "slow")
        try:
            served.server.printed(r"slow: [\d.]+ \w?B of")
        finally:
            served.hub.stalls_at = 0
        assert response.result().is_success


@pytest.mark.sweep(0)
def test_a_terminal_that_takes_no_output_does_not_block_a_downloads_progress():
    with subprocess.Popen([sys.executable, "-c", DOWNLOAD_WITH_LONG_NAME], stderr=subprocess.PIPE) as process:
        try:
            assert process.wait(HANG_TIMEOUT_S) == 0
            assert process.stderr.read(1)
        finally:
            process.kill()


async def test_wait_on_disk_returns_once_the_worker_has_noticed_a_file_that_another_process_prepared(tmp_path, monkeypatch):
    monkeypatch.setattr(local_cluster, "NOTICE_FILES_S", HANG_TIMEOUT_S)
    with stub_hub() as hub:
        hub.files["/m.gguf"] = write_tiny_gguf(tmp_path / "m.gguf").read_bytes()
        entry = f'[models.m]\nsource = "{hub.address}/m.gguf"\nsize = "1MB"\n'
        async with (
            coordinator(CoordinatorSettings(host="127.0.0.1", port=0, metrics_port=0), warmup_s=0) as scheduler,
            worker_with(tmp_path, entry, coordinator_host="127.0.0.1", coordinator_port=scheduler.port),
            RoostClient(f"127.0.0.1:{scheduler.port}") as client,
            asyncio.timeout(HANG_TIMEOUT_S),
        ):
            while not (await client.state()).workers:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            catalogue = parse_catalogue(entry, "models.toml")
            await asyncio.to_thread(ModelStore(catalogue, tmp_path / "files").prepare, catalogue.get("m"), print)
            await local_cluster.wait_on_disk(client, "m")
            assert (await client.state()).workers[0].state.stored["m"].tier is StorageTier.DISK


def test_a_downloaded_model_keeps_its_mark_until_it_has_loaded(tmp_path):
    """A pull removes its model by the entry's revision if the load fails, so nothing else may write that entry before."""
    name = "org/bad-GGUF:Q8_0"
    content = write_tiny_gguf(tmp_path / "good.gguf").read_bytes()

    async def add(served):
        async with RoostClient(served.coordinator) as client:
            return (await add_model(client, f"hf:{name}", is_pending=True))[1].revision

    with stub_hub() as hub:
        hub.publish("org/bad-GGUF", "bad-Q8_0.gguf", content.replace(b"blk.0.attn_q.", b"blk.0.attn_x."))
        with serving(tmp_path, tmp_path / "good.gguf", **hub.environment(tmp_path)) as served:
            revision = asyncio.run(add(served))
            assert not served.complete(name).is_success
            assert list((tmp_path / "store").glob("fetched-*/*.gguf"))
            time.sleep(pulls.IDLE_POLL_S + 2 * pulls.POLL_S)
            assert json.loads(served.roost("models", "show", name, "--json"))["revision"] == revision


@pytest.mark.parametrize("command", [("set", "request.forced.max_tokens=1"), ("remove",)], ids=["set", "remove"])
@pytest.mark.sweep(1)
def test_a_hub_model_that_0_3_0_has_served_last_answers_and_can_be_changed(tmp_path, command):
    name = "org/m-GGUF:Q8_0"
    (tmp_path / "state").mkdir(mode=0o700)
    (tmp_path / "state/served-models.toml").write_text(f'folders = []\n[models."{name}"]\nsource = "hf:{name}"\n')
    with stub_hub() as hub:
        hub.publish("org/m-GGUF", "m-Q8_0.gguf", write_tiny_gguf(tmp_path / "m.gguf").read_bytes())
        with serving(tmp_path, f"hf:{name}", **hub.environment(tmp_path)) as served:
            assert served.complete(name).is_success
            listed = (tmp_path / "state/served-models.toml").read_text()
            assert "max_parallel" in served.roost("models", "set", name, "max_parallel=-1", code=2)
            assert (tmp_path / "state/served-models.toml").read_text() == listed
            with ThreadPoolExecutor(1) as pool:
                change = pool.submit(served.roost, "models", command[0], f"hf.co/{name}", *command[1:])
                while command[0] == "set" and not change.done():
                    assert served.complete(name).is_success
                change.result()
            if command[0] == "set":
                assert served.complete(name).json()["usage"]["completion_tokens"] == 1
            else:
                eventually(lambda: served.complete(name).status_code == 404)
                assert not list((tmp_path / "store").glob("fetched-*/*.gguf"))
        with serving(tmp_path, f"hf:{name}", **hub.environment(tmp_path)) as served:
            assert (served.complete(name).json()["usage"]["completion_tokens"] == 1) is (command[0] == "set")


@pytest.mark.sweep(0)
def test_a_rejected_change_keeps_the_settings_that_a_hub_model_had_before_a_downgrade(tmp_path):
    name = "org/m-GGUF:Q8_0"
    with stub_hub() as hub:
        hub.publish("org/m-GGUF", "m-Q8_0.gguf", write_tiny_gguf(tmp_path / "m.gguf").read_bytes())
        with serving(tmp_path, f"hf:{name}", **hub.environment(tmp_path)) as served:
            served.roost("models", "set", name, "request.forced.max_tokens=1")
        (tmp_path / "state/served-models.toml").write_text(f'folders = []\n[models."{name}"]\nsource = "hf:{name}"\n')
        with serving(tmp_path, f"hf:{name}", **hub.environment(tmp_path)) as served:
            served.roost("models", "set", name, "max_parallel=-1", code=2)
            served.roost("models", "set", name, "max_copies=1")
            assert served.complete(name).json()["usage"]["completion_tokens"] == 1


async def test_a_failed_move_puts_back_only_its_own_model(tmp_path):
    file = tmp_path / "served-models.toml"
    ServedModels(paths=[tmp_path / "absent"]).write(file, ["hf:org/a-GGUF:Q8_0", "hf:org/b-GGUF:Q8_0"])
    settings = CoordinatorSettings(host="127.0.0.1", port=0, metrics_port=0, models=file, database=str(tmp_path / "roost.db"))
    async with (
        coordinator(settings, warmup_s=0, is_one_machine=True) as scheduler,
        reloading(asyncio.Event(), scheduler.reload, scheduler.reload.is_due),
        RoostClient(f"127.0.0.1:{scheduler.port}") as client,
    ):
        with suppress(InvalidField):
            async with moved_to_database(client, "org/a-GGUF:Q8_0"):
                async with moved_to_database(client, "org/b-GGUF:Q8_0"):
                    pass
                raise InvalidField("settings", "are wrong")
        assert [(await client.admin.get(MODEL, f"org/{each}-GGUF:Q8_0")).origin for each in "ab"] == [FILE, API]


def test_a_hub_model_of_the_users_own_file_cannot_be_added_again(tmp_path):
    source = "hf:org/m-GGUF:Q8_0"
    (tmp_path / "models.toml").write_text(f'[models.m]\nsource = "{source}"\n')
    with stub_hub() as hub:
        hub.publish("org/m-GGUF", "m-Q8_0.gguf", write_tiny_gguf(tmp_path / "m.gguf").read_bytes())
        with serving(tmp_path, str(tmp_path / "models.toml"), **hub.environment(tmp_path)) as served:
            assert "models.toml" in served.roost("models", "add", "m", "--cluster", "--source", source, code=2)
