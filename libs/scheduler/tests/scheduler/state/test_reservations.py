"""Unit tests of reservations and statistics."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from roost.cluster.decision import Action
from roost.cluster.replica import Replica
from roost.cluster.worker_state import CacheResult, DecisionOutcome, ModelPhase, ModelStatus
from roost.scheduler.state.reservations import LOAD_COMMAND_TIMEOUT_S, Reservation, Reservations
from roost.scheduler.statistics import PlacementStatistics

WHAT = ["make", "load", "begun", "drop", "expire", "before", "forget"]
steps = st.lists(st.tuples(st.sampled_from(WHAT), st.integers(0, 30), st.floats(0, 2)), max_size=60)


@given(steps=steps)
def test_a_tally_is_always_the_sum_of_the_open_reservations(steps: list[tuple[str, int, float]]) -> None:
    reservations = Reservations(bound_s=5.0)
    open_ones: dict[str, Reservation] = {}
    now = 0.0
    for step, (what, number, gap_s) in enumerate(steps):
        now += gap_s
        node = f"w{number % 3}"
        if what == "make":
            open_ones[f"d{step}"] = Reservation(node, f"m{number % 2}", number % 10, now)
            reservations.make(f"d{step}", open_ones[f"d{step}"])
        elif what == "load":
            open_ones.setdefault(f"load of m{number % 2} on {node}", Reservation(node, f"m{number % 2}", 0, now))
            reservations.make_for_load(node, Replica(f"m{number % 2}"), now)
        elif what == "begun":
            open_ones.pop(f"load of m0 on {node}", None)
            if (late := open_ones.get(f"load of m1 on {node}")) is not None and late.made_at + LOAD_COMMAND_TIMEOUT_S <= now:
                del open_ones[f"load of m1 on {node}"]
            reservations.drop_loads(node, {"m0": ModelStatus("m0", ModelPhase.LOADING)}, now)
        elif what == "drop":
            dropped = open_ones.pop(f"d{number}", None)
            assert reservations.drop(f"d{number}") == (dropped.node_id if dropped else None)
        elif what == "expire":
            gone = {key for key, one in open_ones.items() if one.made_at <= now - 5.0}
            assert reservations.expire(now) == {open_ones.pop(key).node_id for key in gone}
        else:
            before = now - 1.0 if what == "before" else float("inf")
            for key in [key for key, one in open_ones.items() if one.node_id == node and one.made_at < before]:
                del open_ones[key]
            if what == "before":
                reservations.drop_made_before(node, before)
            else:
                reservations.forget(node)
        for node in ("w0", "w1", "w2"):
            mine = [one for one in open_ones.values() if one.node_id == node]
            tally = reservations.totals(node)
            assert tally.count == reservations.count(node) == len(mine)
            assert tally.by_model == Counter(one.model for one in mine)
            assert [tally.at_or_above(priority) for priority in range(10)] == [
                sum(one.priority >= priority for one in mine) for priority in range(10)
            ]
        assert len(reservations) == len(open_ones)
        for model in ("m0", "m1"):
            assert list(reservations.about_to_load(model)) == [
                one.node_id for name, one in open_ones.items() if name.startswith(f"load of {model}")
            ]
        if step % 7 == 3:  # restore from a snapshot
            other = Reservations(bound_s=5.0)
            other.restore(reservations.open())
            reservations = other


@given(st.lists(st.tuples(st.sampled_from(list(Action)[:2]), st.sampled_from([None, *CacheResult])), max_size=50))
def test_the_counts_add_up_and_outcomes_win(decisions: list[tuple[Action, CacheResult | None]]) -> None:
    statistics = PlacementStatistics("d")
    expected: Counter[CacheResult] = Counter()
    for number, (action, found) in enumerate(decisions):
        statistics.record_decision(number, action)
        expected[found or (CacheResult.HIT if action is Action.SERVE else CacheResult.COLD_START)] += 1
    for number, (_, found) in enumerate(decisions):
        if found is not None:
            statistics.record_outcome(DecisionOutcome(f"d{number}", found))
            statistics.record_outcome(DecisionOutcome(f"d{number}", CacheResult.JOIN))  # a duplicate with another result
    counts = (statistics.hits, statistics.cold_starts, statistics.joins)
    assert counts == (expected[CacheResult.HIT], expected[CacheResult.COLD_START], expected[CacheResult.JOIN])
    assert sum(counts) == statistics.total_requests == len(decisions) - expected[CacheResult.REFUSED]


def test_only_recent_decisions_can_be_corrected() -> None:
    statistics = PlacementStatistics("d", recent_decisions=2)
    for number in range(5):
        statistics.record_decision(number, Action.COLD_START)
    for number in range(5):
        statistics.record_outcome(DecisionOutcome(f"d{number}", CacheResult.JOIN))
    assert (statistics.cold_starts, statistics.joins) == (3, 2)


def test_the_hit_rate_without_requests_is_zero() -> None:
    assert PlacementStatistics("d").cache_hit_rate == 0.0
