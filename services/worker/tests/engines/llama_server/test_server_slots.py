"""Assigning server slots to generations, and saving their KV caches to files."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from engine_subjects import events_of, llama_server_spec, needs_xllamacpp, text_in
from hypothesis import given
from hypothesis import strategies as st

from roost.cluster.catalogue import Catalogue
from roost.cluster.chat import Chat, ChatMessage
from roost.worker.engines.interface import Exported, PrefillDone, Resume, Sampling
from roost.worker.engines.llama_server.engine import LlamaServerEngine
from roost.worker.engines.llama_server.slots import FOLDER, ServerSlots, SlotMemory, common_prefix_length
from roost.worker.model_files.store.model_store import ModelStore

SYSTEM = "You are a helpful assistant. "


def test_a_prompt_gets_the_slot_with_its_longest_cached_prefix() -> None:
    slots = ServerSlots(3)
    texts = "what is a cat?", f"{SYSTEM} What is a dog?", "what is a cow, and where does it live?"
    taken = [slots.take(text) for text in texts]
    for slot, text in zip(taken, texts, strict=True):
        slots.release(slot, text)
    assert slots.take("what is a cow, and where does it live? In a stable. Who milks it?") == taken[2]
    assert slots.take(f"{SYSTEM} What is a dog? An animal. And a hen?") == taken[1]


def test_an_uncached_prompt_gets_the_least_recently_used_slot() -> None:
    slots = ServerSlots(3)
    for slot in [slots.take(text) for text in ("a", "b", "c")][::-1]:
        slots.release(slot, SYSTEM)
    assert [slots.take("a text of its own") for _ in range(4)] == [2, 1, 0, -1]


def test_a_short_common_prefix_does_not_evict_another_prompts_cache() -> None:
    slots = ServerSlots(2)
    slots.release(slots.take(SYSTEM), SYSTEM)
    assert slots.take(SYSTEM + 20 * SYSTEM.upper()) == 1


@given(st.text("ab"), st.text("ab"))
def test_the_common_prefix_length_is_exact(one: str, other: str) -> None:
    at = common_prefix_length(one, other)
    assert one[:at] == other[:at]
    assert one[at : at + 1] != other[at : at + 1] or at == len(one) == len(other)


@pytest.mark.skipif(sys.platform != "linux", reason="files in memory that have no name")
def test_slot_files_stay_open_while_a_slot_is_held() -> None:
    memory = SlotMemory(2)
    paths = [Path(FOLDER, str(file)) for file in memory.files]
    assert [path.stat().st_size for path in paths] == [0, 0]
    memory.close()
    memory.close()
    assert not memory.can_export
    assert not any("slot" in str(path.readlink()) for path in paths if path.is_symlink())


@needs_xllamacpp
async def test_a_conversation_resumes_from_another_servers_kv_cache(tiny_model: Path, tmp_path: Path) -> None:
    """Up to 64 words are in flight before migration and are prefilled again per character, so the prompt must be longer than that."""
    engine = LlamaServerEngine(ModelStore(Catalogue(), tmp_path))
    chat, sampling = Chat((ChatMessage("user", "the cat sat on the mat " * 11),)), Sampling(max_tokens=120)
    try:
        first, second = [await engine.load(llama_server_spec(tiny_model, context_tokens=512)) for _ in range(2)]
        events = []
        async for event in first.generate(chat, sampling):
            events.append(event)
            if isinstance(event, PrefillDone):
                assert event.request_export is not None
                event.request_export(10**8)
        assert isinstance(events[-1], Exported)
        sent_text = text_in(events)
        resume = Resume(len(events) - 2, (), sent_text, first.fingerprint, state=events[-1].state)
        read, *rest = await events_of(second, chat, sampling, resume)
        assert isinstance(read, PrefillDone)
        assert read.used_state
        assert text_in(rest)
    finally:
        await engine.close()
