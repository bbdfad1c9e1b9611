"""The backoff that a model earns when many of its requests fail together."""

from roost.cluster.errors import EngineFailed
from roost.scheduler.state.failures import backoff_s, strikes
from roost.worker.core.reporting.failures import ModelFailures

LOST = EngineFailed("m", "it crashed", is_model_lost=True)


def backoff_of(failures):
    return backoff_s(strikes(failures.snapshot["m"]))


def test_one_freeze_under_64_streams_earns_a_backoff_no_longer_than_the_freeze():
    failures = ModelFailures()
    for now in (8.0, 20.0):
        for stream in range(64):
            failures.stalled("m", LOST, now + stream / 100)
    for stream in range(64):
        failures.request_failed("m", str(stream), LOST, 30.0 + stream / 100)
    assert 0 < backoff_of(failures) <= 30.0
    assert not failures.snapshot["m"].may_be_healthy


def test_the_backoff_doubles_while_each_trial_request_fails():
    failures, now, backoffs = ModelFailures(), 0.0, []
    for trial in range(5):
        failures.request_failed("m", str(trial), LOST, now)
        backoffs.append(backoff_of(failures))
        now += backoffs[-1]
    assert backoffs == [0, 1, 2, 4, 8]
