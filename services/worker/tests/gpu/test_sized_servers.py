"""vLLM and SGLang entries without a `size`. The servers and the GPUs are stand-ins."""

import asyncio
import json
from itertools import pairwise

import pytest
from gpu_worker import gpu_worker, holders, pool
from hang_timeout import HANG_TIMEOUT_S
from hub_folders import GB, unsized
from one_call import run_on, text_request
from server_worker import complete, eventually, ready
from stand_in_gpus import StandInGpus
from structlog.testing import capture_logs

from roost.cluster.errors import InvalidField, ModelLoadFailed
from roost.cluster.models.tiers import StorageTier
from roost.cluster.replica import Replica
from roost.v1.messages_pb2 import WorkerLoadReport
from roost.worker.control.resources import card_supply

pytestmark = pytest.mark.slow


@pytest.fixture
def cards(tmp_path, monkeypatch):
    def install(count=1, size_gb=80, **settings):
        return StandInGpus(tmp_path / "gpus", [size_gb * GB] * count, llama_cpp=False, **settings).install(monkeypatch)

    return install


def worker(folder, catalogue, **settings):
    return gpu_worker(folder, catalogue, **{"host_memory": "20GB", "vllm_spare": False, **settings})


def many(folder, names="abcde", **changes):
    return "".join(unsized(name, folder, **changes) for name in names)


async def ask(running, model, words=1, word="word"):
    seen = json.loads(await complete(running, model, f"{word} " * words))
    return seen | {"flags": dict(pairwise(seen["argv"]))}


def fraction(seen):
    """Return the share that a server was given. It is 1 if vLLM may choose."""
    return float(seen["flags"].get("--gpu-memory-utilization", 1))


def listed(running, model):
    return next(each for each in running.runtime.core.catalogue_models() if each.name == model)


async def test_models_take_whole_cards_while_there_are_enough(tmp_path, cards):
    cards(2)
    async with worker(tmp_path, many(tmp_path, "ab")) as running:
        assert [fraction(await ask(running, name)) for name in "ab"] == [1, 1]


async def test_a_first_start_counts_the_cards_of_a_worker_that_has_only_just_joined(tmp_path, cards, monkeypatch):
    async def list_peers(_):
        return {"other": WorkerLoadReport(pools=[{}, {"capacity_bytes": 80 * GB}])}

    cards()
    monkeypatch.setattr(card_supply, "CHECK_S", HANG_TIMEOUT_S)
    async with worker(tmp_path, many(tmp_path, "ab")) as running:
        running.runtime.preparation.others._list_peers = list_peers
        assert fraction(await ask(running, "a")) == 1


@pytest.mark.parametrize("kind", ["vllm", "sglang"])
async def test_models_share_a_card_when_they_must(tmp_path, cards, kind):
    gpus = cards()
    async with worker(tmp_path, many(tmp_path, kind=kind, takes_gb=16.2)) as running:
        pids = [(await ask(running, name))["pid"] for name in "abcabc"]
        assert (ready(running), len(set(pids))) == ({"a", "b", "c"}, 3)
        assert listed(running, "a").context_tokens == listed(running, "e").context_tokens == 131_072
    assert not gpus.failures()


async def test_a_small_catalogue_shares_out_the_whole_card(tmp_path, cards):
    cards()
    async with worker(tmp_path, many(tmp_path, "ab")) as running:
        assert min([(await ask(running, name))["cache_tokens"] for name in "ab"]) > 131_072
        assert ready(running) == {"a", "b"}


@pytest.mark.parametrize("word", ["word", "a"], ids=["estimated", "rejected first"])
async def test_a_long_prompt_makes_a_server_grow_and_its_size_outlasts_the_worker(tmp_path, cards, word):
    gpus = cards()
    catalogue = many(tmp_path, "bcde") + unsized("a", tmp_path, takes_gb=20)
    async with worker(tmp_path, catalogue) as running:
        small, neighbour = [await ask(running, name) for name in "ab"]
        large = await ask(running, "a", small["cache_tokens"] + 1, word)
        assert large["cache_tokens"] > 3 * small["cache_tokens"]
        assert (await ask(running, "b"))["pid"] == neighbour["pid"]
        assert (await ask(running, "a", 100_000))["pid"] == large["pid"]
        await eventually(lambda: any(json.loads(each.read_text())["cache_tokens"] for each in tmp_path.glob("files/measured/sizes/*.json")))
    async with worker(tmp_path, catalogue) as running:
        shown = running.runtime.preparation.recipes.at_size("a", running.runtime.core.sizer.sized_tokens("a"))
        assert shown.spec.auto_size.cache_tokens > 2 * small["cache_tokens"]
        assert (await ask(running, "a"))["cache_tokens"] >= large["cache_tokens"]
    assert not gpus.failures()


@pytest.mark.parametrize("hides_pids", [False, True], ids=["visible pids", "hidden pids"])
async def test_activations_that_come_late_find_their_memory_on_a_full_card(tmp_path, cards, hides_pids):
    gpus = cards(hides_pids=hides_pids)
    catalogue = "".join(unsized(name, tmp_path, f"activations={2 * GB}") for name in "abcde")
    async with worker(tmp_path, catalogue) as running:
        pids = [(await ask(running, name, words))["pid"] for name, words in zip("abc", (1, 1, 60_000), strict=True)]
        assert [(await ask(running, name, 9000))["pid"] for name in "abc"] == pids
        await eventually(lambda: sum(map(running.runtime.host.gpus.measured_bytes, running.runtime.core.cache.resident)) == gpus.used(0))
        assert (ready(running), pool(running, 0).other_bytes) == ({"a", "b", "c"}, 0)
    assert not gpus.failures()


@pytest.mark.parametrize(("kind", "kept_gb"), [("vllm", 24), ("sglang", 26)])
async def test_a_stated_size_stays_reserved_with_its_activations(tmp_path, cards, kind, kept_gb):
    cards()
    async with worker(tmp_path, unsized("a", tmp_path, f"activations={2 * GB}", kind=kind, more='size = "24GB"')) as running:
        await ask(running, "a")
        history = lambda: running.runtime.preparation.recipes["a"].facts.gpu  # noqa: E731
        await eventually(lambda: any(is_complete for _, is_complete in history().measured.values()))
        assert pool(running, 0).used_bytes >= kept_gb * GB
        assert running.runtime.host.device_of("a").gpu_bytes >= kept_gb * GB


async def test_a_failure_that_names_no_memory_evicts_nobody(tmp_path, cards):
    cards()
    async with worker(tmp_path, many(tmp_path, "bcde") + unsized("a", tmp_path, "exit")) as running:
        await ask(running, "b")
        with pytest.raises(ModelLoadFailed):
            await ask(running, "a")
        assert ready(running) == {"b"}


@pytest.mark.parametrize("words", [135_000, 500_000])
async def test_a_prompt_beyond_the_models_context_restarts_nothing_and_names_that_context(tmp_path, cards, words):
    cards()
    async with worker(tmp_path, many(tmp_path)) as running:
        first = await ask(running, "a")
        with pytest.raises(InvalidField, match="131072"):
            await ask(running, "a", words)
        assert (await ask(running, "a"))["pid"] == first["pid"]


@pytest.mark.parametrize(("count", "loaded"), [(2, "a"), (1, "bc")], ids=["beside a free card", "before its load"])
async def test_a_dense_prompt_beyond_the_context_starts_no_larger_server(tmp_path, cards, count, loaded):
    cards(count)
    async with worker(tmp_path, many(tmp_path, "bcdefgh") + unsized("a", tmp_path, "counts_tokens=1")) as running:
        pids = [(await ask(running, name))["pid"] for name in loaded]
        with pytest.raises(InvalidField, match="131072"):
            await ask(running, "a", 140_000, "ab")
        assert [(await ask(running, name))["pid"] for name in loaded] == pids
        assert not running.runtime.core.cache.get(Replica("a", 2))


async def test_the_larger_replica_starts_while_the_old_one_serves(tmp_path, cards):
    gpus = cards(2)
    gate = tmp_path / "gate"
    gate.touch()
    async with worker(tmp_path, many(tmp_path, "bcdefgh") + unsized("a", tmp_path, f"gate={gate}")) as running:
        old = await ask(running, "a")
        gate.unlink()
        long = asyncio.create_task(ask(running, "a", 60_000))
        await eventually(lambda: all(holders(gpus)))
        assert (await ask(running, "a"))["pid"] == old["pid"]
        gate.touch()
        new = await long
        await eventually(lambda: set.union(*holders(gpus)) == {new["pid"]})
        assert (await ask(running, "a"))["pid"] == new["pid"]


@pytest.mark.parametrize("takes_gb", [22, 35], ids=["starts with little cache", "cannot start"])
async def test_an_estimate_that_is_far_too_small_costs_only_time(tmp_path, cards, takes_gb):
    gpus = cards()
    async with worker(tmp_path, many(tmp_path, "bcde") + unsized("a", tmp_path, takes_gb=takes_gb)) as running:
        await ask(running, "b")
        await ask(running, "a")
        await eventually(lambda: running.runtime.preparation.recipes["a"].facts.findings.extra_bytes)
        await running.runtime.unload("a")
        learned = await ask(running, "a")
        await ask(running, "b")
        assert learned["cache_tokens"] >= 32_000
        assert ready(running) == {"a", "b"}
    assert not gpus.failures()


@pytest.mark.parametrize(("takes_gb", "staying"), [(35, {"a", "b"}), (60, {"a"})])
async def test_a_server_that_is_too_small_tries_free_memory_before_it_evicts(tmp_path, cards, takes_gb, staying):
    cards()
    async with worker(tmp_path, many(tmp_path, "bcde") + unsized("a", tmp_path, takes_gb=takes_gb)) as running:
        await ask(running, "b")
        await ask(running, "a")
        assert ready(running) == staying
        await eventually(lambda: not running.runtime.preparation.recipes["a"].facts.findings.needs_whole)


async def test_a_model_that_fits_nowhere_fails_after_one_try_on_the_whole_card(tmp_path, cards):
    cards()
    async with worker(tmp_path, many(tmp_path, "bcde") + unsized("a", tmp_path, takes_gb=90)) as running:
        with pytest.raises(ModelLoadFailed, match="No available memory"):
            await ask(running, "a")
        assert await ask(running, "b")


@pytest.mark.parametrize(
    ("changes", "share"),
    [({"more": 'size = "72GB"'}, 0.9), ({"more": "limits.context_tokens = 500000", "max_position_embeddings": 10**6}, 1)],
)
async def test_the_users_settings_decide_the_size(tmp_path, cards, changes, share):
    cards()
    async with worker(tmp_path, many(tmp_path, "bcde") + unsized("a", tmp_path, **changes)) as running:
        assert fraction(await ask(running, "a")) == share


async def test_an_idle_large_server_that_cannot_sleep_shrinks_for_a_newcomer(tmp_path, cards, monkeypatch):
    cards()
    monkeypatch.setattr("roost.worker.core.memory.demand.MIN_LATEST_S", 0.0)
    monkeypatch.setattr("roost.worker.core.memory.demand.LATEST_RESTARTS", 0)
    async with worker(tmp_path, many(tmp_path), max_sleepers=0) as running:
        assert fraction(await ask(running, "a", 60_000)) == 1
        core = running.runtime.core
        await eventually(lambda: core.sizer.without_surplus(core.cache.get(Replica("a")), asyncio.get_running_loop().time()))
        await ask(running, "b")
        await eventually(lambda: ready(running) == {"a", "b"})


@pytest.mark.parametrize(
    ("args", "more", "weights_gb", "gpus", "tensor_size"),
    [
        (["--tensor-parallel-size", "4"], "", 16, 4, "4"),
        (["--data-parallel-size=2"], "", 16, 2, "1"),
        (["-dp", "2"], "", 100, 4, "2"),
        (["--data-parallel-size", "4"], "gpus = 4", 16, 4, "1"),
        (["-pp", "2"], "", 100, 2, "1"),
        ([], "", 100, 2, "2"),
    ],
)
async def test_the_gpus_follow_the_parallel_flags_or_the_weights(tmp_path, cards, args, more, weights_gb, gpus, tensor_size):  # noqa: PLR0917
    cards(4)
    async with worker(tmp_path, unsized("a", tmp_path, *args, weights_gb=weights_gb, more=more)) as running:
        seen = await ask(running, "a")
        assert len(seen["env"]["CUDA_VISIBLE_DEVICES"].split(",")) == gpus
        assert seen["flags"]["--tensor-parallel-size"] == tensor_size


async def test_a_hybrid_models_batch_is_lowered_unless_the_user_has_set_it(tmp_path, cards):
    cards(2)
    catalogue = unsized("a", tmp_path, "mamba_blocks=9") + unsized("b", tmp_path, "mamba_blocks=9", "--max-num-seqs", "32")
    async with worker(tmp_path, catalogue) as running:
        assert (await ask(running, "a"))["flags"]["--max-num-seqs"] == "9"
        assert running.reporter.state().models["a"].max_parallel == 9
        with pytest.raises(ModelLoadFailed):
            await ask(running, "b")


@pytest.mark.parametrize("lacking", ["", "--tool-call-parser", "--scheduling-policy"])
async def test_tools_and_priorities_are_on_unless_the_server_rejects_them(tmp_path, cards, lacking):
    cards()
    async with worker(tmp_path, unsized("a", tmp_path, f"unknown_flag={lacking}", model_type="gpt_oss")) as running:
        flags = (await ask(running, "a"))["flags"]
        expected = {"--tool-call-parser": "openai", "--scheduling-policy": "priority"} | {lacking: None}
        assert {flag: flags.get(flag) for flag in expected} == expected
        assert listed(running, "a").lacks_tools == (lacking == "--tool-call-parser")


def asleep(running):
    return {name for name, stored in running.reporter.state().stored.items() if stored.tier is StorageTier.ASLEEP}


async def test_sleep_needs_ram_only_for_the_weights_and_a_server_wakes_with_its_size(tmp_path, cards):
    gpus = cards(size_gb=24)
    catalogue = many(tmp_path, "abc", weights_gb=6, more="options.sleep = true")
    async with worker(tmp_path, catalogue, host_memory="19GB") as running:
        seen = [await ask(running, name) for name in "abab"]
        assert seen[:2] == seen[2:]
        assert asleep(running) == {"a"}
    assert not gpus.failures()


async def test_a_model_that_cannot_sleep_says_why(tmp_path, cards, capsys):
    cards(size_gb=24)
    async with worker(tmp_path, many(tmp_path, "abc", weights_gb=6, more="options.sleep = true"), host_memory="4GB") as running:
        for name in "ab":
            await ask(running, name)
        assert not asleep(running)
    assert "--host-memory" in "".join(capsys.readouterr())


async def test_a_server_grows_to_the_context_that_its_entry_states(tmp_path, cards):
    cards()
    entry = unsized("a", tmp_path, kind="sglang", takes_gb=18, more="limits.context_tokens = 65536")
    async with worker(tmp_path, many(tmp_path, "bcde") + entry) as running:
        assert (await ask(running, "a"))["cache_tokens"] < 60_000
        assert (await ask(running, "a", 60_000))["cache_tokens"] > 60_000


async def test_a_failed_start_does_not_keep_a_model_out_beside_a_pin(tmp_path, cards):
    cards()
    cause = tmp_path / "cause"
    cause.write_text("OSError: [Errno 98] Address already in use")
    async with worker(tmp_path, many(tmp_path, "bcde") + unsized("a", tmp_path, f"fail_once={cause}")) as running:
        await running.runtime.load("b", is_pinned=True)
        await ask(running, "a")
        assert ready(running) == {"a", "b"}


async def test_a_broken_model_fails_with_its_own_error_beside_a_pin_that_came_later(tmp_path, cards):
    cards()
    async with worker(tmp_path, many(tmp_path, "bcde") + unsized("a", tmp_path, takes_gb=90)) as running:
        with pytest.raises(ModelLoadFailed):
            await ask(running, "a")
        await running.runtime.load("b", is_pinned=True)
        await eventually(lambda: listed(running, "a").size_bytes < 56 * GB)
        with pytest.raises(ModelLoadFailed, match="No available memory"):
            await ask(running, "a")


async def test_an_error_names_the_present_context_if_pins_prevent_a_longer_one(tmp_path, cards):
    cards()
    async with worker(tmp_path, many(tmp_path, weights_gb=18)) as running:
        for name in "abc":
            await running.runtime.load(name, is_pinned=True)
        with pytest.raises(InvalidField) as rejection:
            await ask(running, "a", 120_000)
        assert "131072" not in str(rejection.value)


async def test_background_work_that_probably_fits_does_not_wait_for_a_restart(tmp_path, cards):
    cards()
    async with worker(tmp_path, many(tmp_path)) as running:
        first = await ask(running, "a")
        request = text_request(model="a", prompt="word " * 22_000, is_background=True)
        async with asyncio.timeout(HANG_TIMEOUT_S):
            assert [event async for event in run_on(running.runtime, request)]
        assert (await ask(running, "a"))["pid"] == first["pid"]


async def test_nothing_is_learned_from_a_start_that_shared_its_turn(tmp_path, cards, monkeypatch):
    gpus = cards()
    catalogue = many(tmp_path, "cde") + unsized("a", tmp_path, f"gate={tmp_path / 'gate'}") + unsized("b", tmp_path, takes_gb=21)
    async with worker(tmp_path, catalogue) as running:
        monkeypatch.setattr(running.runtime.core.expected, "overdue_start_s", lambda residency: 0.1 if residency.model == "a" else 600.0)
        overdue = asyncio.create_task(ask(running, "a"))
        await eventually(lambda: gpus.used(0))
        seen = await ask(running, "b")
        await eventually(lambda: running.runtime.core.cache.get(Replica("b")).stated_tokens == seen["cache_tokens"])
        assert seen["cache_tokens"] < 20_000
        assert not running.runtime.preparation.recipes["b"].facts.findings.extra_bytes
        (tmp_path / "gate").touch()
        await overdue


async def test_a_worker_that_shares_goes_on_doing_so_when_cards_are_no_longer_short(tmp_path, cards):
    cards(3)
    kept = many(tmp_path, "abc")
    async with worker(tmp_path, kept + many(tmp_path, "defgh")) as running:
        neighbours = [await ask(running, name) for name in "ab"]
        (tmp_path / "models.toml").write_text(kept)
        await running.reload()
        await running.runtime.load(Replica("a", 2))
        assert fraction(await ask(running, "c")) < 1
        assert running.runtime.preparation.recipes.running[Replica("a", 2)].spec.auto_size is not None
        assert (await ask(running, "b"))["pid"] == neighbours[1]["pid"]


async def test_long_prompts_at_two_replicas_restart_only_one(tmp_path, cards):
    cards(2)
    gate = tmp_path / "gate"
    gate.touch()
    async with worker(tmp_path, many(tmp_path, "bcdefgh") + unsized("a", tmp_path, f"gate={gate}")) as running:
        await asyncio.gather(*[running.runtime.load(Replica("a", number)) for number in (1, 2)])
        core, serving = running.runtime.core, set()
        running.runtime.subscribe(lambda: serving.add(len(core.cache.serving("a"))))

        async def send(number):
            return [event async for event in run_on(running.runtime, text_request(model="a", prompt="word " * 60_000, replica=number))]

        gate.unlink()
        sent = asyncio.gather(send(1), send(2))
        await eventually(lambda: [job.lease.residency.is_serving for job in core.jobs()] == [False, False])
        gate.touch()
        assert all(await sent)
        assert 0 not in serving


@pytest.mark.parametrize("share", ["0.1", "0.21"], ids=["below its weights", "no room for a cache"])
async def test_a_stated_fraction_that_is_too_small_evicts_nobody_and_is_named(tmp_path, cards, share):
    cards()
    async with worker(tmp_path, many(tmp_path, "bcde") + unsized("a", tmp_path, "--gpu-memory-utilization", share)) as running:
        for name in "bc":
            await ask(running, name)
        with pytest.raises(ModelLoadFailed, match=f"--gpu-memory-utilization {share}"):
            await ask(running, "a")
        assert ready(running) == {"b", "c"}


async def test_a_prompt_that_no_card_holds_restarts_nothing(tmp_path, cards):
    cards(size_gb=24)
    async with worker(tmp_path, many(tmp_path, weights_gb=8)) as running:
        pids = [(await ask(running, name))["pid"] for name in "a"]
        assert listed(running, "a").context_tokens < 128_000
        with pytest.raises(InvalidField):
            await ask(running, "a", 128_000)
        assert [(await ask(running, name))["pid"] for name in "a"] == pids


@pytest.mark.parametrize("hides_pids", [False, True], ids=["visible pids", "hidden pids"])
@pytest.mark.parametrize("other_gb", [0, 20])
async def test_a_start_teaches_nothing_if_another_program_takes_memory_during_it(tmp_path, cards, hides_pids, other_gb):
    gpus, gate = cards(hides_pids=hides_pids), tmp_path / "gate"
    catalogue = many(tmp_path, "bcde") + unsized("a", tmp_path, f"gate={gate}", kind="sglang", takes_gb=19)
    async with worker(tmp_path, catalogue) as running:
        asked = asyncio.create_task(ask(running, "a"))
        await eventually(lambda: gpus.used(0))
        gpus.take(0, other_gb * GB)
        with capture_logs() as logs:
            gate.touch()
            await asked
            await eventually(lambda: any(each["event"] == "cache_size_read" for each in logs))
        assert bool(running.runtime.preparation.recipes["a"].facts.findings.last_cache[1]) == (not other_gb)
        gpus.take(0, 0)


async def test_without_process_ids_activations_above_the_estimate_are_learned_at_the_second_start(tmp_path, cards):
    cards(hides_pids=True)
    catalogue = many(tmp_path, "bcde") + unsized("a", tmp_path, f"activations={7 * GB}", takes_gb=24, weights_gb=20)
    async with worker(tmp_path, catalogue) as running:
        learned = []
        for _ in range(2):
            with capture_logs() as logs:
                await ask(running, "a")
                await eventually(lambda: any(each["event"] == "cache_size_read" for each in logs))
            learned.append(bool(running.runtime.preparation.recipes["a"].facts.findings.last_cache[1]))
            await running.runtime.unload("a")
        assert learned == [False, True]
