"""Parse the dates, times and durations that users type. No IO."""

from __future__ import annotations

import datetime as dt
import re
from typing import Final

from roost.cluster.errors import InvalidField

DAY_S: Final = 86_400
LAST_TIME_S: Final = 32_503_680_000.0  # the year 3000
_UNIT_S: Final = {"s": 1, "m": 60, "h": 3600, "d": DAY_S}


def parse_time(text: object, field: str) -> float:
    """Convert an ISO 8601 date or time, in UTC unless it names a zone, to Unix time. Raises InvalidField."""
    try:
        moment = dt.datetime.fromisoformat(text if isinstance(text, str) else "")
        return (moment if moment.tzinfo else moment.replace(tzinfo=dt.UTC)).timestamp()
    except (ValueError, OverflowError):
        raise InvalidField(field, f"must be a date or time, such as 2030-01-31 or 2030-01-31T12:00Z (got {text!r:.80})") from None


def duration_s(text: str) -> float | None:
    """Parse a duration such as 90s, 15m, 12h or 30d, or return None."""
    found = re.fullmatch(r"(\d{1,6}(?:\.\d+)?) ?([smhd])", text.strip(), re.IGNORECASE)
    return float(found[1]) * _UNIT_S[found[2].lower()] if found else None


def past_time(text: str, field: str, now: float) -> float:
    """Parse a date or time in UTC, or a duration before `now`. Return 0.0 for no text. Raises InvalidField."""
    if not text:
        return 0.0
    try:
        return min(max(1.0, parse_time(text.strip(), field) if (ago_s := duration_s(text)) is None else now - ago_s), LAST_TIME_S)
    except InvalidField:
        raise InvalidField(field, f"must be such as 15m, 12h, 30d, 2030-01-31 or 2030-01-31T12:00 in UTC (got {text[:80]!r})") from None
