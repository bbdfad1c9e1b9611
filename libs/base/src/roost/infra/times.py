"""Parse the points in time that users type. No IO."""

import datetime as dt
import re
from contextlib import suppress
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.quantities import DAY_S, parse_duration

__all__ = ["DAY_S", "LAST_TIME_S", "future_time", "parse_time", "past_time"]

LAST_TIME_S: Final = 32_503_680_000.0  # the year 3000
_LAST_DATE_S: Final = 253_402_300_799.0  # the end of 9999 in UTC, after which no date can be written
_DAYS_FROM_TODAY: Final = {"yesterday": -1, "today": 0, "tomorrow": 1}
_DATE: Final = re.compile(r"[0-9]{4}-|[0-9]{8}(T|$)|[0-9]{1,4}[./-][0-9]{1,2}[./-]")
_OTHER_DATES: Final = ("%Y/%m/%d", "%Y-%m-%d", "%d %b %Y", "%d %B %Y", "%b %d %Y", "%B %d %Y")  # not 01/02/2030, which has two readings


def parse_time(text: object, field: str) -> float:
    """Convert an ISO 8601 date or time, in UTC unless it names a zone, to Unix time from 1970 to 9999. Raises InvalidField."""
    try:
        moment = dt.datetime.fromisoformat(re.sub(r" ?UTC$", "Z", text.strip().upper()).removesuffix("Z") if isinstance(text, str) else "")
        return min(max(1.0, (moment if moment.tzinfo else moment.replace(tzinfo=dt.UTC)).timestamp()), _LAST_DATE_S)
    except ValueError, OverflowError:
        raise InvalidField(field, f"must be a date or time, such as 2030-01-31 or 2030-01-31T12:00Z (got {text!r:.80})") from None


def past_time(text: str, field: str, now: float) -> float:
    """Parse a date or time in UTC, a day such as `today`, or a duration before `now`. Return 0.0 for no text. Raises InvalidField."""
    return min(max(1.0, _moment(re.sub(r"(?i)\sago$", "", text.strip()), field, now, -1)), LAST_TIME_S) if text else 0.0


def future_time(text: str, field: str, now: float) -> float:
    """Parse a date or time in UTC, a day such as `tomorrow`, or a duration after `now`. Raises InvalidField."""
    return min(_moment(re.sub(r"(?i)^in\s", "", text.strip()), field, now, 1), _LAST_DATE_S)


def _moment(text: str, field: str, now: float, direction: int) -> float:
    if text.lower() == "now":
        return now
    if (days := _DAYS_FROM_TODAY.get(text.lower())) is not None:
        return (now // DAY_S + days) * DAY_S
    for form in _OTHER_DATES:
        with suppress(ValueError):
            return dt.datetime.strptime(text.replace(",", ""), form).replace(tzinfo=dt.UTC).timestamp()
    if _DATE.match(text):
        return parse_time(text, field)
    if not text.lstrip()[:1].isdigit():
        raise InvalidField(field, f"must be a duration such as 12h or 30d, or a date or time in UTC such as 2030-01-31 (got {text[:80]!r})")
    return now + direction * parse_duration(text, field, bare_unit_s=None)
