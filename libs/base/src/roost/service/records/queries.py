"""Name the periods and holders of records, and decide who may read which. No IO."""

from __future__ import annotations

import datetime as dt
import re
from functools import lru_cache
from typing import Final

from roost.cluster.errors import InvalidField, NotAllowed
from roost.service.auth.api_keys import parse_time
from roost.service.auth.callers import Caller
from roost.service.auth.roles import Role
from roost.v1.records_pb2 import RecordFilter

DAY_S: Final = 86_400
LAST_TIME_S: Final = 32_503_680_000.0  # the year 3000
GROUPS: Final = ("day", "key", "tenant", "model")
NOT_FAILED: Final = ("ok", "cancelled")
_UNIT_S: Final = {"s": 1, "m": 60, "h": 3600, "d": DAY_S}


def periods_of(unix_s: float) -> tuple[str, str]:
    """Return the names of a time's day and month in UTC, such as ("2030-01-31", "2030-01")."""
    return _periods(int(unix_s // DAY_S))


@lru_cache(maxsize=64)
def _periods(days: int) -> tuple[str, str]:
    day = dt.datetime.fromtimestamp(days * DAY_S, dt.UTC).date().isoformat()
    return day, day[:7]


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


def holder_of(identity: Caller | None) -> str:
    """Return the `key` of a caller's records."""
    if identity is None or not identity.name:
        return ""
    return identity.name if identity.is_key else f"{identity.role.value}:{identity.name}"


def restrict(chosen: RecordFilter, identity: Caller) -> None:
    """Narrow a client's filter to its own records. Raises NotAllowed if it asks for another's."""
    if identity.role in (Role.OPERATOR, Role.MONITOR, Role.GATEWAY):
        return
    own = holder_of(identity)
    if not own or chosen.key not in ("", own) or chosen.tenant not in ("", identity.tenant):
        raise NotAllowed(str(identity), "read records other than those of its own key or token")
    chosen.key, chosen.tenant = own, identity.tenant
