"""Name the periods and holders of records, and decide who may read which. No IO."""

import datetime as dt
from functools import lru_cache
from typing import Final

from roost.cluster.errors import NotAllowed
from roost.infra.auth.callers import Caller
from roost.infra.auth.roles import Role
from roost.infra.times import DAY_S
from roost.v1.records_pb2 import RecordFilter

GROUPS: Final = ("day", "key", "tenant", "model")
NOT_FAILED: Final = ("ok", "cancelled")
GAVE_UP: Final = "gave_up"  # the outcome of a request whose caller left after a long wait with nothing
GATEWAY_LOST: Final = "gateway_lost"  # the outcome of a request that its gateway never saw the end of
REPORT_RUNNING_S: Final = 1.0  # between two reports of what a running request has used
MAX_LAST_USES: Final = 1000  # keys in one call
MAX_RUNNING_LISTED: Final = 5000  # they must fit one message
_BEFORE_ANY_RECORD: Final = (1.0, 2.0)  # a valid period, in Unix time


def periods_of(unix_s: float) -> tuple[str, str]:
    """Return the names of a time's day and month in UTC, such as ("2030-01-31", "2030-01")."""
    return _periods(int(unix_s // DAY_S))


def periods_of_start(arrived_at: float, queued_s: float, load_s: float) -> tuple[str, str]:
    """Return the day and month that a request counts in: those in which it started to run."""
    return periods_of(arrived_at + min(2 * DAY_S, queued_s + load_s))


@lru_cache(maxsize=64)
def _periods(days: int) -> tuple[str, str]:
    day = dt.datetime.fromtimestamp(days * DAY_S, dt.UTC).date().isoformat()
    return day, day[:7]


def holder_of(identity: Caller | None) -> str:
    """Return the `key` of a caller's records."""
    if identity is None or not identity.name:
        return ""
    return identity.name if identity.is_key else f"{identity.role.value}:{identity.name}"


def restrict(chosen: RecordFilter, identity: Caller) -> None:
    """Narrow a client's filter to its own records, without those of an earlier key of its name.

    Raises NotAllowed if it asks for another's.
    """
    if identity.role in (Role.OPERATOR, Role.MONITOR, Role.GATEWAY):
        return
    own = holder_of(identity)
    if not own or chosen.key not in ("", own) or chosen.tenant not in ("", identity.tenant):
        raise NotAllowed(str(identity), "read records other than those of its own key or token")
    chosen.key, chosen.tenant, chosen.without_tenant = own, identity.tenant, not identity.tenant
    if chosen.since < chosen.until <= identity.created_at:
        chosen.since, chosen.until = _BEFORE_ANY_RECORD
    elif 0 <= chosen.since < identity.created_at:
        chosen.since = identity.created_at
