"""Per-model request rate estimates."""

import random
from dataclasses import replace

import pytest
from placement_cases import running, worker

from roost.cluster.catalogue import MAX_MODELS
from roost.cluster.worker_state import WorkerState
from roost.scheduler.cost.demand import Demand, eviction_delay_s, swap_delay_s


def poisson(demand: Demand, model: str, rate: float, until_s: float, rng: random.Random) -> None:
    now = 0.0
    while (now := now + rng.expovariate(rate)) < until_s:
        demand.record_arrival(model, now)


@pytest.mark.parametrize("until_s", [20.0, 200.0])
@pytest.mark.parametrize("rate", [2.0, 40.0])
def test_a_steady_rate_is_found_early_and_late(rate: float, until_s: float) -> None:
    demand = Demand(window_s=30.0)
    poisson(demand, "m", rate, until_s, random.Random(3))
    assert demand.rate("m", until_s) == pytest.approx(rate, rel=0.35)


def test_a_rate_decays_when_requests_stop() -> None:
    demand = Demand(window_s=10.0)
    poisson(demand, "m", 5.0, 100.0, random.Random(4))
    assert demand.rate("m", 110.0) == pytest.approx(demand.rate("m", 100.0) / 2.718, rel=0.01)


def test_an_unrequested_model_costs_nothing_to_evict() -> None:
    assert eviction_delay_s(Demand().rate("m", 5.0), 10.0) == 0.0


def test_each_request_for_an_evicted_model_is_charged_the_whole_downtime() -> None:
    assert eviction_delay_s(rate=3.0, downtime_s=2.0) == 12.0


def test_already_queued_requests_are_charged_the_downtime_too() -> None:
    assert eviction_delay_s(rate=3.0, downtime_s=2.0, waiting=5) == 22.0


def test_the_number_of_names_is_bounded_and_decayed_ones_are_dropped() -> None:
    demand = Demand(window_s=1.0)
    for number in range(MAX_MODELS):
        demand.record_arrival(f"m{number}", 0.0)
    demand.record_arrival("refused", 0.1)
    assert demand.rate("refused", 0.1) == 0.0
    demand.record_arrival("new", 20.0)
    assert demand.rate("new", 20.0) > 0.0


def test_demand_at_other_schedulers_counts_until_they_update_it() -> None:
    demand = Demand()
    demand.record_arrival("m", 0.0)
    own = demand.rate("m", 10.0)
    assert demand.set_remote_rates("g2", (("m", 2.0), ("n", 1.0)))
    assert demand.set_remote_rates("g3", (("m", 0.5),))
    assert not demand.set_remote_rates("g3", (("m", 0.5),))
    assert (demand.rate("m", 10.0), demand.rate("n", 10.0)) == (own + 2.5, 1.0)
    assert demand.local_rates(10.0, 0.01) == {"m": own}
    demand.set_remote_rates("g2", ())
    assert (demand.rate("m", 10.0), demand.rate("n", 10.0)) == (own + 0.5, 0.0)


def test_a_snapshot_restores_demand_including_other_schedulers_reports() -> None:
    demand, again = Demand(), Demand()
    demand.record_arrival("m", 0.0)
    for source in ("g2", "g3", "g4"):
        demand.set_remote_rates(source, (("m", 0.1), ("n", 0.7)))
    again.restore(demand.snapshot())
    assert (again.rate("m", 5.0), again.rate("n", 5.0)) == (demand.rate("m", 5.0), demand.rate("n", 5.0))
    assert again.snapshot() == demand.snapshot()


@pytest.mark.parametrize(
    ("report", "has_others"),
    [
        pytest.param(running(m=1, n=0), False, id="one request"),
        pytest.param(running(m=2), True, id="two requests"),
        pytest.param(running(m=1, n=3), False, id="one request beside another model's"),
        pytest.param(running(m=0, n=3), False, id="only another model's requests"),
        pytest.param(replace(running(m=1), queue_depth=1), True, id="one request and a queued one"),
        pytest.param(worker("w", "m", slots=8, busy_slots=2), True, id="two requests whose model is not gossiped"),
    ],
)
def test_only_overlapping_requests_show_other_users(report: WorkerState, *, has_others: bool) -> None:
    demand = Demand()
    for second in range(50):
        demand.record_arrival("m", float(second))
        demand.record_report(report, float(second))
    assert demand.others_share("m", 49.0, service_s=0.5) == float(has_others)


def test_a_request_that_arrives_while_another_is_queued_is_from_another_user() -> None:
    demand = Demand()
    demand.add_queued("n", since=0.0)
    demand.record_arrival("m", 1.0)
    assert demand.others_share("m", 1.0, service_s=0.5) == 1.0


@pytest.mark.parametrize(("written_at", "share"), [(9.5, 0.0), (10.01, 0.0), (11.0, 1.0)])
def test_a_report_shows_an_overlap_only_if_it_is_clearly_newer_than_the_queued_request(written_at: float, share: float) -> None:
    demand = Demand()
    demand.record_arrival("m", 0.0)
    demand.add_queued("n", since=10.0)
    demand.record_report(running(m=1), written_at)
    assert demand.others_share("m", 11.0, service_s=20.0) == share


@pytest.mark.parametrize("gap_s", [1.0, 30.0])
def test_other_users_are_forgotten_while_requests_arrive_alone(gap_s: float) -> None:
    demand = Demand()
    demand.record_report(running(m=2), 0.0)
    for number in range(20):
        demand.record_arrival("m", number * gap_s)
    assert demand.others_share("m", 19 * gap_s, service_s=1.0) < 0.01


def test_a_snapshot_restores_the_evidence_of_other_users() -> None:
    demand, again = Demand(), Demand()
    demand.record_arrival("m", 0.0)
    demand.record_report(running(m=2), 0.0)
    again.restore(demand.snapshot())
    assert again.others_share("m", 1.0, service_s=1.0) == 1.0


def test_the_evidence_of_other_users_is_bounded_and_keeps_the_newest() -> None:
    demand = Demand()
    demand.add_queued("n")
    for number in range(MAX_MODELS + 1):
        demand.record_arrival(f"m{number}", number * 1e-6)
    overlaps = dict(demand.snapshot().overlaps)
    assert len(overlaps) <= MAX_MODELS
    assert f"m{MAX_MODELS}" in overlaps


def demand_after(*spans: tuple[float, dict[str, float]], follows_shifts: bool = True) -> Demand:
    """Send requests at the given rates until each given time."""
    demand, rng, now = Demand(follows_shifts=follows_shifts), random.Random(3), 0.0
    for until_s, rates in spans:
        while (now := now + rng.expovariate(sum(rates.values()))) < until_s:
            demand.record_arrival(rng.choices(list(rates), list(rates.values()))[0], now)
        now = until_s
    return demand


def test_models_that_change_places_in_popularity_have_their_new_rates_within_seconds() -> None:
    spans = (60.0, {"a": 120.0, "b": 30.0}), (63.0, {"a": 30.0, "b": 120.0})
    demand, fading = demand_after(*spans), demand_after(*spans, follows_shifts=False)
    assert (demand.rate("a", 63.0), demand.rate("b", 63.0)) == pytest.approx((30.0, 120.0), rel=0.5)
    assert fading.rate("a", 63.0) > 2 * fading.rate("b", 63.0)


@pytest.mark.parametrize(
    ("a", "b"), [(120.0, 30.0), (600.0, 150.0), (120.0, 600.0)], ids=["nothing", "a burst of all", "a burst for another"]
)
def test_without_a_popularity_shift_a_models_rate_decays_normally(a: float, b: float) -> None:
    spans = (60.0, {"a": 120.0, "b": 30.0}), (63.0, {"a": a, "b": b})
    assert demand_after(*spans).rate("a", 63.0) == demand_after(*spans, follows_shifts=False).rate("a", 63.0)


def test_a_model_that_comes_after_days_without_any_request_has_its_rate() -> None:
    demand = demand_after((10.0, {"a": 100.0}), (1e6, {"a": 1e-12}), (1e6 + 100.0, {"b": 100.0}))
    assert (demand.rate("a", 1e6 + 100.0), demand.rate("b", 1e6 + 100.0)) == pytest.approx((0.0, 100.0), abs=10.0)


def test_a_new_window_keeps_the_rates() -> None:
    demand = Demand(30.0)
    for second in range(100):
        demand.record_arrival("m", float(second))
    before = demand.rate("m", 99.0)
    demand.set_window(600.0)
    assert demand.rate("m", 99.0) == pytest.approx(before, rel=0.05)
    assert demand.rate("m", 159.0) > before / 2, "a pause of 2 old windows no longer erases the demand"


def test_a_swap_costs_more_if_responses_are_long() -> None:
    assert swap_delay_s(1.0, 10.0, 0.0, 64) == pytest.approx(20.0 * 20.0 / 2), "2 loads, and requests wait half of them"
    assert swap_delay_s(1.0, 10.0, 40.0, 64) > 100 * swap_delay_s(1.0, 10.0, 0.0, 64)
