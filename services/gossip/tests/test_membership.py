import itertools
import random
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from roost.gossip.protocol.config import Bounds
from roost.gossip.protocol.membership.members import Members, UpdateResult
from roost.gossip.protocol.messages import Alive, Dead, Left, Status, StatusUpdate, Suspect

ADDRESS = ("10.0.0.1", 7946)


def members_with(*updates: StatusUpdate, bounds: Bounds | None = None) -> Members:
    members = Members(bounds or Bounds(), tombstone_s=100.0)
    for update in updates:
        members.apply(update, 0.0)
    return members


def alive(epoch: int = 5, incarnation: int = 3) -> Alive:
    return Alive("a", ADDRESS, epoch, incarnation)


def suspect(epoch: int = 5, incarnation: int = 3) -> Suspect:
    return Suspect("a", epoch, incarnation, "z")


def dead(epoch: int = 5, incarnation: int = 3) -> Dead:
    return Dead("a", epoch, incarnation, "z")


def left(epoch: int = 5, incarnation: int = 3) -> Left:
    return Left("a", epoch, incarnation)


@pytest.mark.parametrize(
    ("before", "update", "outcome"),
    [
        # alive wins only with a higher incarnation
        (alive(), alive(), UpdateResult.STALE),
        (alive(), alive(incarnation=4), UpdateResult.RENEWED),
        (suspect(), alive(), UpdateResult.STALE),
        (suspect(), alive(incarnation=4), UpdateResult.RECOVERED),
        (dead(), alive(), UpdateResult.STALE),
        (dead(), alive(incarnation=4), UpdateResult.RECOVERED),
        # suspect and dead win with at least the known one
        (alive(), suspect(), UpdateResult.SUSPECTED),
        (alive(), suspect(incarnation=4), UpdateResult.SUSPECTED),
        (alive(), suspect(incarnation=2), UpdateResult.STALE),
        (suspect(), suspect(), UpdateResult.STALE),
        (alive(), dead(), UpdateResult.DIED),
        (suspect(), dead(), UpdateResult.DIED),
        (suspect(), dead(incarnation=2), UpdateResult.STALE),
        (dead(), suspect(), UpdateResult.STALE),
        (dead(), suspect(incarnation=4), UpdateResult.SUSPECTED),  # somebody saw it refute
        # a leave is final for its epoch, and no death
        (alive(), left(), UpdateResult.LEFT),
        (dead(), left(), UpdateResult.LEFT),
        (left(), alive(incarnation=9), UpdateResult.STALE),
        (left(), dead(incarnation=9), UpdateResult.STALE),
        # a new epoch wins at once, an old one never
        (alive(), alive(epoch=6, incarnation=0), UpdateResult.RESTARTED),
        (dead(), alive(epoch=6, incarnation=0), UpdateResult.RESTARTED),
        (left(), alive(epoch=6, incarnation=0), UpdateResult.RESTARTED),
        (alive(), alive(epoch=4, incarnation=9), UpdateResult.STALE),
        (alive(), dead(epoch=4, incarnation=9), UpdateResult.STALE),
        (alive(), suspect(epoch=6), UpdateResult.UNKNOWN),
    ],
)
def test_an_update_applies_iff_it_has_higher_precedence(before: StatusUpdate, update: StatusUpdate, outcome: UpdateResult) -> None:
    assert members_with(alive(), before).apply(update, 1.0) is outcome


@pytest.mark.parametrize("update", [suspect(), dead(), left()])
def test_accusations_of_unknown_members_change_nothing(update: StatusUpdate) -> None:
    members = members_with()
    assert members.apply(update, 0.0) is UpdateResult.UNKNOWN
    assert len(members) == 0


@pytest.mark.parametrize(
    ("before", "outcome"), [(alive(), UpdateResult.CONFLICT), (suspect(), UpdateResult.CONFLICT), (dead(), UpdateResult.RESTARTED)]
)
def test_a_name_is_free_only_when_its_holder_is_gone(before: StatusUpdate, outcome: UpdateResult) -> None:
    members = members_with(alive(), before)
    assert members.apply(Alive("a", ("10.0.0.2", 7946), 6, 0), 1.0) is outcome


updates = st.builds(
    lambda kind, epoch, incarnation, accuser: {
        Status.ALIVE: Alive("a", ADDRESS, epoch, incarnation),
        Status.SUSPECT: Suspect("a", epoch, incarnation, accuser),
        Status.DEAD: Dead("a", epoch, incarnation, accuser),
        Status.LEFT: Left("a", epoch, incarnation),
    }[kind],
    st.sampled_from(Status),
    st.just(5),
    st.integers(0, 4),
    st.sampled_from("xyz"),
)


def final_place(order: list[StatusUpdate]) -> tuple[int, bool, int, int]:
    member = members_with(alive(incarnation=0), *order).get("a")
    assert member is not None
    return member.precedence


@given(st.lists(updates, max_size=4))
def test_the_order_in_which_updates_arrive_does_not_matter(order: list[StatusUpdate]) -> None:
    assert len({final_place(list(permuted)) for permuted in itertools.permutations(order)}) == 1


@given(st.lists(updates, max_size=6))
def test_duplicate_updates_change_nothing(order: list[StatusUpdate]) -> None:
    assert final_place(order) == final_place([update for update in order for _ in range(2)]) == final_place(order + order)


@given(st.lists(st.tuples(updates, st.integers(5, 7)), max_size=12))
def test_a_members_known_state_never_regresses(order: list[tuple[StatusUpdate, int]]) -> None:
    members = members_with(alive(incarnation=0))
    places = []
    for update, epoch in order:
        members.apply(replace(update, epoch=epoch), 0.0)
        member = members.get("a")
        assert member is not None
        places.append(member.precedence)
    assert places == sorted(places)


def test_pruned_members_stay_gone_while_their_tombstone_lasts() -> None:
    members = members_with(alive(), dead())
    assert [m.name for m in members.prune(10.0, dead_after_s=10.0, left_after_s=5.0)] == ["a"]
    assert members.apply(alive(), 11.0) is UpdateResult.STALE
    assert members.apply(alive(incarnation=4), 11.0) is UpdateResult.JOINED


def test_tombstones_are_forgotten_in_time() -> None:
    members = members_with(alive(), dead())
    members.prune(10.0, dead_after_s=10.0, left_after_s=5.0)
    members.prune(120.0, dead_after_s=10.0, left_after_s=5.0)
    assert members.tombstones() == 0


def test_the_table_is_bounded_and_the_longest_gone_members_are_dropped_first() -> None:
    bounds = Bounds(members=3, tombstones=2)
    members = members_with(*(Alive(name, ADDRESS, 5, 0) for name in "abc"), bounds=bounds)
    assert members.apply(Alive("d", ADDRESS, 5, 0), 1.0) is UpdateResult.FULL
    members.apply(Dead("b", 5, 0, "z"), 2.0)
    assert members.apply(Alive("d", ADDRESS, 5, 0), 3.0) is UpdateResult.JOINED
    assert {member.name for member in members} == {"a", "c", "d"}
    for i in range(50):
        members.apply(Dead("d" if i == 0 else f"e{i - 1}", 5, 0, "z"), 4.0)
        members.apply(Alive(f"e{i}", ADDRESS, 5, 0), 4.0)
    assert len(members) == 3
    assert members.tombstones() == 2


@given(st.lists(st.tuples(st.sampled_from("abcdef"), st.sampled_from(Status), st.integers(0, 3), st.integers(1, 3)), max_size=40))
def test_the_indexes_follow_the_member_table(steps: list[tuple[str, Status, int, int]]) -> None:
    members = members_with()
    for name, status, incarnation, epoch in steps:
        made: dict[Status, StatusUpdate] = {
            Status.ALIVE: Alive(name, ADDRESS, epoch, incarnation),
            Status.SUSPECT: Suspect(name, epoch, incarnation, "z"),
            Status.DEAD: Dead(name, epoch, incarnation, "z"),
            Status.LEFT: Left(name, epoch, incarnation),
        }
        members.apply(made[status], 0.0)
    reachable = {member.name for member in members if not member.is_gone}
    assert {member.name for member in members.reachable()} == reachable
    assert {member.name for member in members.gone()} == {member.name for member in members} - reachable
    assert set(members.member_ids.values()) == reachable
    assert {m.name for m in members.pick(99, random.Random(1))} == reachable
