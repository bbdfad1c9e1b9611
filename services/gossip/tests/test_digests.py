"""Columnar digests: every comparison method gives the same differences as comparing rows."""

import struct

from hypothesis import given
from hypothesis import strategies as st

from roost.gossip.protocol.state.digests import Versions, digest_of, entries_in
from roost.gossip.protocol.state.versions import low

versions = st.sampled_from([0, 1, 255, 256, 0xFFFF, 0x1_0001, 2**32 - 1])
tables = st.dictionaries(st.sampled_from([0, 1, 7, 2**16, 2**31, 2**32 - 1]), st.tuples(versions, versions), min_size=1)
Table = dict[int, tuple[int, int]]


def rows_of(table: Table) -> list[tuple[int, int, int]]:
    return [(member_id, hot, cold) for member_id, (hot, cold) in table.items()]


@given(tables, tables, st.booleans())
def test_the_differences_match_a_plain_comparison(mine: Table, theirs: Table, is_alike: bool) -> None:  # noqa: FBT001 - drawn
    if is_alike:
        theirs = {member_id: theirs.get(member_id, mine[member_id]) for member_id in sorted(mine)}
    for column, found in enumerate(Versions(rows_of(mine)).differences(digest_of(rows_of(theirs)))):
        both = [(member_id, low(mine.get(member_id, (0, 0))[column]), low(held[column])) for member_id, held in theirs.items()]
        assert found == [row for row in both if row[1] != row[2]]


@given(tables, tables)
def test_updated_versions_give_the_same_digest_as_building_it_from_scratch(before: Table, noted: Table) -> None:
    held = Versions(rows_of(before))
    for member_id, hot, cold in rows_of(noted):
        held.set_hot(member_id, hot)
        held.set_cold(member_id, cold)
    assert held.digest() == digest_of(sorted(rows_of({member_id: noted.get(member_id, was) for member_id, was in before.items()})))


@given(tables, st.integers(1, 8))
def test_samples_in_turn_cover_every_member_with_its_own_versions(table: Table, count: int) -> None:
    held = Versions(rows_of(table))
    samples = [held.sample(first, count) for first in range(0, len(table), count)]
    assert {member_id for sample in samples for member_id in struct.unpack(f">{entries_in(sample)}I", sample.member_ids)} == table.keys()
    assert all(entries_in(sample) == min(count, len(table)) and held.differences(sample) == ([], []) for sample in samples)
