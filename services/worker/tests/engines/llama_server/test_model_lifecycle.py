"""Loading a GGUF model, and what becomes of its process."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from engine_subjects import events_of, llama_server_engine, llama_server_spec, needs_xllamacpp, text_in, tokens_in

from roost.cluster.catalogue import Catalogue
from roost.cluster.errors import ModelLoadFailed
from roost.worker.engines.interface import Sampling
from roost.worker.engines.llama_server.engine import LlamaServerEngine

pytestmark = [needs_xllamacpp, pytest.mark.slow]


@pytest.fixture
async def engine(tmp_path: Path) -> AsyncIterator[LlamaServerEngine]:
    engine = llama_server_engine(tmp_path)
    yield engine
    await engine.close()


def is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


async def test_generations_beyond_the_slot_count_are_queued(engine: LlamaServerEngine, tiny_model: Path) -> None:
    model = await engine.load(llama_server_spec(tiny_model, max_parallel=1))
    async with asyncio.TaskGroup() as group:
        running = [group.create_task(events_of(model, "the cat", Sampling(max_tokens=9))) for _ in range(5)]
    assert {len(tokens_in(task.result())) for task in running} == {9}


async def test_a_child_that_stalls_while_loading_fails_the_load(tiny_model: Path, tmp_path: Path) -> None:
    engine = llama_server_engine(tmp_path, stall_timeout_s=0.5)  # 10 times longer during a load, which may wait for the disk
    before = children()
    loading = asyncio.create_task(engine.load(llama_server_spec(tiny_model)))
    while children() == before:
        await asyncio.to_thread(os.sched_yield)
    for pid in children() - before:
        os.kill(int(pid), signal.SIGSTOP)
    with pytest.raises(ModelLoadFailed, match=r"for 0\.5 s"):
        await loading
    assert children() == before


async def test_an_idle_child_is_not_treated_as_stalled(tiny_model: Path, tmp_path: Path) -> None:
    engine = llama_server_engine(tmp_path, stall_timeout_s=0.5)
    model = await engine.load(llama_server_spec(tiny_model))
    await events_of(model, "the cat", Sampling(max_tokens=5))
    os.kill(model.pid, signal.SIGSTOP)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1.5):
            await model.wait_lost()
    os.kill(model.pid, signal.SIGCONT)
    assert tokens_in(await events_of(model, "the cat", Sampling(max_tokens=5)))
    await engine.close()


async def test_a_closed_model_leaves_no_process(engine: LlamaServerEngine, tiny_model: Path) -> None:
    model = await engine.load(llama_server_spec(tiny_model))
    pid = model.pid
    assert is_alive(pid)
    await model.close()
    assert not is_alive(pid)


async def test_a_child_ends_with_its_worker(engine: LlamaServerEngine, tiny_model: Path) -> None:
    model = await engine.load(llama_server_spec(tiny_model))
    model._process._child._stdin.close()
    assert "code 0" in await model.wait_lost()


async def test_a_failed_load_includes_the_llama_cpp_error(engine: LlamaServerEngine, tiny_model: Path, tmp_path: Path) -> None:
    nothing = tmp_path / "nothing.gguf"
    nothing.write_bytes(b"GGUF\x03\x00\x00\x00" + bytes(16))
    with pytest.raises(ModelLoadFailed) as rejection:
        await engine.load(llama_server_spec(nothing))
    assert str(nothing) in str(rejection.value)
    assert "error loading model" in str(rejection.value)


@pytest.mark.parametrize("kept", [0.0001, 0.01, 0.8, 0.999])
async def test_a_truncated_file_is_rejected_before_loading(
    engine: LlamaServerEngine, tiny_model: Path, tmp_path: Path, kept: float
) -> None:
    cut = tmp_path / "cut.gguf"
    whole = tiny_model.read_bytes()  # noqa: ASYNC240 - half a megabyte
    cut.write_bytes(whole[: int(len(whole) * kept)])
    before = children()
    with pytest.raises(ModelLoadFailed, match=r"cut\.gguf: .*truncated"):
        await engine.check(llama_server_spec(cut))
    assert children() == before


async def test_a_check_detects_a_repaired_file(engine: LlamaServerEngine, tiny_model: Path, tmp_path: Path) -> None:
    path = tmp_path / "model.gguf"
    with pytest.raises(ModelLoadFailed, match="is missing"):
        await engine.check(llama_server_spec(path))
    path.write_bytes(tiny_model.read_bytes())  # noqa: ASYNC240 - half a megabyte
    await engine.check(llama_server_spec(path))


async def test_garbage_after_a_valid_magic_number_is_rejected(engine: LlamaServerEngine, tmp_path: Path) -> None:
    for size in (0, 4, 20, 4000):
        garbage = tmp_path / f"{size}.gguf"
        garbage.write_bytes((b"GGUF\x03\x00\x00\x00" + bytes(range(256)) * 16)[:size])
        with pytest.raises(ModelLoadFailed, match=garbage.name):
            await engine.load(llama_server_spec(garbage))


async def test_a_context_longer_than_the_training_context_is_rejected(engine: LlamaServerEngine, tiny_model: Path) -> None:
    with pytest.raises(ModelLoadFailed, match=r"512 .* 4,096"):
        await engine.load(llama_server_spec(tiny_model, context_tokens=4096))


async def test_a_cancelled_load_leaves_no_process(engine: LlamaServerEngine, tiny_model: Path) -> None:
    before = children()
    loading = asyncio.create_task(engine.load(llama_server_spec(tiny_model)))
    while children() == before and not loading.done():
        await asyncio.to_thread(os.sched_yield)
    loading.cancel()
    with pytest.raises(asyncio.CancelledError):
        await loading
    assert children() == before


def children() -> set[str]:
    return set(Path(f"/proc/self/task/{os.getpid()}/children").read_text().split())


async def test_a_tiny_temperature_is_greedy(engine: LlamaServerEngine, tiny_model: Path) -> None:
    model = await engine.load(llama_server_spec(tiny_model))
    greedy = text_in(await events_of(model, "the cat", Sampling(max_tokens=20)))
    assert text_in(await events_of(model, "the cat", Sampling(max_tokens=20, temperature=1e-30, seed=3))) == greedy


# --- the real model ---------------------------------------------------------------------------------


async def test_the_real_model_continues_a_sentence(gemma: tuple[Catalogue, Path]) -> None:
    catalogue, folder = gemma
    engine = llama_server_engine(folder, catalogue)
    model = await engine.load(catalogue.get("gemma-3-270m"))
    text = text_in(await events_of(model, "The capital of France is", Sampling(max_tokens=16)))
    await engine.close()
    assert text.startswith(" the capital of")
    assert "France" in text


async def test_emoji_of_the_real_model_arrive_whole(gemma: tuple[Catalogue, Path]) -> None:
    catalogue, folder = gemma
    engine = llama_server_engine(folder, catalogue)
    model = await engine.load(catalogue.get("gemma-3-270m"))
    text = text_in(await events_of(model, "\U0001f9a9" * 7, Sampling(max_tokens=24)))
    await engine.close()
    assert "\ufffd" not in text.rstrip("\ufffd")
    assert max(text) > "\U0001f000"


def test_the_load_estimate_is_a_process_start_plus_a_second_per_gigabyte(tmp_path: Path) -> None:
    assert llama_server_engine(tmp_path).expected_load_s(llama_server_spec(tmp_path, size_bytes=3 * 10**9)) == pytest.approx(4.0)
