"""Replica bounds and their schedules in a catalogue."""

from datetime import UTC, datetime

import pytest

from roost.cluster.catalogue import CatalogueError, parse_catalogue
from roost.cluster.models.replica_bounds import ReplicaBounds

ENTRY = '[models.a]\nengine = "simulated"\nsource = "published"\nsize = "1GB"\n'
MONDAY, SATURDAY = "2026-12-21", "2026-12-26"


def seconds(when: str) -> float:
    return datetime.fromisoformat(when).replace(tzinfo=UTC).timestamp()


@pytest.mark.parametrize(
    ("pattern", "inside", "outside"),
    [
        ("* 8-17 * * mon-fri", [f"{MONDAY} 08:00", f"{MONDAY} 17:59:59"], [f"{MONDAY} 18:00", f"{SATURDAY} 08:00"]),
        ("*/15 * * * *", [f"{MONDAY} 03:45"], [f"{MONDAY} 03:46"]),
        ("5/20 * * * *", [f"{MONDAY} 03:45"], [f"{MONDAY} 03:20"]),
        ("* * * * 7", ["2026-12-27 12:00"], [f"{MONDAY} 12:00"]),
        ("* 0,12 24 12 *", ["2026-12-24 12:30"], ["2026-12-24 13:00", "2026-11-24 12:30"]),
        ("* * 1 * mon", [f"{MONDAY} 12:00", "2027-01-01 12:00"], [f"{SATURDAY} 12:00"]),
    ],
)
def test_replicas_are_kept_during_the_minutes_that_match_a_cron_pattern(pattern: str, inside: list[str], outside: list[str]) -> None:
    copies = ReplicaBounds(2, 0, (pattern,))
    assert {copies.at_least_at(seconds(when)) for when in inside} == {2}
    assert {copies.at_least_at(seconds(when)) for when in outside} == {0}


def test_a_date_that_no_year_has_never_matches() -> None:
    assert ReplicaBounds(2, 0, ("* * 31 2 *",)).at_least_at(seconds(MONDAY)) == 0


def test_without_a_schedule_replicas_are_always_kept() -> None:
    [model] = parse_catalogue(ENTRY + "min_copies = 1\nmax_copies = 3\ncold_start_worth_s = 60", "models.toml").catalogue_models(
        seconds(MONDAY)
    )
    assert (model.min_copies, model.max_copies, model.cold_start_worth_s) == (1, 3, 60.0)


@pytest.mark.parametrize(
    ("said", "error_text"),
    [
        ("min_copies = -1", "models.a.min_copies: must be 0-10000"),
        ("min_copies = true", "models.a.min_copies: must be a whole number"),
        ("min_copies = 3\nmax_copies = 2", "models.a.max_copies: .*min_copies"),
        ('keep_warm = ["* * * * *"]', "models.a.keep_warm: .*min_copies"),
        ("min_copies = 1\nkeep_warm = 5", "models.a.keep_warm: must be a list"),
        ('min_copies = 1\nkeep_warm = ["8-17"]', "models.a.keep_warm: has '8-17'; a pattern has five fields"),
        ('min_copies = 1\nkeep_warm = ["* 8-25 * * *"]', "models.a.keep_warm: .*8-25.*Bad hour"),
        ('min_copies = 1\nkeep_warm = ["* 17-8 * * *"]', "models.a.keep_warm: .*17-8.*Bad hour"),
        ('min_copies = 1\nkeep_warm = ["* * * * noon"]', "models.a.keep_warm: .*noon.*Bad day-of-week"),
        ('min_copies = 1\nkeep_warm = ["*/0 * * * *"]', "models.a.keep_warm: .*Bad minute"),
        ("cold_start_worth_s = -1", "models.a.cold_start_worth_s: must be 0-"),
        ("min_copys = 1", "models.a.min_copys: is not a key of a model; did you mean min_copies"),
    ],
)
def test_invalid_replica_settings_are_reported_by_key(said: str, error_text: str) -> None:
    with pytest.raises(CatalogueError, match=error_text):
        parse_catalogue(ENTRY + said, "models.toml")
