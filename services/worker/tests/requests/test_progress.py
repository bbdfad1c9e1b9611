"""The phases of a request that goes back to the queue before its first token."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from roost.worker.engines.interface import Paused
from roost.worker.execution.attempts import RequestAttempts
from roost.worker.execution.readiness import AdmittedRequest
from roost.worker.kvcache.admission import Shortage
from roost.worker.requests.progress import RequestProgress


def test_a_wait_for_other_requests_counts_as_queued_and_only_the_restart_as_a_load():
    progress, job = RequestProgress(), SimpleNamespace(accepted_at=100.0, granted_at=104.0)
    progress.accepted(job, 0)
    progress.granted(104.0, load_started_at=101.0, ready_at=104.0)
    job.granted_at = None
    waiting = progress.times(124.0)
    assert (progress.running_status(124.0), waiting.queued_s, waiting.load_s, waiting.prefill_s) == (None, 20, 4, 0)
    job.granted_at = 131.0
    progress.granted(131.0, load_started_at=129.0, ready_at=131.0)
    times = progress.times(132.0)
    assert (times.queued_s, times.load_s, times.prefill_s) == (25, 6, 1)


def paused_in_prefill(reported_s=10.0):
    progress, job = RequestProgress(), SimpleNamespace(accepted_at=100.0, granted_at=101.0)
    progress.accepted(job, 0)
    progress.granted(101.0, load_started_at=0.0, ready_at=1.0)
    progress.prefill_paused(111.0, reported_s)
    job.granted_at = 120.0
    progress.granted(120.0, load_started_at=116.0, ready_at=120.0)
    return progress


@pytest.mark.parametrize("reported_s", [10.0, 6.0, 0.0], ids=["all", "without the last batch", "no batch"])
def test_the_servers_prefill_time_includes_what_it_had_reported_before_a_pause(reported_s):
    progress = paused_in_prefill(reported_s)
    progress.reported_prefill_s = reported_s + 2
    progress.token(127.0, 500)
    times = progress.times(127.0)
    assert (times.prefill_s, times.decode_s) == (12, 5)


def test_a_paused_prefill_counts_as_prefill_and_its_wait_does_not():
    times = paused_in_prefill().times(122.0)
    assert (times.queued_s, times.load_s, times.prefill_s) == (6, 4, 12)


def test_a_shared_prefix_that_was_computed_before_a_wait_for_the_cache_is_counted_once():
    progress, job = RequestProgress(), SimpleNamespace(accepted_at=100.0, granted_at=101.0)
    progress.accepted(job, 0)
    progress.granted(101.0, load_started_at=0.0, ready_at=1.0)
    attempts = RequestAttempts(Mock(), Mock(), Mock(), Mock(), Mock(), clock=lambda: 111.0)
    run = AdmittedRequest(Mock(), Mock(), Mock(), job, Mock(), progress)
    attempts._pause(run, Paused(Shortage(100, 200), response=SimpleNamespace(has_begun=False, earlier_prefill_s=10.0)))
    progress.granted(120.0, load_started_at=0.0, ready_at=1.0)
    progress.reported_prefill_s = 12.0
    progress.token(127.0, 500)
    times = progress.times(127.0)
    assert (times.queued_s, times.prefill_s, times.decode_s) == (10, 12, 5)
