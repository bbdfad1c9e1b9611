"""The llamacpp engine: its child process, its output, and what happens when either process dies."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path

import psutil
import pytest
from engine_subjects import events_of, llamacpp_engine, llamacpp_spec, needs_cyllama, text_in, tokens_in
from hang_timeout import HANG_TIMEOUT_S
from tiny_gguf import write_tiny_gguf

from roost.cluster.catalogue import Catalogue
from roost.cluster.chat import Chat, ChatMessage
from roost.cluster.errors import EngineFailed, InvalidField, ModelLoadFailed
from roost.cluster.fingerprints import difference
from roost.worker.engines.interface import Finished, FinishReason, PrefillDone, Resume, ResumePolicy, Sampling
from roost.worker.engines.llamacpp.engine import LlamaCppEngine
from roost.worker.engines.process.frames import Message, encode
from roost.worker.model_files.store.model_store import ModelStore

pytestmark = [needs_cyllama, pytest.mark.slow]


@pytest.fixture
async def engine(tmp_path: Path) -> AsyncIterator[LlamaCppEngine]:
    engine = llamacpp_engine(tmp_path)
    yield engine
    await engine.close()


def is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


async def test_the_eos_token_ends_the_generation(engine: LlamaCppEngine, tiny_model: Path, tmp_path: Path) -> None:
    model = await engine.load(llamacpp_spec(tiny_model))
    tokens = tokens_in(await events_of(model, "the cat", Sampling(max_tokens=10)))
    ends_at = next(at for at, token in enumerate(tokens) if at > 2 and token.id not in {seen.id for seen in tokens[:at]})
    ending = await engine.load(llamacpp_spec(write_tiny_gguf(tmp_path / "ending.gguf", end_token=tokens[ends_at].id)))
    events = await events_of(ending, "the cat", Sampling(max_tokens=10))
    assert tokens_in(events) == tokens[:ends_at]
    assert events[-1] == Finished(FinishReason.STOP)


async def test_a_full_context_ends_the_generation(engine: LlamaCppEngine, tiny_model: Path) -> None:
    model = await engine.load(llamacpp_spec(tiny_model, context_tokens=64))
    events = await events_of(model, "the cat", Sampling(max_tokens=1000))
    assert isinstance(events[0], PrefillDone)
    assert len(tokens_in(events)) == 64 - events[0].prompt_tokens
    assert events[-1] == Finished(FinishReason.LENGTH)


async def test_the_longest_prompt_is_prefilled_in_batches_and_one_more_token_is_rejected(engine: LlamaCppEngine, tiny_model: Path) -> None:
    model = await engine.load(llamacpp_spec(tiny_model, context_tokens=256, options={"batch_tokens": 32}))
    longest = "z" * 253  # 1 token each, after BOS and the leading space
    first = (await events_of(model, longest, Sampling(max_tokens=5)))[0]
    assert first == PrefillDone(255)
    with pytest.raises(InvalidField, match="256 tokens"):
        await events_of(model, longest + "z", Sampling(max_tokens=5))


@pytest.mark.parametrize("prompt", ["z" * 3000, "the cat " * 10_000, " " * 200_000])
async def test_a_far_too_long_prompt_is_rejected_from_its_prefix_alone(engine: LlamaCppEngine, tiny_model: Path, prompt: str) -> None:
    model = await engine.load(llamacpp_spec(tiny_model, context_tokens=256))
    with pytest.raises(InvalidField, match=rf"has {len(prompt)} characters, more than 256 tokens"):
        await events_of(model, prompt, Sampling(max_tokens=5))


async def test_a_lone_surrogate_is_rejected(engine: LlamaCppEngine, tiny_model: Path) -> None:
    model = await engine.load(llamacpp_spec(tiny_model))
    with pytest.raises(InvalidField, match="surrogate"):
        await events_of(model, "the \ud83d cat", Sampling(max_tokens=5))


async def test_the_prefill_batch_shape_does_not_change_the_output_tokens(engine: LlamaCppEngine, tiny_model: Path) -> None:
    wide = await engine.load(llamacpp_spec(tiny_model, options={"batch_tokens": 256}))
    narrow = await engine.load(llamacpp_spec(tiny_model, options={"batch_tokens": 16}))
    prompt = "the cat sat on the mat and " * 4
    assert text_in(await events_of(wide, prompt, Sampling(max_tokens=20))) == text_in(
        await events_of(narrow, prompt, Sampling(max_tokens=20))
    )


async def test_generations_beyond_the_slot_count_are_queued(engine: LlamaCppEngine, tiny_model: Path) -> None:
    model = await engine.load(llamacpp_spec(tiny_model, max_parallel=1))
    async with asyncio.TaskGroup() as group:
        running = [group.create_task(events_of(model, "the cat", Sampling(max_tokens=9))) for _ in range(5)]
    assert {len(tokens_in(task.result())) for task in running} == {9}


async def test_a_killed_child_is_reported_lost_and_ends_its_generations(engine: LlamaCppEngine, tiny_model: Path) -> None:
    model = await engine.load(llamacpp_spec(tiny_model))
    async with aclosing(model.generate("the cat", Sampling(max_tokens=200))) as events:
        await anext(events)
        os.kill(model.pid, signal.SIGKILL)
        with pytest.raises(EngineFailed, match=r"SIGKILL.*out of memory"):
            async for _ in events:
                pass
    assert "SIGKILL" in await model.wait_lost()
    with pytest.raises(EngineFailed, match="SIGKILL"):
        await events_of(model, "the cat", Sampling(max_tokens=1))
    assert tokens_in(await events_of(await engine.load(llamacpp_spec(tiny_model)), "the cat", Sampling(max_tokens=1)))


async def test_a_child_that_stalls_with_a_pending_request_is_lost(tiny_model: Path, tmp_path: Path) -> None:
    engine = LlamaCppEngine(ModelStore(Catalogue(), tmp_path), stall_timeout_s=1.0)
    model = await engine.load(llamacpp_spec(tiny_model))
    lost = asyncio.create_task(model.wait_lost())
    os.kill(model.pid, signal.SIGSTOP)
    with pytest.raises(EngineFailed, match="for 1 s") as failure:
        await events_of(model, "the cat", Sampling(max_tokens=200))
    assert failure.value.is_model_lost
    assert "for 1 s" in await lost
    pid = model.pid
    await model.close()
    assert not is_alive(pid)


async def test_a_child_that_stalls_while_loading_fails_the_load(tiny_model: Path, tmp_path: Path) -> None:
    engine = LlamaCppEngine(
        ModelStore(Catalogue(), tmp_path), stall_timeout_s=0.5
    )  # 10 times longer during a load, which may wait for the disk
    before = children()
    loading = asyncio.create_task(engine.load(llamacpp_spec(tiny_model)))
    while children() == before:
        await asyncio.to_thread(os.sched_yield)
    for pid in children() - before:
        os.kill(int(pid), signal.SIGSTOP)
    with pytest.raises(ModelLoadFailed, match=r"for 0\.5 s"):
        await loading
    assert children() == before


async def test_an_idle_child_is_not_treated_as_stalled(tiny_model: Path, tmp_path: Path) -> None:
    engine = LlamaCppEngine(ModelStore(Catalogue(), tmp_path), stall_timeout_s=0.5)
    model = await engine.load(llamacpp_spec(tiny_model))
    await events_of(model, "the cat", Sampling(max_tokens=5))
    os.kill(model.pid, signal.SIGSTOP)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1.5):
            await model.wait_lost()
    os.kill(model.pid, signal.SIGCONT)
    assert tokens_in(await events_of(model, "the cat", Sampling(max_tokens=5)))
    await engine.close()


async def test_a_closed_model_leaves_no_process(engine: LlamaCppEngine, tiny_model: Path) -> None:
    model = await engine.load(llamacpp_spec(tiny_model))
    pid = model.pid
    assert is_alive(pid)
    await model.close()
    assert not is_alive(pid)


def test_a_child_ends_with_its_worker(tiny_model: Path) -> None:
    command = [sys.executable, "-m", "roost.worker.engines.llamacpp.child"]
    load_command: Message = {"do": "load", "path": str(tiny_model), "context_tokens": 64, "batch_tokens": 16, "threads": 1, "parallel": 1}
    load_command = {**load_command, "prefill_threads": 1, "chat_template": ""}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as child:
        assert child.stdin is not None
        assert child.stdout is not None
        child.stdin.write(b"".join(encode(load_command)))
        child.stdin.flush()
        assert b"ready" in child.stdout.read(20)
        child.stdin.close()
        assert child.wait(timeout=HANG_TIMEOUT_S) == 0


async def test_a_failed_load_includes_the_llama_cpp_error(engine: LlamaCppEngine, tiny_model: Path, tmp_path: Path) -> None:
    nothing = tmp_path / "nothing.gguf"
    nothing.write_bytes(b"GGUF\x03\x00\x00\x00" + bytes(16))
    with pytest.raises(ModelLoadFailed) as rejection:
        await engine.load(llamacpp_spec(nothing))
    assert str(nothing) in str(rejection.value)
    assert "corrupt" in str(rejection.value)


@pytest.mark.parametrize("kept", [0.0001, 0.01, 0.8, 0.999])
async def test_a_truncated_file_is_rejected_before_loading(engine: LlamaCppEngine, tiny_model: Path, tmp_path: Path, kept: float) -> None:
    cut = tmp_path / "cut.gguf"
    whole = tiny_model.read_bytes()  # noqa: ASYNC240 - half a megabyte
    cut.write_bytes(whole[: int(len(whole) * kept)])
    before = children()
    with pytest.raises(ModelLoadFailed, match=r"cut\.gguf: .*truncated"):
        await engine.check(llamacpp_spec(cut))
    assert children() == before


async def test_a_check_detects_a_repaired_file(engine: LlamaCppEngine, tiny_model: Path, tmp_path: Path) -> None:
    path = tmp_path / "model.gguf"
    with pytest.raises(ModelLoadFailed, match="is missing"):
        await engine.check(llamacpp_spec(path))
    path.write_bytes(tiny_model.read_bytes())  # noqa: ASYNC240 - half a megabyte
    await engine.check(llamacpp_spec(path))


async def test_garbage_after_a_valid_magic_number_is_rejected(engine: LlamaCppEngine, tmp_path: Path) -> None:
    for size in (0, 4, 20, 4000):
        garbage = tmp_path / f"{size}.gguf"
        garbage.write_bytes((b"GGUF\x03\x00\x00\x00" + bytes(range(256)) * 16)[:size])
        with pytest.raises(ModelLoadFailed, match=garbage.name):
            await engine.load(llamacpp_spec(garbage))


async def test_a_context_longer_than_the_training_context_is_rejected(engine: LlamaCppEngine, tiny_model: Path) -> None:
    with pytest.raises(ModelLoadFailed, match=r"512 .* 4,096"):
        await engine.load(llamacpp_spec(tiny_model, context_tokens=4096))


async def test_a_cancelled_load_leaves_no_process(engine: LlamaCppEngine, tiny_model: Path) -> None:
    before = children()
    loading = asyncio.create_task(engine.load(llamacpp_spec(tiny_model)))
    while children() == before and not loading.done():
        await asyncio.to_thread(os.sched_yield)
    loading.cancel()
    with pytest.raises(asyncio.CancelledError):
        await loading
    assert children() == before


def children() -> set[str]:
    return set(Path(f"/proc/self/task/{os.getpid()}/children").read_text().split())


async def test_a_token_carries_its_logprob(engine: LlamaCppEngine, tiny_model: Path) -> None:
    model = await engine.load(llamacpp_spec(tiny_model))
    plain = tokens_in(await events_of(model, "the cat", Sampling(max_tokens=6)))
    generated = tokens_in(await events_of(model, "the cat", Sampling(max_tokens=6, logprobs=2)))
    assert [(token.id, token.text) for token in generated] == [(token.id, token.text) for token in plain]
    for (entry,) in (json.loads(token.delta)["logprobs"] for token in generated):
        likeliest, second = entry["top_logprobs"]
        assert (entry["token"], entry["logprob"]) == (likeliest["token"], likeliest["logprob"])  # greedy takes the likeliest
        assert 0 >= likeliest["logprob"] >= second["logprob"]


async def test_a_tiny_temperature_is_greedy(engine: LlamaCppEngine, tiny_model: Path) -> None:
    model = await engine.load(llamacpp_spec(tiny_model))
    greedy = text_in(await events_of(model, "the cat", Sampling(max_tokens=20)))
    assert text_in(await events_of(model, "the cat", Sampling(max_tokens=20, temperature=1e-30, seed=3))) == greedy


async def test_a_resume_beyond_the_context_is_rejected_and_one_that_fills_it_finishes(engine: LlamaCppEngine, tiny_model: Path) -> None:
    model = await engine.load(llamacpp_spec(tiny_model, context_tokens=64))
    first, *tokens, _ = await events_of(model, "the cat", Sampling(max_tokens=1000))
    assert isinstance(first, PrefillDone)
    ids = tuple(token.id for token in tokens_in(list(tokens)))
    full = Resume(len(ids), ids, "", model.fingerprint)
    assert await events_of(model, "the cat", Sampling(max_tokens=1000), full) == [first, Finished(FinishReason.LENGTH)]
    with pytest.raises(InvalidField, match="context holds 64 ") as rejection:
        await events_of(model, "the cat", Sampling(max_tokens=1000), Resume(len(ids) + 1, (*ids, ids[0]), "", model.fingerprint))
    assert rejection.value.field == "generated.ids"


async def test_resumed_text_that_fills_the_context_finishes(engine: LlamaCppEngine, tiny_model: Path) -> None:
    model = await engine.load(llamacpp_spec(tiny_model, context_tokens=64))
    first, *rest = await events_of(model, "the cat", Sampling(max_tokens=1000), Resume(60, (), " z" * 60, "engine=other"))
    assert isinstance(first, PrefillDone)
    assert rest == [Finished(FinishReason.LENGTH)]


async def test_the_batch_size_changes_the_fingerprint(engine: LlamaCppEngine, tiny_model: Path) -> None:
    narrow = await engine.load(llamacpp_spec(tiny_model, options={"batch_tokens": 16}))
    wide = await engine.load(llamacpp_spec(tiny_model, options={"batch_tokens": 64}))
    assert difference(narrow.fingerprint, wide.fingerprint) == ("batch",)
    tokens = tokens_in(await events_of(narrow, "the cat", Sampling(max_tokens=20)))
    resume = Resume(5, tuple(token.id for token in tokens[:5]), "", narrow.fingerprint, ResumePolicy.EXACT)
    first, *_ = await events_of(wide, "the cat", Sampling(max_tokens=20), resume)
    assert isinstance(first, PrefillDone)
    assert re.search("batch .*16 .*64", first.approximate_because)


async def test_text_with_a_lone_surrogate_cannot_be_resumed(engine: LlamaCppEngine, tiny_model: Path) -> None:
    model = await engine.load(llamacpp_spec(tiny_model))
    with pytest.raises(InvalidField, match="surrogate") as rejection:
        await events_of(model, "the cat", Sampling(max_tokens=5), Resume(1, (), "\ud83d", ""))
    assert rejection.value.field == "generated.text"


# --- the real model ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "sampling",
    [
        pytest.param(Sampling(max_tokens=24), marks=pytest.mark.theory),
        Sampling(max_tokens=24, temperature=0.8, top_p=0.9, top_k=40, seed=2024),
        pytest.param(
            Sampling(max_tokens=24, temperature=0.8, seed=7, presence_penalty=0.5, frequency_penalty=0.3, repeat_penalty=1.2),
            marks=pytest.mark.theory,
        ),
    ],
    ids=["greedy", "sampled", "with penalties"],
)
@pytest.mark.sweep(1)
async def test_the_real_model_resumes_exactly_in_another_process(gemma: tuple[Catalogue, Path], sampling: Sampling) -> None:
    catalogue, folder = gemma
    engine = LlamaCppEngine(ModelStore(catalogue, folder))
    spec = catalogue.get("gemma-3-270m")
    first, second = await engine.load(spec), await engine.load(spec)
    emoji, long = "Party tonight! \U0001f389\U0001f389 Who is coming? \U0001f600", "The history of bread begins " * 20
    for prompt, cuts in ((emoji, (1, 20)), (long, (9,))):
        tokens = tokens_in(await events_of(first, prompt, sampling))
        for cut in cuts:
            resume = Resume(cut, tuple(token.id for token in tokens[:cut]), "", first.fingerprint, ResumePolicy.EXACT)
            rest = await events_of(second, prompt, sampling, resume)
            assert tokens_in(rest) == tokens[cut:]
            assert [event.approximate_because for event in rest if isinstance(event, PrefillDone)] == [""]
    await engine.close()


async def test_the_real_model_continues_a_sentence(gemma: tuple[Catalogue, Path]) -> None:
    catalogue, folder = gemma
    engine = LlamaCppEngine(ModelStore(catalogue, folder))
    model = await engine.load(catalogue.get("gemma-3-270m"))
    text = text_in(await events_of(model, "The capital of France is", Sampling(max_tokens=16)))
    await engine.close()
    assert text.startswith(" the capital of")
    assert "France" in text


@pytest.mark.theory
@pytest.mark.sweep(0)
async def test_interleaved_generations_produce_the_same_output_as_alone(gemma: tuple[Catalogue, Path]) -> None:
    catalogue, folder = gemma
    engine = LlamaCppEngine(ModelStore(catalogue, folder))
    shipped = catalogue.get("gemma-3-270m")
    model = await engine.load(llamacpp_spec(await ModelStore(catalogue, folder).file_of(shipped), context_tokens=512, max_parallel=2))
    prompts = ["Once upon a time there was", "The first rule of cooking is that " * 12]
    alone = [await events_of(model, prompt, Sampling(max_tokens=20)) for prompt in prompts]
    async with asyncio.TaskGroup() as group:
        together = [group.create_task(events_of(model, prompt, Sampling(max_tokens=20))) for prompt in prompts]
    await engine.close()
    assert [task.result() for task in together] == alone


async def test_emoji_of_the_real_model_arrive_whole(gemma: tuple[Catalogue, Path]) -> None:
    catalogue, folder = gemma
    engine = LlamaCppEngine(ModelStore(catalogue, folder))
    model = await engine.load(catalogue.get("gemma-3-270m"))
    text = text_in(await events_of(model, "\U0001f9a9" * 7, Sampling(max_tokens=24)))
    await engine.close()
    assert "\ufffd" not in text.rstrip("\ufffd")
    assert max(text) > "\U0001f000"


async def test_a_cancel_in_the_middle_of_a_long_prompt_frees_the_model_within_a_chunk(gemma: tuple[Catalogue, Path]) -> None:
    catalogue, folder = gemma
    engine = LlamaCppEngine(ModelStore(catalogue, folder))
    model = await engine.load(catalogue.get("gemma-3-270m"))
    long = "The quick brown fox jumps over the lazy dog. " * 60

    def cpu_s() -> float:
        return sum(psutil.Process(model.pid).cpu_times()[:2])

    loaded_s = cpu_s()
    await events_of(model, long, Sampling(max_tokens=1))
    whole_s = cpu_s() - loaded_s
    reading = asyncio.create_task(events_of(model, long, Sampling(max_tokens=1)))
    await asyncio.sleep(0)
    reading.cancel()
    with pytest.raises(asyncio.CancelledError):
        await reading
    cancelled_s = cpu_s()
    await events_of(model, "Hello", Sampling(max_tokens=1))
    after_cancel_s = cpu_s() - cancelled_s
    await engine.close()
    assert after_cancel_s < whole_s / 2  # at most 1 of the 10 batches was still prefilled


async def test_text_held_back_for_a_stop_string_arrives_token_by_token_at_the_end(engine: LlamaCppEngine, tiny_model: Path) -> None:
    model = await engine.load(llamacpp_spec(tiny_model))
    whole = await events_of(model, "the cat", Sampling(max_tokens=12))
    held = text_in(whole)[-3:] + "\x00"
    assert await events_of(model, "the cat", Sampling(max_tokens=12, stop=(held,))) == whole


def test_the_load_estimate_is_a_process_start_plus_a_second_per_gigabyte(tmp_path: Path) -> None:
    assert llamacpp_engine(tmp_path).expected_load_s(llamacpp_spec(tmp_path, size_bytes=3 * 10**9)) == pytest.approx(4.0)


async def test_a_chat_prompt_is_rendered_by_the_models_template(engine: LlamaCppEngine, tiny_model: Path) -> None:
    model = await engine.load(llamacpp_spec(tiny_model))
    chat = Chat((ChatMessage("system", "be kind"), ChatMessage("user", "the cat")))
    written = await events_of(model, "system be kind user the cat assistant", Sampling(max_tokens=8))
    assert await events_of(model, chat, Sampling(max_tokens=8)) == written


async def test_a_missing_template_error_names_the_fix_and_the_catalogue_can_supply_one(engine: LlamaCppEngine, tmp_path: Path) -> None:
    path = write_tiny_gguf(tmp_path / "base.gguf", chat_template="")
    chat = Chat((ChatMessage("user", "the cat"),))
    base = await engine.load(llamacpp_spec(path))
    assert not await engine.supports_chat(llamacpp_spec(path))
    assert await engine.supports_chat(llamacpp_spec(path, options={"chat_template": "x"}))
    with pytest.raises(InvalidField, match=r"options\.chat_template") as rejection:
        await events_of(base, chat, Sampling(max_tokens=3))
    assert rejection.value.field == "messages"
    given = await engine.load(llamacpp_spec(path, options={"chat_template": "{{ messages[0].content }}"}))
    assert await events_of(given, chat, Sampling(max_tokens=3)) == await events_of(base, "the cat", Sampling(max_tokens=3))


@pytest.mark.parametrize(
    ("chat", "field"),
    [
        (Chat((ChatMessage("user", "hi"),), '{"tools": []}'), "tools"),
        (Chat((ChatMessage("user"), ChatMessage("user", more='{"content": [{"type": "image_url"}]}'))), "messages[1].content"),
    ],
)
async def test_features_that_templates_cannot_support_are_rejected_by_name(
    engine: LlamaCppEngine, tiny_model: Path, chat: Chat, field: str
) -> None:
    model = await engine.load(llamacpp_spec(tiny_model))
    with pytest.raises(InvalidField) as rejection:
        await events_of(model, chat, Sampling(max_tokens=3))
    assert rejection.value.field == field
