"""Generation requests are validated field by field."""

from dataclasses import replace

import pytest
from one_call import text_request

from roost.cluster.catalogue import ModelSpec
from roost.cluster.chat import Chat, ChatMessage
from roost.cluster.errors import InvalidField, NotServedHere
from roost.worker.engines.in_process.request import read_call
from roost.worker.engines.interface import Resume, ResumePolicy
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.requests.generation import Generated

SPEC = ModelSpec(name="m", engine="simulated", source="published", size_bytes=1, default_max_tokens=7, max_tokens=64)


def call_of(request, spec=SPEC):
    """Return what an engine without an HTTP server gets for a request."""
    return read_call(UpstreamBody(request.http, "m", spec, generation_id=request.generation_id))


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("model", ""),
        ("model", "x" * 129),
        ("request_id", "x" * 129),
        ("prompt", ""),
        ("prompt", "x" * (8 * 1024 * 1024 + 1)),
        ("prompt", "é" * (4 * 1024 * 1024 + 1)),
        ("priority", 11),
        ("priority", -1),
        ("max_tokens", -1),
        ("temperature", -0.1),
        ("temperature", 2.1),
        ("top_p", 1.1),
        ("top_p", -0.1),
        ("top_k", -2),
        ("top_k", 1001),
        ("top_p", 10**400),
        ("stop", ("x",) * 9),
        ("decision_id", "x" * 129),
        ("generation_id", b"short"),
        ("attempt", 1),  # of what
        ("attempt", 1_000_001),
        ("presence_penalty", 2.1),
        ("frequency_penalty", -2.1),
        ("repeat_penalty", -0.1),
        ("logprobs", -1),
        ("logprobs", 21),
    ],
)
def test_a_bad_field_is_rejected_by_name(field: str, value: object) -> None:
    with pytest.raises(InvalidField) as rejected:
        call_of(text_request(**{"model": "m", "prompt": "hello", field: value}))  # type: ignore[arg-type]
    assert rejected.value.field == field


def test_a_long_stop_string_is_rejected_by_index() -> None:
    with pytest.raises(InvalidField) as rejected:
        call_of(text_request(model="m", prompt="hello", stop=("ok", "x" * 65)))
    assert rejected.value.field == "stop[1]"


def test_several_choices_are_left_to_the_gateway() -> None:
    with pytest.raises(NotServedHere):
        call_of(text_request("m", Chat((ChatMessage("user", "Hi"),), '{"n": 2}')))
    assert call_of(text_request("m", Chat((ChatMessage("user", "Hi"),), '{"n": 1}')))


def test_all_attempts_at_a_sampled_request_share_a_seed() -> None:
    seeds = [call_of(text_request("m", temperature=1.0, generation_id=each * 16)).sampling.seed for each in (b"a", b"a", b"b")]
    assert seeds[0] == seeds[1] != seeds[2]


def test_the_largest_prompt_is_accepted() -> None:
    assert call_of(text_request(model="m", prompt="x" * (8 * 1024 * 1024))).prompt


def test_zero_means_the_models_default() -> None:
    sampling = call_of(text_request(model="m", prompt="hello")).sampling
    assert (sampling.max_tokens, sampling.top_p, sampling.temperature, sampling.seed) == (7, 1.0, 0.0, None)


def test_a_chat_response_is_not_truncated_by_default() -> None:
    chat = Chat((ChatMessage("user", "Hi"),))
    spec = replace(SPEC, default_max_tokens=0)
    resolved = [call_of(text_request(model="m", chat=chat, max_tokens=most), spec).sampling for most in (0, 5)]
    assert [(sampling.max_tokens, sampling.max_tokens_is_explicit) for sampling in resolved] == [(64, False), (5, True)]


def test_max_tokens_above_the_models_limit_is_lowered_to_it() -> None:
    assert call_of(text_request(model="m", prompt="hello", max_tokens=65)).sampling.max_tokens == 64


@pytest.mark.parametrize(
    ("field", "fields"),
    [
        ("generated.tokens", {"tokens": -1}),
        ("generated.tokens", {"text": "so many words"}),
        ("generated.text", {"tokens": 3}),
        ("generated.text", {"tokens": 1, "text": "x" * (8 * 1024 * 1024 + 1)}),
        ("generated.fingerprint", {"fingerprint": "x" * 1025}),
        ("generated.approximate_because", {"approximate_because": "x" * 513}),
        ("generated.resumes", {"resumes": 1_000_001}),
        ("generated.handed_over_s", {"handed_over_s": -1.0}),
        ("generated.handed_over_by", {"handed_over_by": "http://elsewhere"}),
        ("generated.handed_over_s", {"handed_over_s": float("nan")}),
    ],
)
def test_resume_data_is_validated_field_by_field(field: str, fields: dict[str, object]) -> None:
    with pytest.raises(InvalidField) as rejected:
        Generated(**fields)  # type: ignore[arg-type]
    assert rejected.value.field == field


def test_a_resume_without_tokens_starts_from_the_beginning() -> None:
    assert text_request(model="m", prompt="hello", generated=Generated(fingerprint="engine=x", resumes=2)).resume is None


def test_a_generation_resumes_after_the_tokens_already_sent() -> None:
    by_text = text_request(model="m", prompt="hello", generated=Generated(text=" a b", tokens=2), resume_policy=ResumePolicy.EXACT)
    assert by_text.resume == Resume(2, (), " a b", "", ResumePolicy.EXACT)


def test_a_non_resumable_generation_is_not_resumed() -> None:
    with pytest.raises(InvalidField, match=r"resume_policy: .*NEVER"):
        text_request(model="m", prompt="hello", generated=Generated("a", 1), resume_policy=ResumePolicy.NEVER)


def test_penalties_reach_the_engine_and_zero_is_none() -> None:
    sampling = call_of(text_request(model="m", prompt="hello", presence_penalty=0.5, frequency_penalty=-1.0, repeat_penalty=1.1)).sampling
    assert (sampling.presence_penalty, sampling.frequency_penalty, sampling.repeat_penalty, sampling.has_penalties) == (
        0.5,
        -1.0,
        1.1,
        True,
    )
    assert not call_of(text_request(model="m", prompt="hello")).sampling.has_penalties
