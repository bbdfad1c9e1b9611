"""What the failures and the stated KV caches of a sized server teach."""

import json
from dataclasses import replace
from itertools import pairwise
from types import SimpleNamespace

import psutil
import pytest
from hub_folders import GB, LLAMA_8B, TOKEN_BYTES

from roost.cluster.model_spec import ModelSpec
from roost.cluster.models.auto_size import AutoSize
from roost.worker.engines.command.command_line import template_of
from roost.worker.engines.command.families.hub_model import hub_model_of
from roost.worker.engines.context import MemoryUse
from roost.worker.gpu.shares import on_unified_memory
from roost.worker.recipes.facts import NO_FINDINGS, Facts, Machine, ServerRam
from roost.worker.recipes.layouts import GpuSpace
from roost.worker.recipes.recipe import recipe_for
from roost.worker.recipes.servers.findings import StatedStart, after_failure, after_start


def recipe(findings=NO_FINDINGS):
    entry = ModelSpec("m", "command", "hf:some/model", context_tokens=0, max_parallel=64, preset="vllm")
    model = hub_model_of("vllm", "hf:some/model", {"config.json": json.dumps(LLAMA_8B).encode()}, 16 * GB)
    facts = Facts(ram=ServerRam(0, MemoryUse(0)), model=model, findings=findings)
    return recipe_for(entry, facts, Machine(2000 * GB, 100 * GB, GpuSpace([80 * GB], 450_000_000)))


def started(findings, tokens=0, *, more_bytes=0, token_bytes=TOKEN_BYTES, unavailable_bytes=0):
    """Start a server that is planned for `tokens`, and needs `more_bytes` than its first estimate. Return the findings and its cache."""
    sizing = recipe(findings).sizing
    size_bytes = sizing.at(tokens).size_bytes
    stated = ((size_bytes or sizing.whole_bytes) - recipe().sizing.fixed_bytes - more_bytes) // token_bytes
    return after_start(findings, StatedStart(sizing, size_bytes, stated, min(stated, 131_072), unavailable_bytes=unavailable_bytes)), stated


@pytest.mark.parametrize(
    "output",
    [
        "OSError: the hub cannot be reached",
        "OSError: [Errno 28] No space left on device",
        "RuntimeError: unable to allocate shared memory(shm) for file",
        "(EngineCore pid=7) WARNING 01-09 10:00:00 [tuner.py:1] out of memory in a trial\nImportError: no module named x",
    ],
)
def test_a_failure_that_names_no_memory_is_tried_once_more_with_the_same_size(output):
    findings, change = after_failure(NO_FINDINGS, recipe().spec, output)
    assert change
    assert recipe(findings).holding == recipe().holding
    assert after_failure(findings, recipe().spec, output) == (findings, "")
    assert recipe(started(findings)[0]).holding == recipe().holding


@pytest.mark.parametrize(
    "output",
    [
        "torch.OutOfMemoryError: CUDA out of memory.",
        "ValueError: No available memory for the cache blocks.",
        "ValueError: Cannot auto-fit max_model_len: not enough GPU memory available",
        "(16.0 GiB KV cache is needed, which is larger than the available KV cache memory (4.0 GiB).",
        "RuntimeError: Not enough memory. Please try to increase --mem-fraction-static.",
        "on kv cache allocation is less than requested memory for kv (-0.71/1.9 GiB).",
        "of CPU memory reserved for it on node 0, leaving none for the KV cache.",
    ],
)
def test_a_lack_of_memory_gets_whole_gpus(output):
    assert recipe(after_failure(NO_FINDINGS, recipe().spec, output)[0]).takes_whole_gpus


def test_memory_that_others_have_taken_gets_whole_gpus_only_if_it_happens_again():
    output = "ValueError: Free memory on device cuda:0 on startup is less than desired GPU memory utilization"
    first, _ = after_failure(NO_FINDINGS, recipe().spec, output)
    second, _ = after_failure(first, recipe().spec, output)
    assert [recipe(each).takes_whole_gpus for each in (first, second)] == [False, True]
    assert recipe(started(second)[0]).holding.size_bytes == pytest.approx(recipe().holding.size_bytes, rel=0.001)


def test_a_cache_that_is_small_for_lack_of_free_memory_teaches_nothing():
    assert recipe(started(NO_FINDINGS, more_bytes=3 * GB, unavailable_bytes=3 * GB)[0]).holding == recipe().holding


@pytest.mark.parametrize(("first_tokens", "second_tokens"), [(0, 100_000), (200_000, 0)])
@pytest.mark.parametrize(("more_bytes", "factor"), [(3 * GB, 1), (0, 3), (2 * GB, 2), (0, 0.5)])
def test_two_starts_tell_a_fixed_error_from_one_per_token(first_tokens, second_tokens, more_bytes, factor):
    truth = {"more_bytes": more_bytes, "token_bytes": round(factor * TOKEN_BYTES)}
    findings, _ = started(NO_FINDINGS, first_tokens, **truth)
    findings, _ = started(findings, second_tokens, **truth)
    for tokens in (32_768, 120_000):
        assert started(findings, tokens, **truth)[1] == pytest.approx(tokens, rel=0.02)


@pytest.fixture
def unified(monkeypatch):
    """A machine with 128 GB of unified memory, of which neighbours hold half."""
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(total=128 * GB, available=64 * GB))
    return Machine(100 * GB, 100 * GB, has_unified_memory=True, unified_bytes=128 * GB)


@pytest.mark.parametrize(("preset", "flag", "of_gb"), [("vllm", "--gpu-memory-utilization", 128), ("sglang", "--mem-fraction-static", 64)])
def test_a_stated_fraction_of_unified_memory_is_a_size(unified, preset, flag, of_gb):
    entry = ModelSpec("m", "command", "hf:some/model", preset=preset, args=(flag, "0.3"))
    planned = recipe_for(entry, Facts(ram=ServerRam(0, MemoryUse(0))), unified)
    assert 0.3 * 128 * GB < planned.holding.size_bytes < 50 * GB
    spec = on_unified_memory(planned.spec, planned.allowed_bytes)
    given = dict(pairwise(template_of(spec).command))[flag].format(gpu_fraction=spec.gpu_setup.fraction)
    assert float(given) * of_gb == pytest.approx(0.3 * 128)


def test_on_unified_memory_sglangs_buffers_are_outside_its_share_but_within_its_size(unified):
    size = AutoSize(8192, 20 * GB, 3 * GB, 0, 8192, 8192, 1024)
    shares = {}
    for preset, of_bytes in (("vllm", 128 * GB), ("sglang", 64 * GB)):
        spec = ModelSpec("m", "command", "hf:some/model", preset=preset, auto_size=size)
        shares[preset] = on_unified_memory(spec, size.size_bytes).gpu_setup.fraction * of_bytes
    assert shares["sglang"] + size.buffer_bytes == pytest.approx(shares["vllm"])


def test_memory_that_was_added_in_vain_is_given_up():
    findings = replace(NO_FINDINGS, extra_bytes=4 * GB)
    for _ in range(6):
        findings, tokens = started(findings)
        assert tokens >= 32_768
    assert findings.extra_bytes < 0.5 * GB


def test_memory_that_a_failure_has_shown_to_be_needed_stays():
    findings, _ = after_failure(NO_FINDINGS, recipe().spec, "ValueError: max_num_seqs (64) exceeds available Mamba cache blocks (40).")
    for _ in range(4):
        findings = started(findings)[0].sizes_only()
    assert recipe(findings).holding.size_bytes > 1.15 * recipe().holding.size_bytes


@pytest.mark.parametrize("tokens", [0, 300_000])
@pytest.mark.parametrize("has_restarted", [False, True])
def test_a_start_that_bears_out_the_first_estimate_removes_a_wrong_correction_at_once(tokens, has_restarted):
    misled, _ = started(NO_FINDINGS, 81_152, more_bytes=8 * GB)
    findings, _ = started(misled.sizes_only() if has_restarted else misled, tokens, more_bytes=GB // 4)
    assert recipe(findings).holding.size_bytes == pytest.approx(recipe().holding.size_bytes + GB // 4, rel=0.001)
