"""A model's fit is known before its load and its download, and "Can serve it" is true. The hub and the GPUs are stand-ins."""

import asyncio
import json
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from engine_subjects import needs_xllamacpp
from foreground import eventually
from managed_cluster import managed_cluster
from scripted_gguf import QWEN_TEMPLATE
from stand_in_gpus import MB, StandInGpus
from tiny_gguf import CHAT_TEMPLATE, write_tiny_gguf

from roost.client import RoostClient

pytestmark = [pytest.mark.slow, needs_xllamacpp, pytest.mark.xdist_group("model fit")]
GB = 1000 * MB
QWEN = json.dumps({"architectures": ["Qwen3ForCausalLM"], "max_position_embeddings": 4096}).encode()


class Hub(BaseHTTPRequestHandler):
    """Serves the start of the server's `files`. A file that is given as a number is that many zeros."""

    def do_GET(self):
        content = self.server.files.get(self.path.removeprefix("/org/").replace("/resolve/main", ""))
        part, size = (bytes(1), content) if isinstance(content, int) else (content or b"", len(content or b""))
        part = part[: int(self.headers["Range"].rpartition("-")[2]) + 1]
        self.send_response(404 if content is None else 206)
        self.send_header("Content-Range", f"bytes 0-{len(part) - 1}/{size}")
        self.end_headers()
        self.wfile.write(part)

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """The worker "cpu" has 1 GB, and "gpu" has 4 cards of 2 GB and a model of its own."""
    folder = tmp_path_factory.mktemp("fit")
    own = write_tiny_gguf(folder / "own.gguf", blocks=4, trained=8192)
    no_jinja = '[models.no-jinja]\nsource = "hf:org/no-jinja/m.gguf"\npreset = "llama.cpp"\nargs = ["--no-jinja"]\n'
    (folder / "cpu.toml").write_text(f'[presets."llama.cpp"]\nprogram = "{sys.executable}"\n{no_jinja}')
    (folder / "own.toml").write_text(f'[models.own]\nsource = "path:{own}"\n[presets.vllm]\nprogram = "{sys.executable}"\n')
    with ThreadingHTTPServer(("127.0.0.1", 0), Hub) as hub, pytest.MonkeyPatch.context() as patch, managed_cluster(folder) as cluster:
        cluster.files = hub.files = {}
        threading.Thread(target=hub.serve_forever, args=(0.01,), daemon=True).start()
        patch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{hub.server_port}")
        cluster.start_worker("cpu", "--memory=1GB", f"--models={folder / 'cpu.toml'}")
        with pytest.MonkeyPatch.context() as gpus:
            StandInGpus(folder / "cards", [2 * GB] * 4).install(gpus)
            cluster.start_worker("gpu", "--host-memory=4GB", f"--models={folder / 'own.toml'}")
        cluster.await_subscribers(2)
        yield cluster
        hub.shutdown()


def add(cluster, name, **settings):
    return cluster.admin("put", "model", name, settings).entry


def fits(cluster, name, *workers):
    eventually(lambda: {fit.worker for fit in cluster.admin("fits", name) if fit.devices or fit.refusal} >= set(workers))
    return {fit.worker: fit for fit in cluster.admin("fits", name)}


def test_a_workers_own_model_shows_its_fit_before_and_after_its_load(cluster):
    [fit] = cluster.roost_json("models", "show", "own")["fits"]
    assert (fit["worker"], fit["is_loaded"], [device["is_gpu"] for device in fit["devices"]]) == ("gpu", False, [True, False])
    assert fit["gpu_layers"] == fit["layers"] > 0
    assert all(fit["devices"][0][part] for part in ("weights_bytes", "kv_cache_bytes", "buffers_bytes"))
    assert fit["context_tokens"] < fit["max_context_tokens"] == 8192
    assert (fit["slots"], fit["wanted_slots"], fit["cache_tokens"]) == (4, 4, fit["context_tokens"])
    assert "  GPU" in cluster.roost("models", "show", "own")
    cluster.roost("load", "own")
    assert fits(cluster, "own", "gpu")["gpu"].is_loaded


def test_a_file_has_the_same_fit_on_the_hub_as_on_disk(cluster):
    cluster.files["same/m.gguf"] = (cluster.folder / "own.gguf").read_bytes()
    (cluster.folder / "cpu").mkdir(exist_ok=True)
    (cluster.folder / "cpu/m.gguf").write_bytes(cluster.files["same/m.gguf"])
    assert add(cluster, "remote", source="hf:org/same/m.gguf").workers == ("cpu", "gpu")
    add(cluster, "local", source="path:m.gguf")
    remote, local = fits(cluster, "remote", "cpu", "gpu"), fits(cluster, "local", "cpu")
    assert (remote["cpu"], remote["gpu"].devices[0].is_gpu) == (local["cpu"], True)
    assert not list(cluster.folder.glob("*/fetched-*/*.gguf"))


@pytest.mark.parametrize(
    ("name", "template", "settings", "lacks_tools"),
    [("agentic", QWEN_TEMPLATE, {}, False), ("plain", CHAT_TEMPLATE, {}, True), ("exact", QWEN_TEMPLATE, {"exact": True}, False)],
    ids=["tools", "no tools", "exact"],
)
def test_a_model_that_cannot_call_tools_is_known_before_its_download(cluster, name, template, settings, lacks_tools):
    cluster.files[f"{name}/m.gguf"] = write_tiny_gguf(cluster.folder / "tools.gguf", chat_template=template).read_bytes()
    add(cluster, name, source=f"hf:org/{name}/m.gguf", **settings)
    fit, shown = fits(cluster, name, "cpu")["cpu"], cluster.roost("models", "show", name)
    assert (fit.lacks_tools, fit.has_tools) == (lacks_tools, not lacks_tools)
    assert ("tools" in shown, "cannot" in shown) == (True, lacks_tools)


def test_nothing_is_said_of_tools_if_the_template_is_unknown(cluster):
    for name, template in (("bare", ""), ("no-jinja", QWEN_TEMPLATE)):
        cluster.files[f"{name}/m.gguf"] = write_tiny_gguf(cluster.folder / "tools.gguf", chat_template=template).read_bytes()
    add(cluster, "bare", source="hf:org/bare/m.gguf")
    for name in ("bare", "no-jinja"):
        fit = fits(cluster, name, "cpu")["cpu"]
        assert (fit.has_tools, fit.lacks_tools) == (False, False)


def test_an_entrys_own_template_decides_whether_a_file_on_the_hub_can_call_tools(cluster):
    cluster.files["retold/m.gguf"] = write_tiny_gguf(cluster.folder / "tools.gguf", chat_template=CHAT_TEMPLATE).read_bytes()
    add(cluster, "as-is", source="hf:org/retold/m.gguf")
    add(cluster, "retold", source="hf:org/retold/m.gguf", options={"chat_template": QWEN_TEMPLATE})
    assert [fits(cluster, name, "cpu")["cpu"].lacks_tools for name in ("as-is", "retold")] == [True, False]


@pytest.mark.parametrize(("name", "settings"), [("long", {}), ("long-preset", {"preset": "llama.cpp"})])
def test_a_context_that_exceeds_a_workers_memory_is_refused_before_the_download(cluster, name, settings):
    cluster.files["long/m.gguf"] = write_tiny_gguf(cluster.folder / "long.gguf", trained=2**22).read_bytes()
    entry = add(cluster, name, source="hf:org/long/m.gguf", limits={"context_tokens": 2**22}, workers=["cpu"], **settings)
    assert entry.workers == ()
    assert fits(cluster, name, "cpu")["cpu"].devices[0].kv_cache_bytes > GB
    assert "cpu" in add(cluster, f"{name}-default", source="hf:org/long/m.gguf", **settings).workers
    assert cluster.admin("get", "model", name).workers == ()


@pytest.mark.parametrize(
    ("name", "change", "settings", "named"),
    [
        ("unknown", lambda file: file.replace(b"llama", b"zzzzq"), {}, "zzzzq"),
        ("truncated", lambda file: file[:-100], {}, "truncated"),
        ("short", bytes, {"limits": {"context_tokens": 9000}}, "context_tokens"),
        ("one-token", bytes, {"limits": {"context_tokens": 1}}, "context_tokens"),
        ("spread", bytes, {"gpus": 8}, "gpus"),
    ],
)
def test_no_worker_claims_a_file_that_it_cannot_load(cluster, name, change, settings, named):
    cluster.files[f"{name}/m.gguf"] = change((cluster.folder / "own.gguf").read_bytes())
    entry = add(cluster, name, source=f"hf:org/{name}/m.gguf", **settings)
    assert (entry.workers, [named in why for why in entry.refusals.values()]) == ((), [True, True])


def test_a_model_with_too_long_a_context_is_not_listed_before_its_download(cluster):
    async def cannot_run():
        async with RoostClient(cluster.address) as client:
            return [each.model.cannot_run for each in await client.models() if each.model.name == "unlisted"]

    cluster.files["unlisted/m.gguf"] = write_tiny_gguf(cluster.folder / "unlisted.gguf").read_bytes()
    add(cluster, "unlisted", source="hf:org/unlisted/m.gguf", limits={"context_tokens": 9000})
    assert eventually(lambda: asyncio.run(cannot_run())) == [True]


@pytest.mark.parametrize(("key", "value"), [("context_length", float("inf")), ("context_length", -1.0), ("embedding_length", -1.0)])
def test_absurd_dimensions_in_a_header_leave_the_workers_answering(cluster, key, value):
    name = f"odd-{key}-{value}"
    cluster.files[f"{name}/m.gguf"] = write_tiny_gguf(cluster.folder / "odd.gguf", metadata={f"llama.{key}": value}).read_bytes()
    add(cluster, name, source=f"hf:org/{name}/m.gguf")
    eventually(lambda: [bool(fit.problem) for fit in cluster.admin("fits", name)] == [True, True])
    assert fits(cluster, "own", "gpu")["gpu"].devices


def test_a_repository_is_refused_if_its_converted_file_exceeds_the_memory(cluster):
    shape = {"hidden_size": 2048, "intermediate_size": 8192, "num_attention_heads": 32, "num_hidden_layers": 16, "vocab_size": 128_000}
    config = json.dumps({"architectures": ["LlamaForCausalLM"], "max_position_embeddings": 4096, **shape}).encode()
    cluster.files.update({"llama/config.json": config, "llama/tokenizer.json": b"{}", "llama/model.safetensors": 3 * GB})
    assert add(cluster, "llama", source="hf:org/llama").workers == ("gpu",)


def test_a_repository_that_cannot_be_converted_needs_a_preset(cluster):
    cluster.files.update({"qwen/config.json": QWEN, "qwen/model.safetensors": 100 * MB})
    added = cluster.roost("models", "add", "qwen", "--cluster", "--source", "hf:org/qwen")
    assert ("Can serve it" in added, "Qwen3ForCausalLM" in added, "preset=vllm" in added) == (False, True, True)
    assert "gpu" in cluster.roost_json("models", "set", "qwen", "preset=vllm")["workers"]


@pytest.mark.parametrize(
    ("name", "config", "lacks_tools"), [("parsed", {"model_type": "gpt_oss"}, False), ("unparsed", {"model_type": "gpt2"}, True)]
)
def test_vllm_cannot_call_tools_without_a_parser_for_the_model(cluster, name, config, lacks_tools):
    cluster.files.update({f"{name}/config.json": json.dumps(config).encode(), f"{name}/model.safetensors": 100 * MB})
    add(cluster, name, source=f"hf:org/{name}", preset="vllm")
    fit = fits(cluster, name, "gpu")["gpu"]
    assert (fit.lacks_tools, fit.has_tools) == (lacks_tools, not lacks_tools)


@pytest.mark.parametrize(
    ("name", "size_bytes", "config", "settings", "gpus"),
    [
        ("one", 500 * MB, {}, {}, 1),
        ("four", 4 * GB, {}, {}, 4),
        ("halved", 4 * GB, {"torch_dtype": "float32"}, {}, 2),
        ("shrunk", 9 * GB, {}, {"args": ["--quantization", "fp8"]}, 1),
        ("too-many", 9 * GB, {}, {}, 0),
        ("too-few", 4 * GB, {}, {"gpus": 1}, 0),
    ],
)
def test_vllm_gets_the_gpus_that_a_repositorys_weights_need(cluster, name, size_bytes, config, settings, gpus):
    cluster.files.update({f"{name}/config.json": json.dumps(config).encode(), f"{name}/model.safetensors": size_bytes})
    entry = add(cluster, name, source=f"hf:org/{name}", preset="vllm", **settings)
    assert ("gpu" in entry.workers) == bool(gpus)
    if gpus:
        assert sum(device.is_gpu for device in fits(cluster, name, "gpu")["gpu"].devices) == gpus
