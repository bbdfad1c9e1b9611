"""A worker's share of the machine, as Compose states it."""

import pytest

from roost.service.process import memory_limit
from roost.service.settings import BadSettings, parse_settings
from roost.worker.settings import WorkerSettings

GB = 10**9


@pytest.mark.parametrize(("share", "limit", "budget"), [("1/3", 30, 6), ("1/1", 30, 18), ("1/3", 5, 3)])
def test_workers_divide_the_machine_but_not_their_own_limit(monkeypatch, share, limit, budget):
    monkeypatch.setattr(memory_limit, "physical_memory_bytes", lambda: 30 * GB)
    monkeypatch.setattr(memory_limit, "machine_memory_bytes", lambda: limit * GB)
    assert parse_settings(WorkerSettings, {"memory": share}).memory_budget_bytes == budget * GB


@pytest.mark.parametrize("share", ["1/0", "1/", "2/3", "1/x"])
def test_another_fraction_is_rejected(share):
    with pytest.raises(BadSettings, match="ROOST_WORKER_MEMORY"):
        parse_settings(WorkerSettings, {"memory": share})
