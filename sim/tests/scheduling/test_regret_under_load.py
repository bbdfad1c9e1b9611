"""The coordinator prices other schedulers' choices in any state that a busy cluster reaches."""

from contextlib import suppress
from dataclasses import replace

from tournament.regimes import Regime

from roost.cluster.errors import RoostError
from roost.placement.decider import Decider
from roost.placement.explain.regret import regret_s


def test_every_worker_has_a_regret_while_memory_is_full_and_requests_queue(monkeypatch):
    schedule, workers, regrets = Decider.schedule, {}, []

    def compare_then_schedule(decider, request, now):
        with suppress(RoostError):
            sample = replace(request, may_queue=False)
            ours = decider.preview(sample, now).worker_id
            workers[ours] = None
            regrets.extend(regret_s(decider.placer, sample, ours, theirs) for theirs in workers)
        return schedule(decider, request, now)

    monkeypatch.setattr(Decider, "schedule", compare_then_schedule)
    regime = Regime(workers=3, slots=2, spaces=1, models=4, skew=0.9, service_s=1.0, load_s=3.0, busy=0.5)
    regime.simulation("expected-wait", 1).run(duration_s=60)
    assert len(workers) == 3
    assert min(regrets) == 0 < max(regrets)
