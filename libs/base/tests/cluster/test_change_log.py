"""The log of which names changed since a given version."""

from roost.cluster.tracking.table_versions import MAX_NAMES, ChangeLog


def test_each_reader_gets_the_changes_since_its_last_read_without_duplicates() -> None:
    log = ChangeLog()
    assert log.since(0) == ()
    log.changed("a")
    early = log.version
    log.changed("b")
    log.changed("c")
    log.changed("b")
    assert set(log.since(0) or ()) == {"a", "b", "c"}
    assert sorted(log.since(early) or ()) == ["b", "c"]
    assert log.since(log.version) == ()


def test_a_reader_that_is_too_far_behind_learns_that_changes_were_dropped() -> None:
    log = ChangeLog()
    for number in range(MAX_NAMES + 1):
        log.changed(f"m-{number}")
    assert log.since(0) is None
    assert len(log.since(1) or ()) == MAX_NAMES
