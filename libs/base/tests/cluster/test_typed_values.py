"""Durations, counts and setting names mean the same wherever they are typed."""

from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from pydantic import Field

from roost.cluster.catalogue import CatalogueError, parse_catalogue
from roost.cluster.config_entries import parse_settings
from roost.cluster.errors import InvalidField
from roost.cluster.quantities import DAY_S, parse_count, parse_duration, parse_number
from roost.cluster.sizes import parse_size
from roost.infra import settings
from roost.infra.auth.api_keys import normalized_key, read_key
from roost.infra.auth.tenants import TenantLimits, Tenants, parse_limits, read_tenants
from roost.infra.process.startup import CannotStart
from roost.infra.times import future_time, parse_time, past_time

NOON = parse_time("2030-01-31T12:00", "now")
HUGE = 10**400
SERVER = '[models.m]\nsource = "https://example.org/v1"\n'


@pytest.mark.parametrize(
    ("written", "seconds"),
    [
        *[(90, 90), ("90", 90), (" 2.5 ", 2.5), ("3,600", 3600), ("500ms", 0.5), ("6m", 360), ("6 Min", 360), ("12H", 43_200)],
        *[("1h30m", 5400), ("1 hour, 30 minutes", 5400), ("90 days", 90 * DAY_S), ("2w", 14 * DAY_S), ("6mo", 180 * DAY_S)],
        *[("6 Months", 180 * DAY_S), ("1y", 365 * DAY_S), ("1.5\u00a0h", 5400)],
    ],
)
def test_a_duration_is_read(written: object, seconds: float) -> None:
    assert parse_duration(written, "wait") == seconds


@pytest.mark.parametrize(
    ("written", "count"),
    [
        *[(each, 10**6) for each in ("1,000,000", "1.000.000", "1 000 000", "1'000'000", "1_000_000", "1M", "1 million", "1e6", 1e6)],
        *[("2.5k", 2500), ("8Ki", 8192), ("1B", 10**9), ("-3", -3), (str(2**64 - 1), 2**64 - 1)],
    ],
)
def test_a_count_is_read(written: object, count: int) -> None:
    assert parse_count(written, "tokens") == count


def test_a_size_may_have_separated_thousands() -> None:
    assert parse_size("1,600 MB") == 1_600_000_000


@pytest.mark.parametrize(
    "written",
    ["1,5", "0,500", "1,00,000", "1,5h", "", "nan", "inf", "9" * 400, "1e999", True, None, [1], HUGE],
    ids=lambda each: str(each)[:9],
)
def test_what_is_no_number_is_rejected_by_every_parser(written: object) -> None:
    for parse in (parse_count, parse_duration, parse_number):
        with pytest.raises(InvalidField) as rejection:
            parse(written, "field")
        assert rejection.value.field == "field"


@pytest.mark.parametrize("written", ["6M", "1y6M", "1h30", "30m1h", "5 m 5 m", "5k", "-5m", "1:30"])
def test_an_ambiguous_duration_is_rejected(written: str) -> None:
    with pytest.raises(InvalidField):
        parse_duration(written, "wait")


@pytest.mark.parametrize("written", ["1.000", "50.000", "1.5", 1.5, "1.2345k"])
def test_a_count_with_a_fraction_or_two_readings_is_rejected(written: object) -> None:
    with pytest.raises(InvalidField):
        parse_count(written, "tokens")


@given(st.text("0123456789.,_ eE+-kMmsdh'", max_size=12))
@example("0.0.")
@example("1.5.s")
def test_any_text_is_read_or_rejected(text: str) -> None:
    for parse in (parse_count, parse_duration, parse_number, parse_size, lambda text, field: future_time(text, field, NOON)):
        try:
            parse(text, "field")
        except InvalidField as error:
            assert error.field == "field"  # noqa: PT017


def test_a_time_may_be_a_day_or_a_duration_from_now() -> None:
    assert past_time("Today", "since", NOON) == parse_time("2030-01-31", "") == past_time("yesterday", "since", NOON) + DAY_S
    assert past_time("2 days ago", "since", NOON) == NOON - 2 * DAY_S
    assert future_time("in 2w", "expires", NOON) == NOON + 14 * DAY_S
    assert future_time("2030-01-31 12:00 UTC", "expires", 0) == NOON
    assert {future_time(text, "expires", 0) for text in ("2030/01/31", "2030-1-31", "31 Jan 2030", "January 31, 2030")} == {
        NOON - DAY_S / 2
    }
    for text in ("30", "6M", "01/02/2030", "soon"):
        with pytest.raises(InvalidField):
            future_time(text, "expires", NOON)


def test_a_models_file_takes_typed_values_and_any_spelling_of_a_name() -> None:
    typed = (
        'Idle-Unload-S = "5m"\nworkers = "w1, w2"\nmin-copies = "2"\nLimits.Max-Tokens = "1,000"\noptions.Timeout-S = "2 min"\n'
        '[groups.g]\nModels = "m"\nmax-wait-s = "500ms"'
    )
    plain = (
        'idle_unload_s = 300\nworkers = ["w1", "w2"]\nmin_copies = 2\nlimits.max_tokens = 1000\noptions.timeout_s = 120\n'
        '[groups.g]\nmodels = ["m"]\nmax_wait_s = 0.5'
    )
    one, other = (parse_catalogue(SERVER + text, "models.toml") for text in (typed, plain))
    assert (one.get("m"), one.groups) == (other.get("m"), other.groups)


@pytest.mark.parametrize(
    "line",
    [f"idle_unload_s = {HUGE}", 'Idle-Unload-S = "6M"', 'Limits.Parallel = "1,5"', "idle_unload_s = 5m", "gpus = 1\nGPUs = 2"],
    ids=lambda line: line[:20],
)
def test_a_bad_value_in_a_models_file_is_reported_with_its_line(line: str) -> None:
    with pytest.raises(CatalogueError) as rejection:
        parse_catalogue(SERVER + line, "models.toml")
    assert rejection.value.line == 3 + line.count("\n")


@pytest.mark.parametrize("written", ["8k", "8K", "8 k"])
def test_a_context_in_k_is_rejected_with_both_readings(written: str) -> None:
    with pytest.raises(CatalogueError, match=r"8192.*8000"):
        parse_catalogue(f'{SERVER}limits.context_tokens = "{written}"', "models.toml")
    assert parse_catalogue(f'{SERVER}limits.context_tokens = "8Ki"', "models.toml").get("m").context_tokens == 8192


@pytest.mark.parametrize("value", [f"[{HUGE}]", "9" * 5000, "[" * 2000 + "]" * 2000], ids=lambda value: value[:4])
def test_huge_and_deeply_nested_values_are_rejected(value: str, tmp_path: Path) -> None:
    with pytest.raises(CatalogueError):
        parse_catalogue(f'{SERVER}[groups.g]\nmodels = ["m"]\nweights = {value}', "models.toml")
    (path := tmp_path / "tenants.toml").write_text(f"[a]\nweight = {value}")
    with pytest.raises(CannotStart):
        read_tenants(path)
    with pytest.raises(InvalidField):
        parse_limits("a", parse_settings('{"weight": ' * 600 + "1" + "}" * 600))


def test_stored_tenants_are_enforced_in_any_spelling() -> None:
    tenants = Tenants(None)
    tenants.distribute({"shop": {"at-once": 2, "WEIGHT": "3", "from_a_later_release": 1}, "Others": {"Requests-Per-S": 0.1}})
    assert tenants.limits("shop") == TenantLimits(weight=3, at_once=2)
    assert tenants.limits("unlisted") == TenantLimits(requests_per_s=0.1)


def test_a_keys_settings_are_stored_in_one_form() -> None:
    typed = {"Tokens-Per-Day": "1,000,000", "tokens_per_month": "None", "expires": "90 days", "models": "a,b"}
    stored = normalized_key(typed, NOON)
    assert stored == {"tokens_per_day": 10**6, "expires": "2030-05-01T12:00:00+00:00", "models": ["a", "b"]}
    assert normalized_key(stored, 0) == stored
    assert read_key("ada", stored).expires_at == NOON + 90 * DAY_S
    assert normalized_key({"expires": "Never"}, NOON) == {}


class Example(settings.ServiceSettings):
    wait_s: float = Field(1.0, description="seconds")
    keep_days: float = Field(1.0, description="days")
    body_bytes: int = Field(1, description="bytes")
    requests: int | None = Field(None, description="count")


def test_a_services_flags_and_variables_take_typed_values(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ROOST_KEEP_DAYS", "2w")
    flags = settings.command_line(Example, ["--Wait_S=5m", "--body-bytes", "2MiB", "--requests", "10,000"], "example")
    found = settings.parse_settings(Example, flags)
    assert (found.wait_s, found.keep_days, found.body_bytes, found.requests) == (300, 14, 2 << 20, 10_000)
    with pytest.raises(settings.BadSettings) as rejection:
        settings.parse_settings(Example, {"wait_s": "6M", "requests": "1,5"})
    assert len(rejection.value.problems) == 2
