"""Count each key's tokens in the current day and month, and reject a key that has used its quota. No IO."""

import datetime as dt
from collections import Counter
from collections.abc import Iterable

from roost.cluster.errors import QuotaExceeded
from roost.infra.auth.api_keys import ApiKey
from roost.infra.records.queries import periods_of, periods_of_start
from roost.infra.times import DAY_S
from roost.v1.records_pb2 import RecordedRequest

Period = tuple[str, str]  # a key, and a day or month


class TokenTotals:
    """The totals that the database has `stored`, and this gateway's tokens that are still `unsent`."""

    def __init__(self) -> None:
        self.stored: dict[Period, int] = {}
        self.unsent: Counter[Period] = Counter()

    def add(self, records: Iterable[RecordedRequest], sign: int = 1) -> None:
        """Count records that the database lacks, or with a `sign` of -1 stop counting them."""
        for record in records:
            if record.key:
                for period in periods_of_start(record.at, record.queued_s, record.load_s):
                    self.unsent[record.key, period] += sign * (record.prompt_tokens + record.output_tokens)

    def used_share(self, key: ApiKey, now: float) -> float:
        """Return the highest share that the key has used of one of its quotas."""
        quotas = zip(periods_of(now), key.quotas, strict=True)
        return max((self._used(key.caller.name, period) / quota for period, quota in quotas if quota), default=0.0)

    def _used(self, name: str, period: str) -> int:
        return self.stored.get((name, period), 0) + max(0, self.unsent[name, period])

    def check(self, key: ApiKey, now: float) -> None:
        """Raise QuotaExceeded if the key has used a quota."""
        name, today = key.caller.name, dt.datetime.fromtimestamp(now // DAY_S * DAY_S, dt.UTC)
        for unit, period, quota in reversed(list(zip(("day", "month"), periods_of(now), key.quotas, strict=True))):
            if quota and self._used(name, period) >= quota:
                resets = today + dt.timedelta(1) if unit == "day" else (today.replace(day=1) + dt.timedelta(32)).replace(day=1)
                raise QuotaExceeded(name, f"{quota} tokens per {unit}", f"{resets:%Y-%m-%dT%H:%M:%SZ}", resets.timestamp() - now)
