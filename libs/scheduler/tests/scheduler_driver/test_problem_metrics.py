import random
from types import SimpleNamespace

from prometheus_client import CollectorRegistry

from roost.cluster.view import ClusterView
from roost.cluster.worker_state import Liveness, WorkerState
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.inputs import Reported
from roost.scheduler_driver.problem_metrics import RESTARTS_WINDOW_S, ProblemMetrics
from roost.scheduler_driver.shell import DeciderShell


def test_only_unplanned_restarts_count_and_only_for_a_while():
    registry = CollectorRegistry()
    metrics = ProblemMetrics(registry)
    shell = DeciderShell(Decider(ClusterView(), SchedulerConfig("c1"), rng=random.Random(1)), clock=lambda: 0.0)

    def restarts_after(epoch, now, **fields):
        shell.handle_event(Reported(WorkerState("w", epoch=epoch, **fields), is_streamed=True, stream=epoch))
        metrics.measure(shell.view.entries, now)
        return registry.get_sample_value("roost_worker_problem", {"worker": "w", "problem": "restarted", "model": ""})

    assert [restarts_after(1, 0), restarts_after(2, 1), restarts_after(3, 2, is_draining=True), restarts_after(4, 3)] == [None, 1, 2, 2]
    assert restarts_after(4, 2 + RESTARTS_WINDOW_S, sequence=9) is None


def test_a_dead_worker_leaves_no_gauge_at_its_last_value():
    registry = CollectorRegistry()
    entry = SimpleNamespace(state=WorkerState("w", epoch=1), liveness=Liveness.DEAD)
    ProblemMetrics(registry).measure({"w": entry}, 0.0)
    assert [sample for family in registry.collect() for sample in family.samples] == []
