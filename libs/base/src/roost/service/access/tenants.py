"""What each tenant may have: a file that is read again when it changes, and who has how much of it now.

The file is TOML, a table for each tenant; `[others]` is for those without one, and for callers that have no tenant:

    [research]
    weight = 3              # of what there is to share, compared with the others'; 1 where it is not said
    priority = 5            # the highest that its requests may have; 9
    requests_per_s = 20     # where it calls; 0, or not said: no bound, here and below
    at_once = 64            # requests that a gateway serves for it
    waiting = 200           # requests that wait for a worker
"""

from __future__ import annotations

import time
import tomllib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from roost.cluster.errors import NotAllowed, TenantLimit
from roost.cluster.names import PRIORITIES
from roost.placement.request import PlacementRequest
from roost.placement.tenants import Tenant
from roost.service.access.callers import caller
from roost.service.access.roles import Role
from roost.service.files import decoded
from roost.service.reread import Reread
from roost.service.startup import CannotStart

OTHERS: Final = "others"
MAX_TENANTS: Final = 10_000
BURST_S: Final = 1.0  # who asked for nothing in the last second may ask for all of the next one's at once
RETRY_S: Final = 1.0  # room for one more comes when any of its requests ends
SPEAKING: Final = frozenset({Role.GATEWAY, Role.OPERATOR})  # may say for whom they call


class TenantTerms(NamedTuple):
    """One table of the file. 0 is no bound, but of `priority`."""

    weight: float = 1.0
    priority: int = PRIORITIES - 1
    requests_per_s: float = 0.0
    at_once: int = 0
    waiting: int = 0


_BOUNDS: Final[Mapping[str, tuple[float, float]]] = {
    "weight": (0.001, 1_000.0),
    "priority": (0, PRIORITIES - 1),
    "requests_per_s": (0.0, 1e6),
    "at_once": (0, 1_000_000),
    "waiting": (0, 1_000_000),
}
_NO_TERMS: Final = TenantTerms()


class Tenants:
    """State: the file, when each tenant has used up what it asked for, and how many requests of each are served."""

    def __init__(self, path: Path, *, clock: Callable[[], float] = time.monotonic) -> None:
        """Raises CannotStart."""
        self._file = Reread(path, "tenants", read_tenants, clock)
        self._clock = clock
        self._paid_until: dict[str, float] = {}
        self._running: Counter[str] = Counter()

    def terms(self, name: str) -> TenantTerms:
        """Of now."""
        known = self._file.now()
        return known.get(name) or known.get(OTHERS, _NO_TERMS)

    def admitted(self, request: PlacementRequest) -> PlacementRequest:
        """The request as its tenant may have it. Raises NotAllowed if its caller names another's tenant, and TenantLimit."""
        claimed = "" if request.tenant is None else request.tenant.name
        name = tenant_of_caller(claimed)
        if not claimed:  # else whoever speaks for the tenant has counted it
            self.take(name)
        terms, priority = self.terms(name), request.priority
        tenant = Tenant(name, terms.weight, terms.waiting)
        if priority <= terms.priority:
            return replace(request, tenant=tenant)
        return replace(request, tenant=tenant, priority=terms.priority, asked_priority=request.asked_priority or priority)

    def take(self, name: str) -> None:
        """One more request now. Raises TenantLimit if its tenant asks too often."""
        rate = self.terms(name).requests_per_s
        if not rate:
            return
        now = self._clock()
        paid_until = max(now, self._paid_until.get(name, now))
        early_s = paid_until - now - max(0.0, BURST_S - 1.0 / rate)
        if early_s > 1e-9:
            raise TenantLimit(name, f"{rate:g} requests a second", "requests_per_s", early_s)
        if len(self._paid_until) >= MAX_TENANTS:
            self._paid_until = {each: until for each, until in self._paid_until.items() if until > now}
        self._paid_until[name] = paid_until + 1.0 / rate

    @contextmanager
    def serving(self, name: str) -> Iterator[None]:
        """While one of its requests is served. Raises TenantLimit if as many are as may, or it asks too often."""
        most = self.terms(name).at_once
        if 0 < most <= self._running[name]:
            raise TenantLimit(name, f"{most} requests at once", "at_once", RETRY_S)
        self.take(name)
        self._running[name] += 1
        try:
            yield
        finally:
            self._running[name] -= 1
            if not self._running[name]:
                del self._running[name]

    def __repr__(self) -> str:
        return f"<Tenants of {self._file.path}, {dict(self._running)} served>"


def tenant_of_caller(claimed: str = "") -> str:
    """Whom the call that is being answered is for; empty for nobody in particular. Raises NotAllowed if that is not its caller's to say."""
    who = caller.get()
    own = "" if who is None else who.tenant
    if not claimed or claimed == own:
        return own
    if who is None or who.role not in SPEAKING:
        raise NotAllowed("a caller without a name" if who is None else str(who), f"speak for tenant {claimed}")
    return claimed


def read_tenants(path: Path) -> Mapping[str, TenantTerms]:
    """Raises CannotStart, which names the line, the table or the field."""
    try:
        tables = tomllib.loads(decoded(path.read_bytes()))
    except (OSError, UnicodeDecodeError) as error:
        raise CannotStart(f"tenants file {path} cannot be read: {getattr(error, 'strerror', None) or error}") from error
    except tomllib.TOMLDecodeError as error:
        raise CannotStart(f"tenants file {path} is no TOML: {error}") from error
    if len(tables) > MAX_TENANTS:
        raise CannotStart(f"tenants file {path} has {len(tables)} tenants; {MAX_TENANTS} are read")
    return {name: _terms(table, f"{path}: [{name}]") for name, table in tables.items()}


def _terms(table: object, where: str) -> TenantTerms:
    if not isinstance(table, dict):
        raise CannotStart(f"{where}: must be a table, such as [research] with weight = 3 below it")
    for name, value in table.items():
        if name not in _BOUNDS:
            raise CannotStart(f"{where}: {name} is none of {', '.join(_BOUNDS)}")
        least, most = _BOUNDS[name]
        is_whole = isinstance(TenantTerms._field_defaults[name], int)
        if isinstance(value, bool) or not isinstance(value, int if is_whole else int | float) or not least <= value <= most:
            raise CannotStart(f"{where}: {name} must be a {'whole ' if is_whole else ''}number from {least:g} to {most:g} (got {value!r})")
    return TenantTerms(**table)
