"""Quotas count by day and month in UTC, and reset at their ends."""

import pytest

from roost.cluster.errors import QuotaExceeded
from roost.gateway.records.quotas import TokenTotals
from roost.infra.auth.api_keys import read_key
from roost.infra.times import parse_time
from roost.v1.records_pb2 import RecordedRequest

NOW = parse_time("2031-12-30T23:00", "now")


@pytest.mark.parametrize(
    ("settings", "resets_at", "hours"),
    [
        ({"tokens_per_day": 10}, "2031-12-31T00:00:00Z", 1),
        ({"tokens_per_month": 10}, "2032-01-01T00:00:00Z", 25),
        ({"tokens_per_day": 10, "tokens_per_month": 10}, "2032-01-01T00:00:00Z", 25),
    ],
)
def test_stored_and_unsent_tokens_count_until_the_period_ends(settings, resets_at, hours):
    totals, key = TokenTotals(), read_key("ada", settings)
    totals.stored = {("ada", "2031-12-30"): 5, ("ada", "2031-12"): 5}
    totals.add([RecordedRequest(at=NOW, key="ada", prompt_tokens=4), RecordedRequest(at=NOW, key="bob", prompt_tokens=99)])
    totals.check(key, NOW)
    totals.add([RecordedRequest(at=NOW, key="ada", output_tokens=1)])
    with pytest.raises(QuotaExceeded) as raised:
        totals.check(key, NOW)
    assert (raised.value.resets_at, raised.value.retry_after_s) == (resets_at, hours * 3600)
    totals.check(key, NOW + hours * 3600)
