"""Required behaviour of every engine that can export a generation's KV cache. See also `test_resume.py`."""

from contextlib import aclosing
from dataclasses import replace

import pytest
from engine_subjects import GREEDY, SETTINGS, Subject, events_of, resume_from, text_in, tokens_in
from one_call import generate_on

from roost.cluster.limits import MAX_STATE_BYTES as MOST
from roost.worker.engines.interface import (
    Engine,
    Exported,
    GeneratedToken,
    GenerationEvent,
    KvCache,
    LoadedModel,
    PrefillDone,
    Resume,
    Sampling,
)


@pytest.fixture(autouse=True)
def _exports_kv_cache(subject: Subject) -> None:
    if subject.spec.engine == "openai":
        pytest.skip("this engine exports no KV cache")


async def export_after(
    model: LoadedModel,
    subject: Subject,
    sampling: Sampling,
    tokens: int,
    *,
    max_bytes: int = MOST,
    resume: Resume | None = None,
) -> tuple[list[GeneratedToken], KvCache | None]:
    """Migrate a generation after the given number of tokens; return its output and its exported KV cache."""
    last: GenerationEvent | None = None
    events: list[GenerationEvent] = []
    while not isinstance(last, Exported):  # a fast model may finish before the export request arrives
        again = None if resume is None else replace(resume, state=resume.state and replace(resume.state))
        events = await events_until_export(model, subject, sampling, tokens, max_bytes=max_bytes, resume=again)
        last = events[-1]
    return tokens_in(events), last.state


async def events_until_export(
    model: LoadedModel, subject: Subject, sampling: Sampling, tokens: int, *, max_bytes: int, resume: Resume | None
) -> list[GenerationEvent]:
    events: list[GenerationEvent] = []
    request_export = None
    async with aclosing(generate_on(model, subject.prompt, sampling, resume)) as generation:
        async for event in generation:
            events.append(event)
            if isinstance(event, PrefillDone):
                request_export = event.request_export
                assert request_export is not None
            if request_export is not None and len(tokens_in(events)) == tokens:
                request_export(max_bytes)
                request_export = None
    return events


def read(events: list[GenerationEvent]) -> PrefillDone:
    return next(event for event in events if isinstance(event, PrefillDone))


@pytest.mark.parametrize("sampling", SETTINGS.values(), ids=SETTINGS)
@pytest.mark.slow
async def test_a_generation_resumes_exactly_from_its_exported_kv_cache(engine: Engine, subject: Subject, sampling: Sampling) -> None:
    if subject.spec.engine == "llama-server":  # with a seed, a server would rerun the request instead
        sampling = replace(sampling, seed=None)
    sampling = replace(sampling, max_tokens=120)  # a fast model emits more tokens before the export request arrives
    model, second = await engine.load(subject.spec), await engine.load(subject.spec)
    whole = await events_of(model, subject.prompt, sampling)
    so_far: list[GeneratedToken] = []
    state, here, there = None, model, second
    for _ in range(2):
        resume = replace(resume_from(so_far, model.fingerprint), state=state) if so_far else None
        tokens, state = await export_after(here, subject, sampling, 1, resume=resume)
        assert state is not None
        so_far += tokens
        here, there = there, here
    rest = await events_of(here, subject.prompt, sampling, replace(resume_from(so_far, model.fingerprint), state=state))
    assert read(rest).used_state
    assert len(so_far + tokens_in(rest)) == len(tokens_in(whole))
    if subject.spec.engine == "llama-server":  # it tokenizes the text anew, and samples with other seeds
        assert read(rest).approximate_because
    else:
        assert read(rest).approximate_because == ""
        assert so_far + tokens_in(rest) == tokens_in(whole)
        assert rest[-1] == whole[-1]
    assert state is not None
    assert not state.pieces, "the restored KV cache was not freed"


async def test_tokens_held_back_for_a_stop_string_are_regenerated(engine: Engine, subject: Subject) -> None:
    model = await engine.load(subject.spec)
    # A late export leaves much text, which takes up to 3 times as many tokens anew. That must fit the context of 256.
    undisturbed = tokens_in(await events_of(model, subject.prompt, replace(GREEDY, max_tokens=70)))
    ends = text_in(list(undisturbed[10:14])) + "\x00never"
    sampling = replace(GREEDY, max_tokens=70, stop=(ends[:64],))
    tokens, state = await export_after(model, subject, sampling, 10)
    while len(tokens) == sampling.max_tokens:  # a fast model exported after its last token, so nothing is left to resume
        tokens, state = await export_after(model, subject, sampling, 10)
    rest = await events_of(model, subject.prompt, sampling, replace(resume_from(tokens, model.fingerprint), state=state))
    assert read(rest).used_state
    # A server tokenizes the earlier text anew, so only the held tokens are sure to be the same.
    assert text_in([*tokens, *rest]).startswith(text_in(undisturbed if subject.spec.engine == "simulated" else undisturbed[:10]))
    assert max(rest[-1].completion_tokens, len([*tokens, *tokens_in(rest)])) == len(undisturbed)  # a server may hold the last back


async def test_a_kv_cache_from_another_generation_is_not_used(engine: Engine, subject: Subject) -> None:
    model = await engine.load(subject.spec)
    sampling = replace(GREEDY, max_tokens=60)
    tokens, state = await export_after(model, subject, sampling, 1)
    assert state is not None
    whole = tokens_in(await events_of(model, "another prompt", sampling))
    resume = resume_from(whole[:9], model.fingerprint)
    expected = tokens_in(await events_of(model, "another prompt", sampling, resume))
    foreign_caches = {
        "of another text": KvCache(state.fingerprint, state.pieces),
        "of another engine": KvCache(f"{state.fingerprint};x=1", state.pieces),
        "broken": KvCache(state.fingerprint, (b"".join(state.pieces)[:40],)),
        "junk": KvCache(state.fingerprint, (b"\xff" * 100,)),
        "empty": KvCache(state.fingerprint, ()),
    }
    for name, foreign_cache in foreign_caches.items():
        if name in ("of another text", "broken") and subject.spec.engine == "simulated":
            continue  # its KV cache is only a placeholder
        rest = await events_of(model, "another prompt", sampling, replace(resume, state=foreign_cache))
        assert name == "of another text" or not read(rest).used_state, name  # llama.cpp restores that one, and then drops it
        assert tokens_in(rest) == expected, name
    assert tokens


async def test_an_oversized_kv_cache_is_not_exported(engine: Engine, subject: Subject) -> None:
    if subject.spec.engine == "simulated":
        pytest.skip("this engine's KV cache is only a placeholder")
    model = await engine.load(subject.spec)
    _, state = await export_after(model, subject, replace(GREEDY, max_tokens=120), 1, max_bytes=1_000)
    assert state is None
