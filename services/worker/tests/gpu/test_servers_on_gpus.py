"""Stand-in servers on stand-in GPUs, with default settings. The verdicts come from the GPUs' own ledger."""

import asyncio

import pytest
from gpu_worker import CARD, SMALL_CARD, footprint, gpu_worker, holders, pool, preset, seen_by, server
from one_call import run_on, text_request
from server_worker import complete, eventually, processes_of, ready, stand_in
from stand_in_gpus import MB, gpu_uuid
from structlog.testing import capture_logs
from tiny_gguf import write_tiny_gguf

from roost.cluster.errors import ModelLoadFailed, ModelTooLarge
from roost.worker.gpu.monitor import GpuMonitor

pytestmark = pytest.mark.slow
with_and_without_pids = pytest.mark.parametrize("hides_pids", [False, True], ids=["visible pids", "hidden pids"])


def is_counted(running, card, megabytes):
    return megabytes * MB <= pool(running, card).used_bytes <= 1.03 * megabytes * MB


def value_of(flag, seen):
    return float(seen["argv"][seen["argv"].index(flag) + 1])


# --- choosing cards ---


async def test_concurrent_loads_get_a_gpu_each_and_a_two_gpu_model_evicts_from_exactly_two(tmp_path, server_gpus):
    gpus = server_gpus(*[CARD] * 4)
    catalogue = "".join(server(name, tmp_path, 60) for name in "abcd") + server("wide", tmp_path, 140, more="gpus = 2")
    async with gpu_worker(tmp_path, catalogue) as running:
        await asyncio.gather(*(complete(running, name) for name in "abcd"))
        assert [gpus.used(card) for card in range(4)] == [65 * MB] * 4
        await complete(running, "a")
        await complete(running, "c")
        await complete(running, "wide")
        assert ready(running) == {"a", "c", "wide"}
        assert sorted(gpus.used(card) for card in range(4)) == [65 * MB, 65 * MB, 75 * MB, 75 * MB]
    assert not gpus.failures()


@pytest.mark.parametrize(
    ("setting", "names", "first_card"),
    [
        (None, ["gpu0", "gpu1", "gpu2.0", "gpu2.1"], 0),
        ("1,0", ["gpu1", "gpu0"], 1),
        (gpu_uuid(1), ["gpu1"], 1),
        (gpu_uuid(1)[:7], ["gpu1"], 1),
        ("MIG-00020001", ["gpu2.1"], 3),
        ("1,7,0", ["gpu1"], 1),
        ("", [], None),
        ("none", [], None),
    ],
)
async def test_only_the_visible_gpus_are_reported_and_used(tmp_path, server_gpus, monkeypatch, setting, names, first_card):
    gpus = server_gpus(CARD, CARD, [CARD, CARD])
    if setting is not None:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", setting)
    async with gpu_worker(tmp_path, server("a", tmp_path, 60)) as running:
        await complete(running, "a")
        assert [each.name for each in running.reporter.state().pools[1:]] == names
        assert [card for card in range(4) if gpus.used(card)] == ([] if first_card is None else [first_card])


async def test_utilization_is_that_of_the_visible_gpus(tmp_path, server_gpus, monkeypatch):
    server_gpus(*[CARD] * 4)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,3")
    async with gpu_worker(tmp_path, server("a", tmp_path, 1)) as running:
        assert running.reporter.state().gpu_utilization == pytest.approx(0.35)


async def test_a_model_is_not_split_across_mig_instances(tmp_path, server_gpus):
    server_gpus([CARD, CARD])
    async with gpu_worker(tmp_path, preset("a", tmp_path, "vllm", 'size = "140MB"')) as running:
        with pytest.raises(ModelTooLarge):
            await complete(running, "a")


async def test_an_entry_that_names_its_own_gpu_is_counted_there(tmp_path, server_gpus):
    gpus = server_gpus(CARD, CARD)
    catalogue = server("own", tmp_path, 60, more='options.env.CUDA_VISIBLE_DEVICES = "1"') + server("a", tmp_path, 60)
    async with gpu_worker(tmp_path, catalogue) as running:
        await complete(running, "own")
        await eventually(lambda: pool(running, 1).other_bytes == 65 * MB)
        await complete(running, "a")
        assert (ready(running), gpus.used(0), gpus.used(1)) == ({"own", "a"}, 65 * MB, 65 * MB)


@pytest.mark.parametrize(("more", "settings"), [("gpus = 0", {}), ("", {"gpu_share": 0})])
async def test_a_server_that_is_kept_off_the_gpus_sees_none(tmp_path, server_gpus, more, settings):
    gpus = server_gpus(CARD)
    async with gpu_worker(tmp_path, server("a", tmp_path, 60, more=more), **settings) as running:
        await complete(running, "a")
        assert gpus.used(0) == 0


@pytest.mark.parametrize(("cards", "wanted"), [(0, 1), (1, 2)])
async def test_a_model_that_states_more_gpus_than_the_worker_has_is_rejected(tmp_path, server_gpus, cards, wanted):
    server_gpus(*[CARD] * cards)
    async with gpu_worker(tmp_path, server("a", tmp_path, 10, more=f"gpus = {wanted}")) as running:
        with pytest.raises(ModelTooLarge) as caught:
            await complete(running, "a")
        assert caught.value.budget_bytes == 0
        assert not processes_of(tmp_path)


async def test_a_gpu_that_shares_the_hosts_memory_makes_no_pool_and_stays_visible(tmp_path, server_gpus):
    server_gpus(0)
    async with gpu_worker(tmp_path, stand_in("a", tmp_path, more="gpus = 1")) as running:
        assert "CUDA_VISIBLE_DEVICES" not in (await seen_by(running, "a"))["env"]
        assert running.reporter.state().pools == ()


# --- limits ---


async def test_the_memory_flag_limits_the_total_of_all_gpus(tmp_path, server_gpus):
    gpus = server_gpus(CARD, CARD)
    async with gpu_worker(tmp_path, server("a", tmp_path, 70) + server("b", tmp_path, 70), memory="130MB") as running:
        await complete(running, "a")
        await complete(running, "b")
        assert gpus.used(0) + gpus.used(1) == 75 * MB
        assert running.reporter.state().memory_capacity_bytes == 130 * MB


async def test_the_gpu_share_limits_each_gpu(tmp_path, server_gpus):
    gpus = server_gpus(CARD)
    catalogue = server("a", tmp_path, 30) + server("b", tmp_path, 30) + server("large", tmp_path, 60)
    async with gpu_worker(tmp_path, catalogue, gpu_share=0.5) as running:
        await complete(running, "a")
        await complete(running, "b")
        assert gpus.used(0) == 35 * MB
        with pytest.raises(ModelTooLarge) as caught:
            await complete(running, "large")
        assert caught.value.budget_bytes == 50 * MB


@with_and_without_pids
async def test_another_programs_memory_moves_models_away_until_it_is_given_back(tmp_path, server_gpus, hides_pids):
    gpus = server_gpus(CARD, CARD, hides_pids=hides_pids)
    async with gpu_worker(tmp_path, server("a", tmp_path, 60) + server("b", tmp_path, 60)) as running:
        gpus.take(0, 50 * MB)
        for model in "ab":
            await complete(running, model)
            assert (gpus.used(0), gpus.used(1), ready(running)) == (50 * MB, 65 * MB, {model})
        gpus.take(0, 0)
        await eventually(lambda: pool(running, 0).other_bytes == 0)
        await complete(running, "a")
        assert (gpus.used(0), gpus.used(1)) == (65 * MB, 65 * MB)
    assert not gpus.failures()


async def test_a_measured_model_is_rejected_while_another_program_leaves_too_little(tmp_path, server_gpus):
    gpus = server_gpus(CARD)
    async with gpu_worker(tmp_path, server("a", tmp_path, 60)) as running:
        await complete(running, "a")
        await running.runtime.unload("a")
        gpus.take(0, 50 * MB)
        await eventually(lambda: pool(running, 0).other_bytes == 50 * MB)
        with pytest.raises(ModelTooLarge):
            await complete(running, "a")
        gpus.take(0, 0)
        await eventually(lambda: pool(running, 0).other_bytes == 0)
        await complete(running, "a")
    assert not gpus.failures()


async def test_a_model_that_filled_its_gpu_loads_again(tmp_path, server_gpus):
    gpus = server_gpus(80_000 * MB)
    async with gpu_worker(tmp_path, server("a", tmp_path, 79_900, stated_mb=0)) as running:
        for _ in range(2):
            await complete(running, "a")
            await running.runtime.unload("a")
    assert not gpus.failures()


# --- measuring ---


@with_and_without_pids
async def test_sizes_are_measured_so_that_models_of_unknown_size_share_a_gpu(tmp_path, server_gpus, hides_pids):
    gpus = server_gpus(CARD, hides_pids=hides_pids)
    gpus.take(0, 10 * MB)
    async with gpu_worker(tmp_path, server("a", tmp_path, 20, stated_mb=0) + server("b", tmp_path, 30, stated_mb=0)) as running:
        await complete(running, "a", "vram=10")  # as a server that allocates on its first request
        await eventually(lambda: is_counted(running, 0, 35))
        await complete(running, "b")
        assert ready(running) == {"b"}
        await eventually(lambda: is_counted(running, 0, 35))
        await complete(running, "a")
        assert gpus.used(0) == (10 + 35 + 25) * MB
        await eventually(lambda: pool(running, 0).other_bytes == 10 * MB)


@with_and_without_pids
async def test_memory_that_a_model_takes_later_is_counted_and_comes_back_with_it(tmp_path, server_gpus, hides_pids):
    gpus = server_gpus(CARD, hides_pids=hides_pids)
    async with gpu_worker(tmp_path, server("a", tmp_path, 20) + server("b", tmp_path, 30)) as running:
        await complete(running, "a")
        await eventually(lambda: is_counted(running, 0, 25))
        await complete(running, "a", "vram=20")
        await eventually(lambda: pool(running, 0).used_bytes + pool(running, 0).other_bytes >= 45 * MB)
        await running.runtime.unload("a")
        assert (pool(running, 0).used_bytes, pool(running, 0).other_bytes, gpus.used(0)) == (0, 0, 0)


async def test_a_model_is_measured_truly_beside_models_that_could_not_be_measured(tmp_path, server_gpus, monkeypatch):
    server_gpus(2 * CARD, hides_pids=True)
    catalogue = "".join(server(name, tmp_path, 5, stated_mb=25) for name in "ab") + server("c", tmp_path, 60, stated_mb=30)
    read = GpuMonitor.sample
    monkeypatch.setattr(GpuMonitor, "sample", lambda _: asyncio.sleep(0))  # so both loads begin before either ends
    async with gpu_worker(tmp_path, catalogue) as running:
        await asyncio.gather(complete(running, "a"), complete(running, "b"))
        monkeypatch.setattr(GpuMonitor, "sample", read)
        await complete(running, "c")
        await running.runtime.unload("c")
        assert 65 * MB <= footprint(running, "c").gpu_bytes <= 67 * MB


async def test_the_next_load_waits_for_memory_that_comes_back_late(tmp_path, server_gpus, monkeypatch):
    gpus = server_gpus(CARD)
    monkeypatch.setattr("roost.worker.gpu.monitor.RELEASE_TIMEOUT_S", 1e6)
    async with gpu_worker(tmp_path, server("a", tmp_path, 60) + server("b", tmp_path, 60)) as running:
        await complete(running, "a")
        gpus.delay_release()
        second = asyncio.create_task(complete(running, "b"))
        await eventually(lambda: not processes_of(tmp_path))
        await asyncio.wait({second}, timeout=0.5)  # a load that did not wait has time to fail
        assert (second.done(), gpus.used(0), processes_of(tmp_path)) == (False, 65 * MB, [])
        gpus.release()
        await second
    assert not gpus.failures()


async def test_memory_that_does_not_come_back_counts_as_another_programs(tmp_path, server_gpus, monkeypatch):
    gpus = server_gpus(CARD)
    monkeypatch.setattr("roost.worker.gpu.monitor.RELEASE_TIMEOUT_S", 0.1)
    async with gpu_worker(tmp_path, server("a", tmp_path, 60)) as running:
        await complete(running, "a")
        gpus.delay_release()
        await running.runtime.unload("a")
        assert (pool(running, 0).used_bytes, pool(running, 0).other_bytes) == (0, 65 * MB)


async def test_models_swap_while_nvml_fails_and_readings_resume_afterwards(tmp_path, server_gpus):
    gpus = server_gpus(CARD)
    with capture_logs() as logs:
        async with gpu_worker(tmp_path, server("a", tmp_path, 60) + server("b", tmp_path, 60)) as running:
            await complete(running, "a")
            gpus.set_unreadable(is_unreadable=True)
            await complete(running, "b")
            assert (ready(running), pool(running, 0).utilization) == ({"b"}, None)
            gpus.take(0, 20 * MB)
            gpus.set_unreadable(is_unreadable=False)
            await eventually(lambda: pool(running, 0).other_bytes == 20 * MB and is_counted(running, 0, 65))
    warnings = [line["why"] for line in logs if line["event"] == "gpu_unreadable"]
    assert 1 <= len(warnings) <= 3  # not one per reading; a reading that began before the fault, or timed out, can cause another
    assert gpus.failures() == []


# --- out of memory ---


@with_and_without_pids
async def test_an_out_of_memory_load_evicts_retries_once_and_corrects_the_size(tmp_path, server_gpus, hides_pids):
    gpus = server_gpus(CARD, hides_pids=hides_pids)
    async with gpu_worker(tmp_path, server("a", tmp_path, 40) + server("understated", tmp_path, 70, stated_mb=20)) as running:
        await complete(running, "a")
        await complete(running, "understated")
        assert (ready(running), gpus.used(0), gpus.failures()) == ({"understated"}, 75 * MB, [0])
        for model in ("a", "understated"):
            await complete(running, model)
            assert ready(running) == {model}
    assert gpus.failures() == [0]


async def test_a_retry_leaves_the_other_gpus_alone_and_keeps_a_pin(tmp_path, server_gpus):
    gpus = server_gpus(CARD, CARD)
    catalogue = server("a", tmp_path, 40) + server("b", tmp_path, 40) + server("understated", tmp_path, 70, stated_mb=20)
    async with gpu_worker(tmp_path, catalogue) as running:
        await complete(running, "a")
        await complete(running, "b")
        await running.runtime.load("understated", is_pinned=True)
        assert sorted([gpus.used(0), gpus.used(1)]) == [45 * MB, 75 * MB]
        assert running.runtime.unpin("understated")


async def test_a_second_out_of_memory_load_fails_with_the_cause(tmp_path, server_gpus):
    gpus = server_gpus(CARD)
    async with gpu_worker(tmp_path, server("huge", tmp_path, 120, stated_mb=20) + server("a", tmp_path, 80)) as running:
        with pytest.raises(ModelLoadFailed, match="out of memory on gpu0"):
            await complete(running, "huge")
        assert (gpus.failures(), pool(running, 0).used_bytes) == ([0, 0], 0)
        await complete(running, "a")


async def test_the_retry_is_not_delayed_by_an_earlier_crash(tmp_path, server_gpus, monkeypatch):
    gpus = server_gpus(CARD)
    monkeypatch.setattr("roost.worker.engines.command.crash_backoff.FIRST_DELAY_S", 60)
    flag = tmp_path / "is_broken"
    flag.touch()
    entry = server("b", tmp_path, 70, stated_mb=20).replace(
        "command = [", f'command = ["sh", "-c", "! test -e $0 && exec \\"$@\\"", "{flag}", '
    )
    async with gpu_worker(tmp_path, server("a", tmp_path, 40) + entry) as running:
        await complete(running, "a")
        with pytest.raises(ModelLoadFailed):
            await complete(running, "b")
        assert ready(running) == {"a"}  # a failure of another kind evicts nothing
        flag.unlink()
        await complete(running, "b")
    assert gpus.failures() == [0]


# --- presets ---


@pytest.mark.parametrize(("kind", "size_flag"), [("vllm", "--tensor-parallel-size"), ("sglang", "--tp-size")])
async def test_a_preset_gets_its_gpu_count_and_the_same_memory_at_each_load(tmp_path, server_gpus, kind, size_flag):
    gpus = server_gpus(*[CARD] * 3)
    async with gpu_worker(tmp_path, preset("a", tmp_path, kind, 'size = "140MB"')) as running:
        for _ in range(3):
            seen = await seen_by(running, "a")
            assert value_of(size_flag, seen) == 2
            assert [gpus.used(card) for card in range(3)] == pytest.approx([75 * MB, 75 * MB, 0], rel=0.06)
            await running.runtime.unload("a")
            await running.reload()


@pytest.mark.parametrize("has_file", [False, True])
async def test_a_preset_without_a_size_reserves_what_the_gpu_offers_at_each_load(tmp_path, server_gpus, has_file):
    gpus = server_gpus(CARD)
    (tmp_path / "weights").write_bytes(b"x" * MB)
    source = f"path:{tmp_path / 'weights'}" if has_file else "hf:some/model"
    async with gpu_worker(tmp_path, preset("a", tmp_path, "vllm", source=source)) as running:
        for other_mb, fraction in [(0, 0.87), (0, 0.87), (40, 0.47), (0, 0.87)]:
            gpus.take(0, other_mb * MB)
            await eventually(lambda: pool(running, 0).other_bytes == gpus.used(0))
            assert footprint(running, "a").gpu_bytes > fraction * CARD
            assert value_of("--gpu-memory-utilization", await seen_by(running, "a")) == fraction
            await running.runtime.unload("a")
    assert not gpus.failures()


async def test_the_llama_cpp_preset_gets_the_layers_that_fit_and_its_split(tmp_path, server_gpus):
    server_gpus(SMALL_CARD, SMALL_CARD)
    files = {name: write_tiny_gguf(tmp_path / f"{name}.gguf", blocks=blocks) for name, blocks in {"small": 2, "large": 80}.items()}
    limits = "limits = { context_tokens = 512, parallel = 4 }"
    catalogue = "".join(preset(name, tmp_path, "llama.cpp", limits, f"path:{file}") for name, file in files.items())
    async with gpu_worker(tmp_path, catalogue) as running:
        small, large = await seen_by(running, "small"), await seen_by(running, "large")
    assert (small["env"]["CUDA_VISIBLE_DEVICES"], set(large["env"]["CUDA_VISIBLE_DEVICES"].split(","))) == ("0", {"0", "1"})
    assert value_of("--n-gpu-layers", small) > 2
    assert 45 < value_of("--n-gpu-layers", large) < 2 * SMALL_CARD / 680_000
    first, second = map(int, large["argv"][large["argv"].index("--tensor-split") + 1].split(","))
    assert (first + second, abs(first - second) <= 1) == (value_of("--n-gpu-layers", large), True)


# --- reloads and cancellation ---


async def test_a_changed_entry_does_not_get_the_measurements_of_the_process_that_still_runs(tmp_path, server_gpus):
    gpus = server_gpus(CARD)
    async with gpu_worker(tmp_path, server("a", tmp_path, 70) + server("b", tmp_path, 40)) as running:
        await complete(running, "a")
        busy = run_on(running.runtime, text_request(model="a", prompt="hello"))
        await anext(busy)
        (tmp_path / "models.toml").write_text(server("a", tmp_path, 10) + server("b", tmp_path, 40))
        await running.reload()
        gpus.take(0, 2 * MB)
        await eventually(lambda: pool(running, 0).other_bytes == 2 * MB)
        assert pool(running, 0).used_bytes >= 75 * MB
        await busy.aclose()
        await complete(running, "b")
        await complete(running, "a")
        assert gpus.used(0) == (2 + 45 + 15) * MB
    assert not gpus.failures()


async def test_a_cancelled_load_gives_its_memory_back(tmp_path, server_gpus):
    gpus = server_gpus(CARD)
    async with gpu_worker(tmp_path, server("slow", tmp_path, 60, "never_ready") + server("a", tmp_path, 80)) as running:
        request = asyncio.create_task(complete(running, "slow"))
        await eventually(lambda: gpus.used(0))
        request.cancel()
        await asyncio.wait({request})
        await complete(running, "a")
        gpus.take(0, 10 * MB)
        await eventually(lambda: pool(running, 0).other_bytes == 10 * MB and is_counted(running, 0, 85))
        assert len(holders(gpus)[0]) == 1
    assert not gpus.failures()


async def test_a_load_that_times_out_gives_its_memory_back(tmp_path, server_gpus):
    gpus = server_gpus(CARD)
    async with gpu_worker(tmp_path, server("slow", tmp_path, 60, "never_ready"), load_timeout_s=1) as running:
        with pytest.raises(ModelLoadFailed):
            await complete(running, "slow")
        assert (gpus.used(0), pool(running, 0).used_bytes, pool(running, 0).other_bytes) == (0, 0, 0)
