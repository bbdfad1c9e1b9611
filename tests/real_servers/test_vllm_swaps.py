"""Swaps of a real vLLM on the CPU from a spare, with a real LMCache server. The tests share one worker, and the last one kills it."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from example_cluster import ONE_AT_A_TIME, WORKER, example_cluster, listens, ok
from hang_timeout import HANG_TIMEOUT_S
from installed_servers import SEARCH_PATH, descendants, eventually, is_alive, missing

from roost.v1 import worker_pb2

pytestmark = [
    pytest.mark.slow,
    ONE_AT_A_TIME,
    pytest.mark.skipif(bool(missing("vllm")), reason="not installed: vllm; put a CPU build of it, with lmcache, on PATH"),
]
SMOL, GPT2 = "hf:HuggingFaceTB/SmolLM2-135M-Instruct", "hf:distilbert/distilgpt2"
ARGS = ["--dtype", "float32", "--enforce-eager"]
LONG = " ".join(f"Item {7 * number + 100} is on shelf {number % 89 + 10}." for number in range(35))  # over 3 blocks of 128 tokens


def write_adapter(folder, seed):
    """Write a PEFT adapter of rank 8 for SmolLM2's first query projection."""
    folder.mkdir(exist_ok=True)
    config = {"peft_type": "LORA", "r": 8, "lora_alpha": 8, "target_modules": ["q_proj"], "bias": "none"}
    (folder / "adapter_config.json").write_text(json.dumps(config))
    name, size = "base_model.model.model.layers.0.self_attn.q_proj.lora_{}.weight".format, 8 * 576 * 4
    tensors = {
        name("A"): {"dtype": "F32", "shape": [8, 576], "data_offsets": [0, size]},
        name("B"): {"dtype": "F32", "shape": [576, 8], "data_offsets": [size, 2 * size]},
    }
    header, values = json.dumps(tensors).encode(), np.random.default_rng(seed).normal(0, 0.1, 2 * 8 * 576).astype("<f4")
    (folder / "adapter_model.safetensors").write_bytes(len(header).to_bytes(8, "little") + header + values.tobytes())


@pytest.fixture(scope="module")
def roost(server_environment, tmp_path_factory):
    folder = tmp_path_factory.mktemp("vllm")
    hidden = folder / "hides-its-python"
    hidden.write_text(f'#!/bin/sh\nexec env {shutil.which("vllm", path=SEARCH_PATH)} "$@"\n')
    hidden.chmod(0o755)
    write_adapter(folder / "lora", 1)
    entries = {
        "smol": f'source = "{SMOL}"\nargs = {json.dumps(ARGS)}\noptions.max_lora_rank = 8',
        "gpt2": f'source = "{GPT2}"\nargs = {json.dumps(ARGS)}',
        "plain": f'source = "{SMOL}"\nargs = {json.dumps([*ARGS, "--no-enable-prefix-caching"])}\noptions.program = "{hidden}"',
    }
    catalogue = "".join(f'[models.{name}]\npreset = "vllm"\nsize = "4GB"\n{entry}\n' for name, entry in entries.items())
    catalogue += f'[models.lora]\nbase = "smol"\nsource = "path:{folder}/lora"\n'
    with example_cluster(folder, catalogue, "--memory", "6200MB", "--lmcache-memory", "1GB") as roost:
        yield roost


def complete(roost, model, prompt=LONG, tenant=""):
    """Return the text, and the share of the prompt that was cached."""
    body = json.dumps({"model": model, "prompt": prompt, "max_tokens": 12, "temperature": 0}).encode()
    envelope = worker_pb2.RequestEnvelope(model=model, tenant=tenant)
    headers = ["content-type", "application/json"]
    request = worker_pb2.ForwardRequest(envelope=envelope, method="POST", path="/v1/completions", headers=headers, body=body)
    with roost.cluster.worker(WORKER) as stub:
        response = json.loads(b"".join(event.http.body for event in stub.Forward(request, timeout=HANG_TIMEOUT_S)))
    usage = response["usage"]
    return response["choices"][0]["text"], ((usage.get("prompt_tokens_details") or {}).get("cached_tokens") or 0) / usage["prompt_tokens"]


def processes(roost, word):
    return [each for each in descendants(roost.worker_pid) if is_alive(each) and word in " ".join(each.cmdline())]


def swap_out(roost):
    shared = {Path(each.path) for engine in processes(roost, "VLLM::") for each in engine.memory_maps() if "/psm_" in each.path}
    ok(roost.http.post("/v1/completions", json={"model": "gpt2", "prompt": "Hello", "max_tokens": 1}))
    assert roost.loaded() == {"gpt2"}
    assert shared
    assert not any(map(Path.exists, shared))


@pytest.fixture(scope="module")
def uncached_text(roost):
    text, cached = complete(roost, "smol")
    assert cached == 0
    return text


def test_a_conversation_returns_from_a_spare_with_its_cache_and_the_same_text(roost, uncached_text):
    adapted = complete(roost, "lora")
    assert adapted[1] == 0
    roost.await_spare().kill()
    swap_out(roost)
    spare = roost.await_spare()
    text, cached = complete(roost, "smol")
    assert listens(spare)
    assert (text, cached > 0.75) == (uncached_text, True)
    text, cached = complete(roost, "lora")
    assert (text, cached > 0.75) == (adapted[0], True)
    assert "server_starts_without" not in roost.cluster.log(WORKER)


def test_another_tenant_and_a_replaced_adapter_get_no_cached_token(roost):
    assert complete(roost, "smol", tenant="other")[1] == 0
    write_adapter(roost.cluster.folder / "lora", 2)
    assert complete(roost, "lora")[1] == 0


def test_a_killed_cache_server_costs_only_a_prefill(roost, uncached_text):
    [server] = processes(roost, "lmcache.cli.main")
    server.kill()
    assert complete(roost, "smol", tenant="third") == (uncached_text, 0)
    eventually(lambda: roost.cluster.log(WORKER).count("lmcache_ready") == 2)
    assert complete(roost, "smol", tenant="fourth") == (uncached_text, 0)


@pytest.mark.sweep(0)
def test_a_server_without_a_spare_or_a_cache_gives_the_same_text(roost, uncached_text):
    assert complete(roost, "plain") == (uncached_text, 0)
    assert complete(roost, "smol")[0] == uncached_text


def test_a_killed_worker_leaves_no_spare_engine_or_cache_server(roost):
    roost.await_spare()
    started = descendants(roost.worker_pid)
    roost.cluster.workers[WORKER].kill()
    eventually(lambda: not any(map(is_alive, started)))
