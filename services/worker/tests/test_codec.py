"""Requests survive a protobuf round trip."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from roost.cluster.chat import Chat, ChatMessage
from roost.cluster.errors import InvalidField
from roost.cluster.worker_state import CacheResult
from roost.v1 import worker_pb2
from roost.worker.core.request_status import GenerationPhase, RequestStatus
from roost.worker.engines.interface import FinishReason, ResumePolicy
from roost.worker.requests.generation import AcceptedEvent, CompletedEvent, GenerationRequest, PhaseTimes, StartedEvent
from roost.worker.requests.resume_point import NOTHING_GENERATED, UNKNOWN_REASON, Generated
from roost.worker.rpc.codec import (
    RESUME_POLICIES,
    generated_from_wire,
    generation_event_to_wire,
    generation_request_from_wire,
    request_status_to_wire,
)

names = st.text(st.characters(codec="utf-8", categories=["L", "N", "P"]), min_size=1, max_size=20)
texts = st.text(st.characters(codec="utf-8"), max_size=50)
outputs = st.lists(st.integers(0, 2**31 - 1), max_size=8).flatmap(
    lambda ids: st.builds(
        Generated,
        handed_over_s=st.none() | st.floats(0.0, 86_400.0),
        handed_over_by=st.sampled_from(["", "worker-1"]),
        ids=st.just(tuple(ids)),
        text=texts if ids else st.just(""),
        tokens=st.sampled_from([0, len(ids)]),
        fingerprint=texts,
        resumes=st.integers(0, 1_000_000),
        approximate_because=texts,
    )
)
requests = st.builds(
    GenerationRequest,
    model=names,
    prompt=st.text(st.characters(codec="utf-8"), min_size=1, max_size=50),
    request_id=st.text(st.characters(codec="utf-8", exclude_categories=["C", "Z"]), max_size=128),
    priority=st.integers(0, 9),
    max_tokens=st.integers(0, 2**31 - 1),
    temperature=st.floats(0.0, 2.0),
    top_p=st.floats(0.0, 1.0),
    top_k=st.integers(0, 1000),
    seed=st.none() | st.integers(0, 2**32 - 1),
    stop=st.lists(names, max_size=8).map(tuple),
    decision_id=st.text(st.characters(codec="utf-8"), max_size=128),
    waited_s=st.floats(0.0, 86_400.0),
    generated=outputs,
    generation_id=st.binary(min_size=16, max_size=16),
    attempt=st.integers(0, 1_000_000),
    resume_policy=st.sampled_from([ResumePolicy.EXACT, ResumePolicy.FAST]),
    presence_penalty=st.floats(-2.0, 2.0),
    frequency_penalty=st.floats(-2.0, 2.0),
    repeat_penalty=st.floats(0.0, 2.0),
    logprobs=st.none() | st.integers(0, 20),
)


chats = st.builds(
    Chat,
    messages=st.lists(st.builds(ChatMessage, role=names, content=texts, more=st.sampled_from(["", '{"name":"Ada"}'])), min_size=1).map(
        tuple
    ),
    options=st.sampled_from(["", '{"tools":[]}']),
)


def generated_to_wire(generated: Generated) -> worker_pb2.Generated:
    return worker_pb2.Generated(
        ids=generated.ids,
        text=generated.text,
        tokens=generated.tokens,
        fingerprint=generated.fingerprint,
        resumes=generated.resumes,
        exactness=worker_pb2.EXACTNESS_APPROXIMATE if generated.approximate_because else worker_pb2.EXACTNESS_EXACT,
        approximate_because=generated.approximate_because,
        handed_over_s=generated.handed_over_s,
        handed_over_by=generated.handed_over_by,
    )


def messages_to_wire(chat: Chat) -> list[worker_pb2.ChatMessage]:
    return [worker_pb2.ChatMessage(role=message.role, content=message.content, more_json=message.more) for message in chat.messages]


def generation_request_to_wire(request: GenerationRequest) -> worker_pb2.GenerateRequest:
    return worker_pb2.GenerateRequest(
        model=request.model,
        prompt=request.prompt,
        request_id=request.request_id,
        priority=request.priority,
        max_tokens=request.max_tokens,
        temperature=request.temperature,
        top_p=request.top_p,
        top_k=request.top_k,
        seed=request.seed,
        stop=request.stop,
        decision_id=request.decision_id,
        waited_s=request.waited_s,
        time_left_s=request.time_left_s,
        waited_for_load=request.waited_for_load,
        spare_copies=request.spare_copies,
        cache_peer=request.cache_peer,
        replica=request.replica,
        starts_replica=request.starts_replica,
        prefix_blocks=request.hashes.blocks,
        prefix_bytes=request.hashes.length,
        session=request.session,
        caller=request.caller,
        reports_start=request.reports_start,
        generated=None if request.generated == NOTHING_GENERATED else generated_to_wire(request.generated),
        generation_id=request.generation_id,
        attempt=request.attempt,
        resume_policy=RESUME_POLICIES[request.resume_policy],
        presence_penalty=request.presence_penalty,
        frequency_penalty=request.frequency_penalty,
        repeat_penalty=request.repeat_penalty,
        logprobs=request.logprobs,
        inherited_sampling=request.inherited_sampling,
        messages=[] if request.chat is None else messages_to_wire(request.chat),
        chat_options_json="" if request.chat is None else request.chat.options,
        embed=() if request.embedding is None else request.embedding.inputs,
        dimensions=0 if request.embedding is None else request.embedding.dimensions,
    )


@given(requests | st.builds(GenerationRequest, model=names, chat=chats))
def test_a_request_is_unchanged_by_a_round_trip(request: GenerationRequest) -> None:
    wire = worker_pb2.GenerateRequest.FromString(generation_request_to_wire(request).SerializeToString())
    assert generation_request_from_wire(wire) == request


@pytest.mark.parametrize("seed", [None, 0, 7])
def test_an_absent_seed_is_not_a_seed_of_zero(seed: int | None) -> None:
    wire = worker_pb2.GenerateRequest(model="m", prompt="x", seed=seed)
    assert generation_request_from_wire(wire).seed == seed


def test_a_request_has_a_prompt_or_messages_and_never_both() -> None:
    message = worker_pb2.ChatMessage(role="user", content="hello")
    with pytest.raises(InvalidField, match="prompt, messages"):
        generation_request_from_wire(worker_pb2.GenerateRequest(model="m", prompt="x", messages=[message]))
    with pytest.raises(InvalidField, match="or messages"):
        generation_request_from_wire(worker_pb2.GenerateRequest(model="m"))


def test_an_absent_policy_is_fast_and_an_unknown_one_is_rejected() -> None:
    wire = worker_pb2.GenerateRequest(model="m", prompt="x")
    assert generation_request_from_wire(wire).resume_policy is ResumePolicy.FAST
    wire.resume_policy = 9  # type: ignore[assignment]  # as a newer client may
    with pytest.raises(InvalidField) as rejection:
        generation_request_from_wire(wire)
    assert rejection.value.field == "resume_policy"


def test_an_approximate_resume_stays_approximate_without_a_reason() -> None:
    wire = worker_pb2.Generated(ids=[1], exactness=worker_pb2.EXACTNESS_APPROXIMATE)
    assert generated_from_wire(wire).approximate_because == UNKNOWN_REASON
    assert generated_from_wire(worker_pb2.Generated(ids=[1], approximate_because="ignored where it is exact")).approximate_because == ""


def test_generation_status_events_are_encoded() -> None:
    accepted = generation_event_to_wire(
        AcceptedEvent("r", "w", CacheResult.HIT, 3, seed=0, fingerprint="engine=x", resumed_from=7)
    ).accepted
    assert (accepted.HasField("seed"), accepted.seed, accepted.fingerprint, accepted.resumed_from) == (True, 0, "engine=x", 7)
    assert not generation_event_to_wire(AcceptedEvent("r", "w", CacheResult.HIT, 3)).accepted.HasField("seed")
    started = generation_event_to_wire(StartedEvent("engine=x", "a reason")).started
    assert (started.exactness, started.approximate_because) == (worker_pb2.EXACTNESS_APPROXIMATE, "a reason")
    completed = CompletedEvent(FinishReason.STOP, 1, 2, PhaseTimes(0.0, 0.0, 0.0, 0.0), CacheResult.HIT, resumes=2)
    completion = generation_event_to_wire(completed).completion
    assert (completion.resumes, completion.exactness) == (2, worker_pb2.EXACTNESS_EXACT)
    progress = request_status_to_wire(RequestStatus(GenerationPhase.LOADING, fraction=0.25, eta_s=3.0)).progress
    assert progress == worker_pb2.Progress(phase=worker_pb2.GENERATION_PHASE_LOADING, fraction=0.25, eta_s=3.0)
