"""A preset's start time stands in for a measurement, and measured load times outlive the worker."""

import asyncio
import json

import pytest
from server_worker import complete, eventually, stand_in, worker_with

from roost.worker.engines.command.presets import PRESETS, READ_BYTES_PER_S

GB = 10**9
WEIGHTS = 'source = "path:{}/weights.bin"'


def expected_s(running, name="a"):
    return next(model.load_time_s for model in running.runtime.core.catalogue_models() if model.name == name)


def measured_s(running, name="a"):
    timing = running.reporter.state().timings.get(name)
    return timing.load_time_s if timing else 0.0


def saved_files(folder):
    return sorted(folder.glob("files/measured/loads/*.json"))


def sparse(path, size_bytes):
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        file.truncate(size_bytes)


def entry(folder, more=""):
    return stand_in("a", folder, more=f"{WEIGHTS.format(folder)}\n{more}")


@pytest.fixture
async def first_s(tmp_path):
    """The load time that a worker, which has since stopped, measured for `entry`."""
    sparse(tmp_path / "weights.bin", 1000)
    async with worker_with(tmp_path, entry(tmp_path)) as running:
        assert not measured_s(running)
        await complete(running, "a")
        await eventually(lambda: saved_files(tmp_path))
        return measured_s(running)


@pytest.mark.parametrize("server", ['preset = "vllm"', 'preset = "sglang"', 'command = ["vllm", "serve", "{file}", "--port", "{port}"]'])
async def test_a_batching_server_is_expected_to_take_about_a_minute_which_is_no_measurement(tmp_path, server):
    async with worker_with(tmp_path, f'[models.a]\n{server}\nsource = "hf:org/repo"\noptions.env.HF_HOME = "{tmp_path}"') as running:
        assert 30 <= expected_s(running) <= 120
        assert not measured_s(running)


@pytest.mark.parametrize(("source", "folder"), [("path:{}/model", "model"), ("hf:org/repo@v1", "hub/models--org--repo/snapshots/v1")])
async def test_the_estimate_counts_the_weights_on_disk_and_not_the_reserved_memory(tmp_path, source, folder):
    sparse(tmp_path / folder / "model.safetensors", 16 * GB)
    settings = f'size = "70GB"\noptions.env.HF_HUB_CACHE = "{tmp_path}/hub"\noptions.env.HF_HUB_OFFLINE = "0"'
    async with worker_with(tmp_path, f'[models.a]\npreset = "vllm"\nsource = "{source.format(tmp_path)}"\n{settings}') as running:
        assert expected_s(running) == pytest.approx(PRESETS["vllm"].start_s + 16 * GB / READ_BYTES_PER_S)


async def test_a_restarted_worker_reports_the_load_time_that_it_measured(tmp_path, first_s):
    async with worker_with(tmp_path, entry(tmp_path, "idle_unload_s = 600")) as running:
        assert measured_s(running) == expected_s(running) == first_s > 0


@pytest.mark.parametrize("change", ["source", "command", "args", "preset", "weights"])
@pytest.mark.parametrize("when", ["restart", "reload"])
@pytest.mark.slow
async def test_a_load_time_is_dropped_when_what_determines_it_changes(tmp_path, first_s, change, when):
    def changed():
        if change == "weights":
            sparse(tmp_path / "weights.bin", 2000)
        (tmp_path / "other.bin").symlink_to(tmp_path / "weights.bin")
        return {
            "source": entry(tmp_path).replace("weights.bin", "other.bin"),
            "command": entry(tmp_path).replace('"{port}"', '"{port}", "mb=1"'),
            "args": entry(tmp_path, 'args = ["mb=1"]'),
            "preset": entry(tmp_path, 'preset = "transformers"'),
        }.get(change, entry(tmp_path))

    async with worker_with(tmp_path, changed() if when == "restart" else entry(tmp_path)) as running:
        if when == "reload":
            assert measured_s(running) == first_s
            (tmp_path / "models.toml").write_text(changed())
            await running.reload()
        assert not measured_s(running)


async def test_a_load_that_began_before_a_change_is_not_the_changed_models_load_time(tmp_path):
    sparse(tmp_path / "weights.bin", 1000)
    async with worker_with(tmp_path, entry(tmp_path)) as running:
        request = asyncio.create_task(complete(running, "a"))
        await eventually(lambda: running.runtime.host.is_changing)
        (tmp_path / "models.toml").write_text(entry(tmp_path, 'args = ["mb=1"]'))
        await running.reload()
        request.cancel()  # else the model would restart for it, and that load would count
        await eventually(lambda: running.runtime.core.lifecycle.loads == 1)
        assert not measured_s(running)


@pytest.mark.parametrize(
    "damage", [b"", b"\xff{", b"[]", b"[" * 100_000, -1, float("nan"), 1e300, "9", None], ids=lambda each: repr(each)[:9]
)
@pytest.mark.slow
@pytest.mark.sweep(3)
async def test_a_corrupt_file_costs_only_the_measurement_and_is_replaced(tmp_path, first_s, damage):
    [file] = saved_files(tmp_path)
    content = damage if isinstance(damage, bytes) else json.dumps({**json.loads(file.read_text()), "load_s": damage}).encode()
    file.write_bytes(content)
    async with worker_with(tmp_path, entry(tmp_path)) as running:
        assert not measured_s(running)
        await complete(running, "a")
        await eventually(lambda: file.read_bytes() != content)


async def test_a_newer_file_is_neither_used_nor_overwritten(tmp_path, first_s):
    [file] = saved_files(tmp_path)
    file.write_text(newer := json.dumps({**json.loads(file.read_text()), "version": 2}))
    async with worker_with(tmp_path, entry(tmp_path) + stand_in("b", tmp_path)) as running:
        assert not measured_s(running)
        await complete(running, "a")
        await complete(running, "b")
        await eventually(lambda: len(saved_files(tmp_path)) == 2)
    assert file.read_text() == newer


async def test_a_worker_that_cannot_save_still_serves_and_measures(tmp_path):
    sparse(tmp_path / "files/measured", 0)  # a file in the folder's place stops root too
    async with worker_with(tmp_path, stand_in("a", tmp_path)) as running:
        await complete(running, "a")
        await complete(running, "a")
        assert measured_s(running)


async def test_workers_that_share_a_folder_keep_each_others_measurements(tmp_path):
    catalogue = stand_in("a", tmp_path) + stand_in("b", tmp_path, "mb=1")
    async with worker_with(tmp_path, catalogue) as one, worker_with(tmp_path, catalogue, node_id="w2") as other:
        await asyncio.gather(complete(one, "a"), complete(other, "a"), complete(other, "b"))
        await eventually(lambda: len(saved_files(tmp_path)) == 2)
    async with worker_with(tmp_path, catalogue, node_id="w3") as third:
        assert measured_s(third, "a") in (measured_s(one, "a"), measured_s(other, "a"))
        assert measured_s(third, "b") == measured_s(other, "b") > 0
