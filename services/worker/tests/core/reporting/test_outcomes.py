"""Request outcomes are buffered until a coordinator has certainly received them."""

from hypothesis import given
from hypothesis import strategies as st

from roost.cluster.worker_state import MAX_OUTCOMES, CacheResult, DecisionOutcome
from roost.worker.core.outbox import UNCONFIRMED_S, Outcomes


def arrived(outcomes: Outcomes, *names: str) -> None:
    for name in names:
        outcomes.add(DecisionOutcome(name, CacheResult.HIT))


def names(outcomes: Outcomes) -> list[str]:
    return [outcome.decision_id for outcome in outcomes.unsent()]


def test_a_sent_outcome_is_not_sent_again() -> None:
    outcomes = Outcomes()
    arrived(outcomes, "a", "b")
    outcomes.sent(1, 0.0)
    assert names(outcomes) == ["b"]


def test_outcomes_possibly_lost_on_a_broken_stream_are_resent_first() -> None:
    outcomes = Outcomes()
    arrived(outcomes, "a", "b")
    outcomes.sent(2, 10.0)
    arrived(outcomes, "c")
    outcomes.stream_lost(11.0)
    assert names(outcomes) == ["a", "b", "c"]


def test_outcomes_sent_long_before_the_stream_broke_count_as_delivered() -> None:
    outcomes = Outcomes()
    arrived(outcomes, "old", "new")
    outcomes.sent(1, 0.0)
    outcomes.sent(1, UNCONFIRMED_S)
    outcomes.stream_lost(UNCONFIRMED_S + 1)
    assert names(outcomes) == ["new"]


def test_the_oldest_unsent_outcomes_are_dropped_and_counted_at_the_limit() -> None:
    outcomes = Outcomes()
    arrived(outcomes, *map(str, range(MAX_OUTCOMES + 2)))
    assert names(outcomes)[0] == "2"
    assert (len(outcomes.unsent()), outcomes.dropped) == (MAX_OUTCOMES, 2)


@given(st.lists(st.sampled_from(["arrive", "send", "lose"]), max_size=60))
def test_while_streams_break_no_outcome_is_lost_and_order_is_kept(steps: list[str]) -> None:
    outcomes, made, received = Outcomes(), 0, []
    for now, step in enumerate(steps):
        if step == "arrive":
            arrived(outcomes, str(made))
            made += 1
        elif step == "send":
            received.append(names(outcomes))
            outcomes.sent(len(outcomes.unsent()), now / 100)
        else:
            outcomes.stream_lost(now / 100)
    outcomes.stream_lost(len(steps) / 100)
    assert names(outcomes) == [str(number) for number in range(made)]
    assert all(report == sorted(report, key=int) for report in received)
