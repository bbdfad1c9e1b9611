"""Recipes follow the sizes that the real llama.cpp reports. The GPUs are stand-ins."""

import asyncio
import os
from dataclasses import replace

import gguf
import pytest
from gpu_worker import SMALL_CARD, gpu_worker, llama
from one_call import run_on, text_request
from server_worker import complete
from sparse_models import REAL_SHAPES, Shape, write_sparse_model
from stand_in_gpus import MB
from structlog.testing import capture_logs
from tiny_gguf import write_tiny_gguf

from roost.cluster.errors import ModelLoadFailed
from roost.cluster.models.toml_entries import read_model
from roost.cluster.replica import Replica
from roost.infra.gguf import header
from roost.worker.engines.gguf import memory
from roost.worker.engines.llama_server.model import load_command
from roost.worker.engines.process.child_process import ChildProcess
from roost.worker.engines.process.sandbox import sandboxed_command
from roost.worker.engines.sizes import parse_sizes
from roost.worker.gpu.ggml import CHILD
from roost.worker.recipes import gpu_needs
from roost.worker.recipes.facts import Facts, Machine
from roost.worker.recipes.file_facts import read_gguf
from roost.worker.recipes.layouts import GpuSpace
from roost.worker.recipes.memory import estimate_file_memory
from roost.worker.recipes.recipe import recipe_for
from roost.worker.recipes.reported import after_report

pytestmark = pytest.mark.slow
GB = 10**9
CONTEXT_BYTES = 450 * MB
MACHINES = {"the CPU": [], "one card": [24 * GB], "a small card": [6 * GB], "two cards": [8 * GB, 6 * GB]}


async def report_for(spec, path):
    """Return llama.cpp's sizes for a recipe. No size keeps to limits of 0, so nothing is loaded."""
    setup = spec.gpu_setup
    gpus = len(setup.layers_per_gpu) if setup else 0
    spec = replace(
        spec, size_limits=(0,) * (gpus + 1), gpu_setup=setup and replace(setup, split=setup.layers_per_gpu if gpus > 1 else (1,))
    )
    replies, environment = asyncio.Queue(), os.environ | {"CUDA_VISIBLE_DEVICES": ",".join(map(str, range(gpus))) or "-1"}
    child = await ChildProcess.spawn(sandboxed_command(CHILD), replies.put_nowait, replies.put_nowait, environment=environment)
    child.send({**load_command(spec, path, header.read_header(path), 8), "embeds": spec.embeds is None, "key": "", "slot_folder": ""})
    reply = await replies.get()
    await child.kill()
    assert "sizes" in reply, reply
    return parse_sizes(reply["sizes"])


@pytest.mark.parametrize("machine", MACHINES)
@pytest.mark.parametrize("model", REAL_SHAPES)
@pytest.mark.sweep(8)
async def test_a_real_sized_model_is_planned_within_a_tenth_above_the_report(model, machine, tmp_path, install_gpus):
    cards = MACHINES[machine]
    install_gpus(24 * GB, 24 * GB)
    path = write_sparse_model(tmp_path / "m.gguf", REAL_SHAPES[model])
    entry, space = read_model("m", {"source": f"path:{path}"}), GpuSpace(cards, CONTEXT_BYTES) if cards else None
    file = read_gguf(path, entry)

    def intended():
        return recipe_for(entry, Facts(file=file, cache_tokens=32_768), Machine(64 * GB + sum(cards), 64 * GB, space)).spec

    for _ in range(3):  # as a worker does, until the report leaves the placement as it is
        before = intended()
        report = await report_for(before, path)
        file = replace(file, reported=after_report(file, before, report, has_loaded=False))
        if (spec := intended()).gpu_setup == before.gpu_setup:
            break
    assert spec.gpu_setup == before.gpu_setup
    if cards:
        ratios = [(size - CONTEXT_BYTES) / sum(own) for size, own in zip(spec.footprint.gpu_sizes, report, strict=False)]
    else:  # the report lacks the context checkpoints, and the weights that are repacked for the CPU
        checkpoints = estimate_file_memory(file, spec).checkpoints * spec.max_parallel
        ratios = [(spec.memory_bytes - checkpoints) / sum(report[0]._replace(weights=path.stat().st_size))]
    assert all(1 <= ratio <= 1.1 for ratio in ratios), (ratios, report)
    assert not cards or spec.footprint.host_bytes >= sum(report[-1])


async def test_a_load_that_the_estimate_gets_wrong_is_planned_again_before_it_allocates(tmp_path, install_gpus, monkeypatch):
    monkeypatch.setattr(gpu_needs, "_layer_caches", lambda *_: [1] * 30)
    monkeypatch.setattr(memory, "layer_cache_bytes", lambda *_, **__: [1] * 30)
    gpus = install_gpus(SMALL_CARD - 5 * MB, context_bytes=2 * MB)
    with capture_logs() as events:
        async with gpu_worker(tmp_path, llama("a", tmp_path, 30)) as running:
            assert [event async for event in run_on(running.runtime, text_request(model="a", prompt="hello", max_tokens=2))]
            assert 10 * MB < gpus.used(0) <= running.runtime.core.cache.get(Replica("a")).footprint.gpu_bytes
    assert "load_replanned" in [each["event"] for each in events]
    assert not gpus.failures()


async def test_a_file_that_llama_cpp_cannot_size_fails_with_its_reason(tmp_path):
    path = write_tiny_gguf(tmp_path / "m.gguf")
    path.write_bytes(path.read_bytes().replace(b"blk.1.attn_q.", b"blk.1.attn_x."))
    async with gpu_worker(tmp_path, f'[models.m]\nsource = "path:{path}"') as running:
        with pytest.raises(ModelLoadFailed, match=r"blk\.1\.attn_q") as caught:
            await complete(running, "m")
    assert "SIGABRT" not in str(caught.value)


def test_a_tensor_of_a_new_type_has_the_size_that_its_offsets_give(tmp_path):
    kind = gguf.GGMLQuantizationType.NVFP4
    path = write_sparse_model(tmp_path / "m.gguf", Shape("llama", 2, 256, 2, 2, 128, 256, 512), kind)
    sizes = header.read_header(path).tensor_bytes
    assert all(0 <= sizes[each.name] - each.n_bytes <= 64 for each in gguf.GGUFReader(path).tensors)
