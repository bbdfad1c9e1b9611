"""Streams on servers that reject `stream_options`."""

from collections import deque

from roost.worker.engines.forward.server_quirks import UsageTrial

USAGE = {"stream_options": {"include_usage": True}}
REJECTION = "extra_forbidden: body, stream_options"


def test_rejected_fields_are_left_out_from_the_first_success_without_them() -> None:
    trial = UsageTrial(rejected := deque(), USAGE)
    assert trial.fields == USAGE
    assert trial.should_retry(REJECTION)
    assert UsageTrial(rejected, USAGE).fields == USAGE
    trial.succeeded()
    assert UsageTrial(rejected, USAGE).fields == trial.fields == {}


def test_another_error_changes_nothing() -> None:
    trial = UsageTrial(deque(), USAGE)
    assert not trial.should_retry("the prompt is too long")
    assert trial.fields == USAGE


def test_a_repeated_rejection_adapts_the_request_only_once() -> None:
    trial = UsageTrial(deque(), USAGE)
    assert trial.should_retry(REJECTION)
    assert not trial.should_retry(REJECTION)


def test_a_rejected_value_changes_nothing_for_other_values_even_if_the_retry_succeeds() -> None:
    trial = UsageTrial(rejected := deque(), {"stream_options": {"include_usage": True, "other": 1}})
    assert trial.should_retry("extra_forbidden: stream_options.other")
    trial.succeeded()
    assert UsageTrial(rejected, USAGE).fields == USAGE
