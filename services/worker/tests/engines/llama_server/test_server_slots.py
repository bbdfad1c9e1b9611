"""Moving a running generation's KV cache to another server."""

from pathlib import Path

from engine_subjects import events_of, llama_server_engine, llama_server_spec, needs_xllamacpp, text_in
from one_call import generate_on

from roost.cluster.chat import Chat, ChatMessage
from roost.worker.engines.interface import Exported, PrefillDone, Resume, Sampling


@needs_xllamacpp
async def test_a_conversation_resumes_from_another_servers_kv_cache(tiny_model: Path, tmp_path: Path) -> None:
    """Up to 64 words are in flight before migration and are prefilled again per character, so the prompt must be longer than that."""
    engine = llama_server_engine(tmp_path)
    chat, sampling = Chat((ChatMessage("user", "the cat sat on the mat " * 11),)), Sampling(max_tokens=120)
    try:
        first, second = [await engine.load(llama_server_spec(tiny_model, context_tokens=512)) for _ in range(2)]
        events = []
        async for event in generate_on(first, chat, sampling):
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
