"""Weights that a server would download itself. The hub and the servers are stand-ins; huggingface_hub is real."""

import asyncio
import json
import os
import random

import pytest
from gpu_worker import CARD, gpu_worker, pool, preset, server
from huggingface_hub import try_to_load_from_cache
from server_worker import OFFLINE, complete, eventually, ready, stand_in, worker_with
from stand_in_gpus import StandInGpus
from stub_hub import stub_hub

from roost.cluster.errors import ModelLoadFailed
from roost.cluster.models.sources import HubFile
from roost.cluster.models.tiers import StorageTier
from roost.worker.model_files.download import http_download
from roost.worker.model_files.download.hub_client import top_level_files
from roost.worker.model_files.download.hub_weights import INDEX, has_all_shards, weight_files

SHARDS = [f"model-0000{number}-of-00002.safetensors" for number in (1, 2)]
MISTRAL = "consolidated.safetensors"
FILES = {name: random.Random(name).randbytes(500_000) for name in (*SHARDS, MISTRAL, "pytorch_model.bin", "model.gguf")}
FILES[INDEX] = json.dumps({"weight_map": dict(enumerate(SHARDS))}).encode()


@pytest.fixture
def hub(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith(("HF_", "HUGGINGFACE_")) or "proxy" in name.lower()]:
        monkeypatch.delenv(name)
    with stub_hub() as hub:
        for name, content in FILES.items():
            hub.publish("some/model", name, content)
        listing = [{"type": "file", "path": name, "size": len(content), "oid": "0"} for name, content in FILES.items()]
        hub.files["/api/models/some/model/tree/main"] = json.dumps(listing).encode()
        monkeypatch.setenv("HF_ENDPOINT", hub.address)
        monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
        yield hub


def entry(folder, kind="sglang", more=""):
    return preset("a", folder, kind, f'size = "60MB"\n{more}').replace(OFFLINE, "", 1)


def cached(cache):
    """Return the files that a server's huggingface_hub finds intact in the cache."""
    found = {name: try_to_load_from_cache("some/model", name, cache_dir=cache) for name in FILES}
    return {name for name, path in found.items() if isinstance(path, str) and (cache / path).read_bytes() == FILES[name]}


@pytest.mark.parametrize(
    ("names", "taken"),
    [
        (["model.safetensors", "pytorch_model.bin", "tf_model.h5", MISTRAL], ["model.safetensors"]),
        (["pytorch_model.bin", "training_args.bin"], ["pytorch_model.bin"]),
        ([INDEX, "model.safetensors"], SHARDS),
        (["model.onnx"], []),
    ],
)
def test_one_format_is_taken(names, taken):
    assert weight_files(names, FILES.__getitem__, prefers_mistral=False) == taken


def test_some_of_the_shards_are_not_the_model():
    assert [has_all_shards(SHARDS[:count]) for count in range(3)] == [False, False, True]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "more", "cache", "taken"),
    [
        ("sglang", 'options.env.HF_HOME = "TMP/own"', "own/hub", {INDEX, *SHARDS}),
        ("vllm", 'args = ["--download_dir=TMP/dir"]', "dir", {MISTRAL}),
    ],
)
async def test_the_servers_weights_are_fetched_once_into_its_cache(tmp_path, hub, kind, more, cache, taken):
    for is_cached in (False, True):
        hub.asked.clear()
        async with worker_with(tmp_path, entry(tmp_path, kind, more.replace("TMP", str(tmp_path)))) as running:
            assert ("a" in running.reporter.state().stored) == is_cached
            await complete(running, "a")
        downloads = [each for each in hub.asked if not each.startswith("HEAD")]  # a name's first load checks its commit
        assert (cached(tmp_path / cache), not downloads) == (taken, is_cached)


def test_the_listing_waits_out_one_rate_limit_after_another(hub, monkeypatch):
    waits = []
    monkeypatch.setattr(http_download.time, "sleep", waits.append)
    hub.refusals = [429] * 5
    assert set(top_level_files(HubFile(repository="some/model", revision="main", path=""))) == set(FILES)
    assert sum(waits) == 1 + 2 + 4 + 8 + 16


@pytest.mark.slow
async def test_a_download_takes_no_gpu_and_evicts_nothing(tmp_path, hub, monkeypatch):
    StandInGpus(tmp_path / "gpus", [CARD], llama_cpp=False).install(monkeypatch)
    gate = asyncio.Event()

    class GatedFiles(dict):
        def get(self, path):
            if path.endswith(".safetensors"):
                asyncio.run_coroutine_threadsafe(gate.wait(), loop).result()
            return super().get(path)

    hub.files, loop = GatedFiles(hub.files), asyncio.get_running_loop()
    async with gpu_worker(tmp_path, entry(tmp_path) + server("b", tmp_path, 60)) as running:
        await complete(running, "b")
        request = asyncio.create_task(complete(running, "a"))
        await eventually(lambda: request.done() or any(".safetensors " in f"{line} " for line in hub.asked))
        state = running.reporter.state()
        seen = state.stored["a"].tier, ready(running), pool(running, 0).used_bytes < 0.75 * CARD
        gate.set()
        await request
        assert (seen, ready(running)) == ((StorageTier.FETCHING, {"b"}, True), {"a"})


@pytest.mark.slow
async def test_a_failed_download_starts_no_server_and_a_retry_resumes_it(tmp_path, hub):
    class FailingFiles(dict):
        def get(self, path):
            asked = [line for line in hub.asked if line.startswith("GET") and MISTRAL in line]
            hub.breaks[:] = [200_000] if len(asked) == 1 else []
            return None if len(asked) == 2 and hub.asked[-1] is asked[1] else super().get(path)

    hub.files = FailingFiles(hub.files)
    async with worker_with(tmp_path, entry(tmp_path, "vllm")) as running:
        with pytest.raises(ModelLoadFailed, match="404"):
            await complete(running, "a")
        assert running.runtime.host.logs.get("a") is None
    async with worker_with(tmp_path, entry(tmp_path, "vllm")) as running:
        await complete(running, "a")
    assert cached(tmp_path / "hf/hub") == {MISTRAL}
    assert hub.sent_bytes < 1.1 * len(FILES[MISTRAL])


@pytest.mark.slow
async def test_a_damaged_download_stays_out_of_the_cache(tmp_path, hub):
    hub.false_digest = "a" * 64
    async with worker_with(tmp_path, entry(tmp_path, "vllm")) as running:
        with pytest.raises(ModelLoadFailed, match="SHA-256"):
            await complete(running, "a")
    assert not list(tmp_path.glob("hf/hub/*/blobs/*"))


@pytest.mark.slow
@pytest.mark.parametrize("more", ["", OFFLINE, "options.prefetch = false", 'args = ["--load-format", "dummy"]'])
async def test_the_server_starts_although_the_worker_cannot_or_may_not_download(tmp_path, hub, more):
    hub.token = "only the server has it"  # noqa: S105
    async with worker_with(tmp_path, entry(tmp_path, more=more)) as running:
        await complete(running, "a")
    assert any(not each.endswith("/config.json") for each in hub.asked) == (not more)  # that file names the commit


@pytest.mark.slow
@pytest.mark.parametrize(("file", "is_download"), [("a.incomplete", True), ("a.gguf.downloadInProgress", True), ("server.log", False)])
async def test_a_servers_own_download_pauses_the_load_timeout_and_is_not_load_time(tmp_path, monkeypatch, file, is_download):
    monkeypatch.setattr("roost.worker.engines.command.startup.DOWNLOAD_POLL_S", 0.05)
    timeout, timeouts, now = asyncio.timeout, {}, asyncio.get_running_loop().time
    monkeypatch.setattr(asyncio, "timeout", lambda seconds: timeouts.setdefault(777, timeout(777)) if seconds == 777 else timeout(seconds))
    catalogue = stand_in("a", tmp_path, f"download={tmp_path / file}", f"gate={tmp_path / 'gate'}")
    async with worker_with(tmp_path, catalogue, load_timeout_s=777) as running:
        began_at, request = now(), asyncio.create_task(complete(running, "a"))
        await eventually((tmp_path / file).exists)
        deadline = timeouts[777].when()
        await (eventually(lambda: timeouts[777].when() > deadline + 0.5) if is_download else asyncio.sleep(0.5))
        (tmp_path / "gate").touch()
        await request
        assert (timeouts[777].when() > deadline) == is_download
        assert running.reporter.state().timings["a"].load_time_s <= now() - began_at - 0.5 * is_download
