"""Requests survive a protobuf round trip."""

import pytest
from one_call import forward_request, text_request

from roost.cluster.errors import InvalidField
from roost.cluster.worker_state import CacheResult
from roost.flow.stream_events import Phase, Progress
from roost.v1 import worker_pb2
from roost.worker.engines.interface import FinishReason, ResumePolicy
from roost.worker.requests.generation import UNKNOWN_REASON, AcceptedEvent, CompletedEvent, Generated, PhaseTimes, StartedEvent
from roost.worker.rpc.codec import forward_request_from_wire, generated_from_wire, generation_event_to_wire


def test_an_absent_policy_is_fast_and_an_unknown_one_is_rejected() -> None:
    wire = forward_request("m")
    assert forward_request_from_wire(wire).resume_policy is ResumePolicy.FAST
    wire.envelope.resume_policy = 9  # type: ignore[assignment]  # as a newer client may
    with pytest.raises(InvalidField) as rejection:
        forward_request_from_wire(wire)
    assert rejection.value.field == "resume_policy"


def test_an_approximate_resume_stays_approximate_without_a_reason() -> None:
    wire = worker_pb2.Generated(text="a", tokens=1, exactness=worker_pb2.EXACTNESS_APPROXIMATE)
    assert generated_from_wire(wire).approximate_because == UNKNOWN_REASON
    assert (
        generated_from_wire(worker_pb2.Generated(text="a", tokens=1, approximate_because="ignored where it is exact")).approximate_because
        == ""
    )


def test_generation_status_events_are_encoded() -> None:
    accepted = generation_event_to_wire(AcceptedEvent("r", "w", CacheResult.HIT, 3, fingerprint="engine=x")).accepted
    assert (accepted.queue_position, accepted.fingerprint) == (3, "engine=x")
    started = generation_event_to_wire(StartedEvent("engine=x", "a reason")).started
    assert (started.exactness, started.approximate_because) == (worker_pb2.EXACTNESS_APPROXIMATE, "a reason")
    completed = CompletedEvent(FinishReason.STOP, 1, 2, PhaseTimes(0.0, 0.0, 0.0, 0.0), CacheResult.HIT, resumes=2)
    completion = generation_event_to_wire(completed).completion
    assert (completion.resumes, completion.exactness) == (2, worker_pb2.EXACTNESS_EXACT)
    progress = generation_event_to_wire(Progress(Phase.LOADING, fraction=0.25, eta_s=3.0)).progress
    assert progress == worker_pb2.Progress(phase=worker_pb2.GENERATION_PHASE_LOADING, fraction=0.25, eta_s=3.0)


def test_a_request_arrives_with_its_body_and_its_envelope() -> None:
    fields = {
        "request_id": "r",
        "priority": 3,
        "max_tokens": 5,
        "generation_id": b"g" * 16,
        "attempt": 2,
        "waited_s": 1.5,
        "cache_peer": "b",
    }
    wire = forward_request("m", "Hi", **fields, generated={"text": "a b", "tokens": 2, "handed_over_by": "a", "handed_over_s": 0.5})
    generated = Generated("a b", 2, handed_over_s=0.5, handed_over_by="a")
    assert forward_request_from_wire(wire) == text_request("m", "Hi", **fields, generated=generated)
