"""Unequal cards, stated fractions, whole cards, and models whose cache cannot be calculated. The servers and the GPUs are stand-ins."""

import json
from itertools import pairwise

import pytest
from gpu_worker import gpu_worker, holders
from hub_folders import GB, unsized
from server_worker import complete, ready
from stand_in_gpus import StandInGpus
from structlog.testing import capture_logs

pytestmark = pytest.mark.slow

FRACTIONS = {"vllm": "--gpu-memory-utilization", "sglang": "--mem-fraction-static"}
LONG_WORDS = 9000  # a prompt that makes a server take its activations
GB12, GB24 = 12.884, 25.757
RERANKER = '{"architectures": ["Qwen3ForSequenceClassification"], "is_original_qwen3_reranker": true}'
WHISPER = dict.fromkeys(["hidden_size", "num_attention_heads", "num_key_value_heads"]) | {"model_type": "whisper", "num_mel_bins": 128}


@pytest.fixture
def cards(tmp_path, monkeypatch):
    def install(*sizes_gb):
        return StandInGpus(tmp_path / "gpus", [int(each * GB) for each in sizes_gb], llama_cpp=False).install(monkeypatch)

    return install


def worker(folder, catalogue, **settings):
    return gpu_worker(folder, catalogue, host_memory="20GB", vllm_spare=False, **settings)


async def ask(running, model, words=1):
    seen = json.loads(await complete(running, model, "word " * words))
    return seen | {"flags": dict(pairwise(seen["argv"]))}


async def starts_for(running, models, words=1):
    return len({(await ask(running, name, words))["pid"] for name in models})


@pytest.mark.parametrize(("small_gb", "order"), [(1.5, "abab"), (8.05, "baba")])
async def test_the_smaller_model_takes_the_smaller_card(tmp_path, cards, small_gb, order):
    gpus = cards(GB12, GB24)
    async with worker(tmp_path, unsized("a", tmp_path, weights_gb=small_gb) + unsized("b", tmp_path, weights_gb=16.4)) as running:
        assert await starts_for(running, order) == 2
        assert holders(gpus)[0] == {(await ask(running, "a"))["pid"]}
        assert (await ask(running, "a", 30_000))["cache_tokens"] > 30_000
    assert not gpus.failures()


@pytest.mark.parametrize("taken_gb", [0.3, 3])
async def test_a_card_that_is_partly_taken_is_still_used(tmp_path, cards, taken_gb):
    gpus = cards(GB24, GB24)
    gpus.take(0, int(taken_gb * GB))
    async with worker(tmp_path, unsized("a", tmp_path, weights_gb=16.4) + unsized("b", tmp_path, weights_gb=16.4)) as running:
        assert await starts_for(running, "abab") == 2
    assert not gpus.failures()


@pytest.mark.parametrize("more", ["", "gpus = 3"])
async def test_a_model_that_needs_three_cards_gets_a_pipeline(tmp_path, cards, more):
    gpus = cards(GB24, GB24, GB24)
    async with worker(tmp_path, unsized("a", tmp_path, weights_gb=54, more=more)) as running:
        flags = (await ask(running, "a"))["flags"]
        assert (flags["--tensor-parallel-size"], flags["--pipeline-parallel-size"]) == ("1", "3")
        assert all(holders(gpus))


async def test_a_model_across_unequal_cards_fills_the_smaller_one(tmp_path, cards):
    gpus = cards(48, 80)
    async with worker(tmp_path, unsized("a", tmp_path, weights_gb=70)) as running:
        await ask(running, "a", LONG_WORDS)
        assert 43 * GB < gpus.used(0) == gpus.used(1)
    assert not gpus.failures()


@pytest.mark.parametrize("kind", FRACTIONS)
async def test_models_with_a_stated_fraction_share_a_card_and_each_gets_that_much(tmp_path, cards, kind):
    gpus = cards(80)
    async with worker(tmp_path, "".join(unsized(name, tmp_path, FRACTIONS[kind], "0.3", kind=kind) for name in "ab")) as running:
        assert await starts_for(running, "abab", LONG_WORDS) == 2
        beyond_gb = 2 if kind == "sglang" else 0  # its activations are outside its fraction
        assert gpus.used(0) == pytest.approx((48 + beyond_gb) * GB, rel=0.03)
    assert not gpus.failures()


async def test_a_stated_fraction_is_the_same_size_on_a_smaller_card(tmp_path, cards):
    gpus = cards(40, 80)
    catalogue = unsized("a", tmp_path, FRACTIONS["vllm"], "0.9") + unsized("b", tmp_path, FRACTIONS["vllm"], "0.3")
    async with worker(tmp_path, catalogue) as running:
        assert await starts_for(running, "abab", LONG_WORDS) == 2
        assert [gpus.used(0), gpus.used(1)] == pytest.approx([24 * GB, 72 * GB], rel=0.03)


async def test_a_reranker_and_whisper_stay_beside_the_chat_model(tmp_path, cards):
    gpus = cards(48)
    catalogue = (
        unsized("chat", tmp_path, model_type="qwen3")
        + unsized("reranker", tmp_path, "--hf_overrides", RERANKER, weights_gb=1.2, model_type="qwen3")
        + unsized("whisper", tmp_path, weights_gb=3.1, max_position_embeddings=448, **WHISPER)
    )
    async with worker(tmp_path, catalogue) as running:
        assert await starts_for(running, ["reranker", "whisper", "chat"] * 2) == 3
        assert ready(running) == {"chat", "reranker", "whisper"}
        assert [running.runtime.core.catalogue.get(name).tool_parser for name in ("chat", "reranker")] == ["hermes", ""]
    assert not gpus.failures()


@pytest.mark.parametrize(("version", "share", "used_gb"), [("0.32", 1, 73.6), ("0.36", 1, 78.5), ("0.36", 0.95, 72)])
async def test_a_whole_card_gives_what_plain_vllm_takes_within_the_workers_share(tmp_path, cards, version, share, used_gb):
    gpus = cards(80)
    with capture_logs() as logs:
        async with worker(tmp_path, unsized("a", tmp_path, f"vllm={version}"), gpu_share=share) as running:
            await ask(running, "a", LONG_WORDS)
            assert gpus.used(0) == pytest.approx(used_gb * GB, rel=0.01)
    assert "gpu_not_used" not in [line["event"] for line in logs]


async def test_a_vllm_that_runs_out_of_memory_without_a_fraction_gets_one(tmp_path, cards):
    cards(80)
    cause = tmp_path / "cause"
    cause.write_text("torch.OutOfMemoryError: CUDA out of memory.")
    async with worker(tmp_path, unsized("a", tmp_path, "vllm=0.36", f"fail_once={cause}")) as running:
        assert float((await ask(running, "a"))["flags"][FRACTIONS["vllm"]]) == 0.9
