import math
import time

import pytest

from roost.v1.messages_pb2 import MODEL_PHASE_LOADING, MODEL_PHASE_READY, WorkerLoadReport
from roost.worker.control.restarts import replacement


@pytest.mark.parametrize(("owed", "polls"), [("a\nchat", 3), ("chat-2", 1), ("", 3)])
async def test_a_change_waits_for_a_blocked_worker_that_owes_the_model_and_has_forgotten_its_failure(monkeypatch, owed, polls):
    monkeypatch.setattr(replacement, "CHECK_S", 0)
    blocked = WorkerLoadReport(readiness="blocked", owed_models=owed)
    reports = [blocked, blocked, WorkerLoadReport(models=[{"name": "chat", "phase": MODEL_PHASE_READY}])]

    async def list_peers():
        return {"w-1": reports.pop(0)}

    await replacement.wait_for_other_replica("chat", {"chat": ("w-1", time.monotonic())}, list_peers, lambda _: True)
    assert 3 - len(reports) == polls


@pytest.mark.parametrize(
    ("is_serving", "is_draining", "limit_s", "polls"),
    [(True, False, math.inf, 3), (False, False, math.inf, 1), (True, True, math.inf, 1), (True, False, 0.0, 1)],
    ids=["last-replica", "no-replica-here", "the-other-stops", "no-undo-has-come"],
)
async def test_a_change_of_the_last_replica_waits_until_another_workers_load_has_ended(
    monkeypatch, is_serving, is_draining, limit_s, polls
):
    monkeypatch.setattr(replacement, "EDIT_SPREAD_S", limit_s)
    monkeypatch.setattr(replacement, "CHECK_S", 0)
    loading = WorkerLoadReport(models=[{"name": "chat", "phase": MODEL_PHASE_LOADING}], draining=is_draining)
    reports = [loading, loading, WorkerLoadReport()]  # the load fails

    async def list_peers():
        return {"w-1": reports.pop(0)}

    await replacement.wait_for_other_replica("chat", {}, list_peers, lambda _: is_serving)
    assert 3 - len(reports) == polls
