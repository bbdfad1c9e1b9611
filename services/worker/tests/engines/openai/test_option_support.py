"""Requests to servers that reject an option."""

import pytest

from roost.worker.engines.upstream.option_support import OptionTrial, RejectedOptions

BODY = {"model": "m", "prompt": "x", "max_tokens": 5, "top_p": 1.0, "stream_options": {"include_usage": True}}
PENALTIES = {"repeat_penalty": 1.1, "repetition_penalty": 1.1}
ADVICE = "Unsupported parameter: 'max_tokens' is not supported with this model. Use 'max_completion_tokens' instead."


@pytest.mark.parametrize(
    ("body", "problem", "changed"),
    [
        (BODY, "extra_forbidden: body, stream_options", {"stream_options": None}),
        (BODY, "Unsupported parameter: 'top_p' is not supported with this model.", {"top_p": None}),
        (BODY | {"temperature": 1.0}, "Unsupported parameter: 'temperature' is not supported with this model.", {"temperature": None}),
        (BODY, ADVICE, {"max_tokens": None, "max_completion_tokens": 5}),
        ({"input": ["x"], "encoding_format": "base64"}, "encoding_format must be float", {"encoding_format": None}),
        (BODY | PENALTIES, "unknown field repetition_penalty", {"repetition_penalty": None}),
    ],
)
def test_an_option_that_does_not_affect_output_is_dropped_or_renamed_from_then_on(
    body: dict[str, object], problem: str, changed: dict[str, object]
) -> None:
    trial = OptionTrial(rejected := RejectedOptions(), body)
    assert trial.options == body
    assert trial.should_retry(problem)
    assert OptionTrial(rejected, body).options == body
    trial.succeeded()
    assert (
        OptionTrial(rejected, body).options
        == trial.options
        == {name: value for name, value in (body | changed).items() if value is not None}
    )


@pytest.mark.parametrize(
    ("body", "problem"),
    [
        (BODY | {"top_p": 0.9}, "Unsupported parameter: 'top_p' is not supported with this model."),
        (BODY | {"temperature": 0.0}, "Unsupported parameter: 'temperature' is not supported with this model."),
        (BODY, "'max_tokens' or 'max_completion_tokens' is too large: 5000"),
        (BODY | PENALTIES, "extra inputs: repeat_penalty, repetition_penalty"),
        (BODY, "the prompt is too long"),
    ],
)
def test_an_option_that_the_client_set_is_never_dropped(body: dict[str, object], problem: str) -> None:
    trial = OptionTrial(RejectedOptions(), body)
    assert not trial.should_retry(problem)
    assert trial.options == body


def test_a_repeated_rejection_adapts_the_request_only_once() -> None:
    trial = OptionTrial(RejectedOptions(), BODY)
    assert trial.should_retry(ADVICE)
    assert not trial.should_retry(ADVICE)


@pytest.mark.parametrize(
    ("bad", "problem"),
    [
        ({"repeat_penalty": 9.0, "repetition_penalty": 9.0}, "repetition_penalty must be in (0, 2]"),
        ({"stream_options": {"include_usage": True, "other": 1}}, "extra_forbidden: stream_options.other"),
        ({"repetition_penalty": 9.0}, "repetition_penalty is out of range in {'stream_options': ..., 'top_p': 1.0}"),
    ],
)
def test_a_rejected_value_changes_nothing_for_other_values_even_if_the_retry_succeeds(bad: dict[str, object], problem: str) -> None:
    trial = OptionTrial(rejected := RejectedOptions(), BODY | PENALTIES | bad)
    assert trial.should_retry(problem)
    trial.succeeded()
    assert OptionTrial(rejected, BODY | PENALTIES).options == BODY | PENALTIES
