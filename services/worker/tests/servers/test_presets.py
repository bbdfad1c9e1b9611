"""The arguments with which presets size a server's memory, context and batch."""

import json
import shutil
import sys

import pytest
from gpu_worker import preset, seen_by
from server_worker import OFFLINE, STAND_IN, complete, eventually, stand_in, worker_with

from roost.cluster.catalogue import parse_catalogue
from roost.worker.engines.command.command_line import batch_size, template_of
from roost.worker.engines.command.cpu_memory import cpu_fraction, visible_ram_bytes

GB = 10**9
VLLM = '[models.a]\npreset = "vllm"\nsource = "hf:org/repo"\n'
MEMORY, CONTEXT, BATCH = "--gpu-memory-utilization", "--max-model-len", "--max-num-seqs"


def spec_of(more):
    return parse_catalogue(VLLM + more, "models.toml").get("a")


def last_value(words, flag):
    return dict(zip(words, words[1:], strict=False)).get(flag)  # noqa: RUF007


@pytest.mark.parametrize(
    ("more", "flag", "value"),
    [
        ("", CONTEXT, "-1"),
        ("limits.context_tokens = 999", CONTEXT, "{context}"),
        ('args = ["--max-model-len", "4k"]', CONTEXT, "4k"),
        ('args = ["--config", "vllm.yaml"]', CONTEXT, None),
        ("", BATCH, "{parallel}"),
        ("", MEMORY, "{cpu_fraction}"),
        ('args = ["--gpu-memory-utilization", "0.3"]', MEMORY, "0.3"),
        ('args = ["--kv_cache_memory_bytes=1G"]', MEMORY, None),
        ("options.env.VLLM_CPU_KVCACHE_SPACE = 4", MEMORY, None),
        ('options.env.CUDA_VISIBLE_DEVICES = "1"', MEMORY, None),
    ],
)
def test_the_vllm_preset_sets_only_what_the_entry_leaves_open(more, flag, value):
    assert last_value(template_of(spec_of(more)).command, flag) == value


@pytest.mark.parametrize(
    ("args", "batch"),
    [([], 64), ([BATCH, "8"], 8), (["--max_num_seqs=8"], 8), ([BATCH, "256"], 64), ([BATCH, "8", "--data-parallel-size", "8"], 64)],
)
def test_a_server_gets_no_more_requests_than_its_arguments_let_it_batch(args, batch):
    spec = spec_of(f"args = {json.dumps(args)}")
    assert batch_size(spec, template_of(spec)) == batch


@pytest.mark.parametrize(("size_gb", "ram_gb"), [(4, 24), (20, 2000), (160, 256), (500, 256)])
def test_the_share_of_ram_leaves_space_for_the_servers_other_processes(size_gb, ram_gb):
    assert min(size_gb, ram_gb) / 2 < cpu_fraction(size_gb * GB, ram_gb * GB) * ram_gb < min(size_gb, ram_gb) - 1


@pytest.mark.parametrize(("limit", "visible"), [("max", 2048_000), ("9000000", 2048_000), ("5000", 5000)])
def test_the_share_refers_to_one_numa_node_or_a_lower_container_limit(tmp_path, limit, visible):
    files = {f"devices/system/node/node{node}/meminfo": f"Node {node} MemTotal:  {node}000 kB\n" for node in (1, 2)}
    for name, text in {**files, "fs/cgroup/memory.max": f"{limit}\n"}.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    assert visible_ram_bytes(tmp_path) == visible


@pytest.mark.parametrize(
    ("entry", "parallel"),
    [
        ('source = "http://host/v1"', 64),
        ('command = ["x", "{port}"]', 64),
        ('command = ["x", "{port}", "{parallel}"]', 16),
        ('command = ["x", "{port}"]\nlimits.parallel = 16', 16),
    ],
)
def test_other_servers_get_64_requests_unless_that_would_change_their_arguments(entry, parallel):
    assert parse_catalogue(f"[models.a]\n{entry}", "models.toml").get("a").max_parallel == parallel


async def test_a_size_that_was_measured_under_the_former_default_still_counts(tmp_path):
    async with worker_with(tmp_path, stand_in("a", tmp_path, size="90MB", more="limits.parallel = 16")) as running:
        await complete(running, "a")
        await eventually(lambda: size_of(running) < 50_000_000)
    async with worker_with(tmp_path, stand_in("a", tmp_path, size="90MB")) as running:
        assert size_of(running) < 50_000_000


def vllm_stand_in(folder):
    """Return an entry for the preset whose program is the stand-in server. With LoRA enabled, it takes 40 MB more."""
    program = folder / "vllm"
    program.write_text(f'#!/bin/sh\ncase "$*" in *--enable-lora*) more=mb=40;; esac\nexec {sys.executable} -I -S {STAND_IN} 0 $more "$@"\n')
    program.chmod(0o755)
    return f'{VLLM}size = "90MB"\noptions.program = "{program}"\n{OFFLINE}\n'


def size_of(running):
    return running.runtime.core.catalogue.get("a").memory_bytes


async def test_a_measurement_does_not_shift_the_share_of_the_next_start(tmp_path):
    shares = []
    async with worker_with(tmp_path, vllm_stand_in(tmp_path)) as running:
        for _ in range(2):
            shares.append(last_value(json.loads(await complete(running, "a"))["argv"], MEMORY))
            await eventually(lambda: size_of(running) < 50_000_000)
            await running.runtime.unload("a")
    assert shares == [f"{cpu_fraction(90_000_000, visible_ram_bytes()):.6f}"] * 2


async def test_a_size_that_was_measured_with_adapters_ends_with_them(tmp_path):
    base = vllm_stand_in(tmp_path)
    async with worker_with(tmp_path, f'{base}[models.tuned]\nbase = "a"\nsource = "hf:org/adapter"\n') as running:
        await complete(running, "a")
        await eventually(lambda: 40_000_000 < size_of(running) < 90_000_000)
        (tmp_path / "models.toml").write_text(base)
        await running.reload()
        await running.runtime.unload("a")
        await complete(running, "a")
        await eventually(lambda: size_of(running) < 40_000_000)
    async with worker_with(tmp_path, base) as running:
        assert size_of(running) < 40_000_000


@pytest.mark.slow
@pytest.mark.parametrize("name", ["org/repo", "org/repo@v2"])
async def test_transformers_is_started_and_asked_with_the_revision(tmp_path, name):
    async with worker_with(tmp_path, preset("a", tmp_path, "transformers", source=f"hf:{name}")) as running:
        seen = await seen_by(running, "a")
    assert (last_value(seen["argv"], "serve"), seen["model"]) == (name, name)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "rank", "passed"), [("vllm", 4, "8"), ("vllm", 48, "64"), ("vllm", 320, "320"), ("sglang", 48, "48")])
async def test_the_highest_lora_rank_is_one_that_the_server_accepts(tmp_path, kind, rank, passed):
    base = preset("a", tmp_path, kind, f"options.max_lora_rank = {rank}")
    async with worker_with(tmp_path, f'{base}[models.tuned]\nbase = "a"\nsource = "hf:org/adapter"\n') as running:
        assert last_value((await seen_by(running, "a"))["argv"], "--max-lora-rank") == passed


@pytest.mark.slow
@pytest.mark.parametrize("is_linked", [False, True])
async def test_a_server_finds_the_tools_of_its_own_environment_first(tmp_path, monkeypatch, is_linked):
    own, other = tmp_path / "venv/bin", tmp_path / "bin"
    for folder in (own, other):
        folder.mkdir(parents=True)
        (folder / "ninja").touch(0o755)
    (own.parent / "pyvenv.cfg").touch()
    (other / "program").symlink_to(own / "program")
    monkeypatch.setenv("PATH", str(other), prepend=":")
    entry = preset("a", own, "sglang")
    async with worker_with(tmp_path, entry.replace(f"{own}/", "") if is_linked else entry) as running:
        assert shutil.which("ninja", path=(await seen_by(running, "a"))["env"]["PATH"]) == str(own / "ninja")
