from collections.abc import Mapping

from hypothesis import given
from hypothesis import strategies as st

from roost.cluster.tracking.table_versions import SMALL, TableVersion, edited

NAMES = st.integers(0, SMALL + 3).map(str)
EDITS = st.lists(st.tuples(st.dictionaries(NAMES, st.integers(), max_size=3), st.sets(NAMES, max_size=1)), max_size=12)


def large() -> Mapping[str, int]:
    return edited({str(n): n for n in range(SMALL)}, {"another": 0})


@given(EDITS)
def test_every_table_version_is_immutable(edits: list[tuple[dict[str, int], set[str]]]) -> None:
    version, expected = large(), dict(large())
    versions = [(version, expected)]
    for named, removed in edits:
        version = edited(version, named, removed)
        expected = {name: value for name, value in expected.items() if name not in removed} | named
        versions.append((version, expected))
    for each, said in versions:
        assert each == said
        assert {name for name in map(str, range(SMALL + 4)) if name in each} == said.keys() - {"another"}
        assert list(each.items()) == list(said.items())  # in the same order
        assert {name: each[name] for name in each} == {name: each.get(name) for name in each} == said
        assert (len(each), "nobody" in each, each.get("nobody", -1)) == (len(said), False, -1)


def test_a_large_table_is_not_copied_for_each_version() -> None:
    first = large()
    assert isinstance(first, TableVersion)
    second = edited(first, {"1": -1})
    assert isinstance(second, TableVersion)
    assert second._table is first._table
    assert (first["1"], second["1"]) == (1, -1)


def test_the_data_copied_per_version_stays_small_however_many_entries_change() -> None:
    version = large()
    for name in list(version):
        version = edited(version, {name: -1})
        assert isinstance(version, TableVersion)
        assert len(version._overlay) ** 2 <= len(version)
    assert set(version.values()) == {-1}


def test_an_old_version_can_be_edited_too() -> None:
    first = large()
    second, other = edited(first, {"1": -1}), edited(first, {"2": -2})
    assert [(each["1"], each["2"]) for each in (first, second, other)] == [(1, 2), (-1, 2), (1, -2)]
