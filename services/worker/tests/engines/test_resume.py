"""Required behaviour of every engine when resuming a generation. See also `test_engine_suite.py`."""

import asyncio
from dataclasses import replace

import pytest
from engine_subjects import GREEDY, SAMPLED, SETTINGS, Subject, events_of, resume_from, text_in, tokens_in

from roost.cluster.fingerprints import WEIGHTS, parts_of
from roost.worker.engines.interface import (
    Engine,
    Finished,
    FinishReason,
    GeneratedToken,
    GenerationEvent,
    LoadedModel,
    PrefillDone,
    ResumePolicy,
    Sampling,
)


def because(events: list[GenerationEvent]) -> str:
    return next(event.approximate_because for event in events if isinstance(event, PrefillDone))


def needs_exactness(subject: Subject) -> None:
    if subject.spec.engine in ("openai", "llama-server"):
        pytest.skip("this engine resumes only approximately")


async def second_model(engine: Engine, subject: Subject) -> LoadedModel:
    """Load the same weights separately, as another worker would."""
    return await engine.load(subject.spec)


async def test_a_fingerprint_identifies_engine_and_weights_independent_of_location(engine: Engine, subject: Subject) -> None:
    model, second = await engine.load(subject.spec), await second_model(engine, subject)
    assert model.fingerprint == second.fingerprint
    parts = parts_of(model.fingerprint)
    assert parts["engine"] == subject.spec.engine
    assert parts[WEIGHTS]


@pytest.mark.parametrize("sampling", SETTINGS.values(), ids=SETTINGS)
async def test_a_generation_resumes_exactly_from_any_point(engine: Engine, subject: Subject, sampling: Sampling) -> None:
    needs_exactness(subject)
    model, second = await engine.load(subject.spec), await second_model(engine, subject)
    whole = await events_of(model, subject.prompt, sampling)
    tokens = tokens_in(whole)
    for cut in (0, 1, 2, 7, len(tokens) - 1, len(tokens)):
        rest = await events_of(second, subject.prompt, sampling, resume_from(tokens[:cut], model.fingerprint))
        assert tokens_in(rest) == tokens[cut:]
        assert because(rest) == ""
        assert rest[-1] == whole[-1]


async def test_a_resumed_generation_can_be_resumed_again(engine: Engine, subject: Subject) -> None:
    needs_exactness(subject)
    model = await engine.load(subject.spec)
    tokens = tokens_in(await events_of(model, subject.prompt, SAMPLED))
    so_far: list[GeneratedToken] = []
    while len(so_far) < len(tokens):
        rest = tokens_in(await events_of(model, subject.prompt, SAMPLED, resume_from(so_far, model.fingerprint, ResumePolicy.FAST)))
        so_far += rest[:3]
    assert so_far == tokens


async def test_a_stop_string_that_spans_the_resume_point_ends_the_generation(engine: Engine, subject: Subject) -> None:
    needs_exactness(subject)
    model = await engine.load(subject.spec)
    tokens = tokens_in(await events_of(model, subject.prompt, GREEDY))
    ends = "".join(token.text for token in tokens[4:7])
    sampling = replace(GREEDY, stop=(ends, "\x00never"))
    whole = await events_of(model, subject.prompt, sampling)
    assert isinstance(whole[-1], Finished)
    assert whole[-1].reason is FinishReason.STOP
    for cut in range(len(tokens_in(whole)) + 1):
        rest = await events_of(model, subject.prompt, sampling, resume_from(tokens_in(whole)[:cut], model.fingerprint))
        assert text_in(rest) == text_in(whole)[len("".join(token.text for token in tokens_in(whole)[:cut])) :]
        assert rest[-1] == whole[-1]


async def test_resuming_from_text_continues_the_numbering_and_is_approximate_on_a_server(engine: Engine, subject: Subject) -> None:
    model = await engine.load(subject.spec)
    whole = await events_of(model, subject.prompt, GREEDY)
    for cut in (1, 5, 15):
        resume = resume_from(tokens_in(whole)[:cut], model.fingerprint)
        rest = await events_of(model, subject.prompt, GREEDY, resume)
        assert bool(because(rest)) == (subject.spec.engine != "simulated")
        assert len(tokens_in(rest)) == 16 - cut
        assert isinstance(rest[-1], Finished)


async def test_the_prompt_token_count_excludes_resumed_output(engine: Engine, subject: Subject) -> None:
    model = await engine.load(subject.spec)

    def prompt_tokens(events: list[GenerationEvent]) -> int:
        return max(event.prompt_tokens for event in events if isinstance(event, PrefillDone | Finished))

    whole = await events_of(model, subject.prompt, GREEDY)
    rest = await events_of(model, subject.prompt, GREEDY, resume_from(tokens_in(whole)[:8], model.fingerprint))
    # A server counts the resumed text as prompt, and may tokenize it differently than it was generated.
    assert abs(prompt_tokens(rest) - prompt_tokens(whole)) <= (0 if subject.spec.engine == "simulated" else 16)


async def test_a_different_fingerprint_makes_a_resume_approximate(engine: Engine, subject: Subject) -> None:
    model = await engine.load(subject.spec)
    tokens = tokens_in(await events_of(model, subject.prompt, GREEDY))
    rest = await events_of(model, subject.prompt, GREEDY, resume_from(tokens[:5], f"{model.fingerprint};more=1"))
    assert ("more was 1 and is none" if subject.spec.engine == "simulated" else "continued") in because(rest)
    assert len(tokens_in(rest)) == len(tokens) - 5


async def test_resuming_a_complete_output_yields_only_the_finish_event(engine: Engine, subject: Subject) -> None:
    model = await engine.load(subject.spec)
    tokens = tokens_in(await events_of(model, subject.prompt, GREEDY))
    first, *rest = await events_of(model, subject.prompt, GREEDY, resume_from(tokens, model.fingerprint))
    assert isinstance(first, PrefillDone)
    assert [event.reason for event in rest if isinstance(event, Finished)] == [FinishReason.LENGTH]
    assert len(rest) == 1


async def test_resumed_and_new_generations_run_concurrently(engine: Engine, subject: Subject) -> None:
    needs_exactness(subject)
    model = await engine.load(subject.spec)
    tokens = tokens_in(await events_of(model, subject.prompt, SAMPLED))
    async with asyncio.TaskGroup() as group:
        running = [
            group.create_task(events_of(model, subject.prompt, SAMPLED, resume_from(tokens[:cut], model.fingerprint) if cut else None))
            for cut in range(model.max_parallel)
        ]
    assert [tokens_in(task.result()) for task in running] == [tokens[cut:] for cut in range(model.max_parallel)]
