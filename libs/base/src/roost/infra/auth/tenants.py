"""Load per-tenant limits from a file, reload it on change, and enforce the limits. Name the owner of a caller's caches.

The file is TOML, with one table per tenant. `[others]` applies to unlisted tenants and to callers without a tenant. Keys:

- `weight`: fair share relative to other tenants; default 1.
- `priority`: caps the priority of its requests when they compete with other tenants' requests; default 0.
- `requests_per_s`: rate limit.
- `at_once`: concurrent requests.
- `waiting`: queued requests.

- `background`: true makes all its requests background work.

For `requests_per_s`, `at_once` and `waiting`, 0 (the default) means unlimited.
"""

import hashlib
import io
import re
import time
import tomllib
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import Any, Final, NamedTuple

from roost.cluster.decision import PlacementRequest, Tenant
from roost.cluster.encodings import is_misread, table_encoding
from roost.cluster.errors import InvalidField, NotAllowed, TenantLimit
from roost.cluster.models.toml_lines import TomlLines
from roost.cluster.names import PRIORITIES
from roost.cluster.quantities import means_no_limit, parse_count, parse_number, parse_switch
from roost.cluster.setting_names import setting_name, with_setting_names
from roost.cluster.values import Table
from roost.infra.auth.callers import Caller, caller
from roost.infra.auth.roles import Role
from roost.infra.config_reload import ReloadedFile
from roost.infra.process.startup import CannotStart

OTHERS: Final = "others"
MAX_TENANTS: Final = 10_000
MIN_WEIGHT: Final = 0.001
MAX_WEIGHT: Final = 1_000.0
BURST_S: Final = 1.0  # an idle tenant may send this many seconds' worth of requests at once
RETRY_S: Final = 1.0  # retry delay at the concurrency limit; a slot frees up when any of the tenant's requests ends
MAY_ACT_FOR_TENANTS: Final = frozenset({Role.GATEWAY, Role.OPERATOR})  # roles that may call on behalf of a tenant


class TenantLimits(NamedTuple):
    """One tenant's limits. 0 means unlimited, except for `priority`."""

    weight: float = 1.0
    priority: int = 0  # anything higher lets the tenant exceed its share, so the operator must grant it
    requests_per_s: float = 0.0
    at_once: int = 0
    waiting: int = 0
    background: bool = False


_BOUNDS: Final[Mapping[str, tuple[float, float]]] = {
    "weight": (MIN_WEIGHT, MAX_WEIGHT),
    "priority": (0, PRIORITIES - 1),
    "requests_per_s": (0.0, 1e6),
    "at_once": (0, 1_000_000),
    "waiting": (0, 1_000_000),
    "background": (0, 1),
}
_DEFAULT_LIMITS: Final = TenantLimits()
_NO_TENANTS: Final[Mapping[str, TenantLimits]] = {}


class _Debt(NamedTuple):
    """The times until which a tenant has used up `rate`: by its other requests alone, and together with its background work."""

    alone: float
    together: float
    rate: float


class TenantUsage:
    """Each tenant's running requests and recent rate. Background requests are counted apart, so that they cannot shut out the others."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._paid_until: dict[str, _Debt] = {}
        self._running: Counter[tuple[str, bool]] = Counter()

    def take_rate(self, name: str, rate: float, *, is_background: bool) -> None:
        """Count one request against `rate` requests a second, unless that is 0. Raises TenantLimit."""
        if not rate:
            return
        now = self._clock()
        debt = self._paid_until.get(name) or _Debt(now, now, rate)
        scale = min(1.0, debt.rate / rate)  # a raised limit applies at once
        alone = now + scale * max(0.0, debt.alone - now)
        together = now + scale * max(0.0, debt.together - now)
        if scale < 1.0:
            self._paid_until[name] = _Debt(alone, together, rate)
        early_s = (together if is_background else alone) - now - max(0.0, BURST_S - 1.0 / rate)
        if early_s > 1e-9:
            raise TenantLimit(name, f"{rate:g} requests a second", "requests_per_s", early_s)
        if len(self._paid_until) >= MAX_TENANTS:
            self._paid_until = {each: until for each, until in self._paid_until.items() if until.together > now}
        self._paid_until[name] = _Debt(alone if is_background else alone + 1.0 / rate, together + 1.0 / rate, rate)

    def check_running(self, name: str, at_once: int, *, is_background: bool) -> None:
        """Raise TenantLimit if the tenant runs `at_once` requests already, unless that is 0."""
        if 0 < at_once <= self._running[name, is_background]:
            raise TenantLimit(name, f"{at_once} requests at once", "at_once", RETRY_S)

    def add_running(self, name: str, count: int, *, is_background: bool) -> None:
        """Count requests that start or, with a negative `count`, end."""
        self._running[name, is_background] += count
        if not self._running[name, is_background]:
            del self._running[name, is_background]


class Tenants:
    """Enforces each tenant's rate, concurrency and priority limits. The file wins over the cluster's database."""

    def __init__(self, path: Path | None, *, clock: Callable[[], float] = time.monotonic) -> None:
        """Read the tenants file. Raises CannotStart."""
        self.is_enabled = path is not None  # without any settings, there are no limits and no priority is capped
        self._has_seen_tenant = False
        self._has_tables = False
        self._file = None if path is None else ReloadedFile(path, "tenants", self._read, clock)
        self._distributed: dict[str, TenantLimits] = {}
        self.usage = TenantUsage(clock)

    def _read(self, path: Path) -> Mapping[str, TenantLimits]:
        """Parse the tenants file. Raises CannotStart if it has lost all its tables, as in a write that ended after the first comment."""
        tenants = read_tenants(path)
        if self._has_tables and not tenants:
            raise CannotStart(f"tenants file {path} has no table, so the previous limits stay; to lift all limits, write just [{OTHERS}]")
        self._has_tables = bool(tenants)
        return tenants

    @property
    def from_file(self) -> Mapping[str, TenantLimits]:
        """The tenants of the file."""
        return _NO_TENANTS if self._file is None else self._file.current()

    def distribute(self, settings: Mapping[str, Table]) -> None:
        """Replace the tenants of the cluster's database, given each one's settings. Raises InvalidField."""
        self._distributed = _with_others({name: stored_limits(each) for name, each in settings.items()})
        self.is_enabled = self._file is not None or bool(settings)

    def limits(self, name: str) -> TenantLimits:
        """Return a tenant's current limits."""
        known, others = self.from_file, self._distributed
        return known.get(name) or others.get(name) or known.get(OTHERS) or others.get(OTHERS, _DEFAULT_LIMITS)

    def admit(self, request: PlacementRequest) -> PlacementRequest:
        """Attach the caller's tenant to the request and cap its priority.

        Raises TenantLimit, or NotAllowed if the caller may not act for the tenant that the request names.
        """
        if not self.is_enabled:
            return self._with_equal_share(request)
        claimed = "" if request.tenant is None else request.tenant.name
        name = tenant_of_caller(claimed)
        limits, priority = self.limits(name), request.priority
        if not claimed:  # otherwise the gateway has already counted the request
            self.check_rate(name, is_background=request.is_background or limits.background)
        tenant = Tenant(name, limits.weight, limits.waiting)
        if limits.background:
            request = replace(request, is_background=True)
        if priority <= limits.priority:
            return replace(request, tenant=tenant)
        return replace(request, tenant=tenant, priority=limits.priority, requested_priority=request.requested_priority or priority)

    def _with_equal_share(self, request: PlacementRequest) -> PlacementRequest:
        """Give every tenant the default weight and no limits, once a caller has had one. A claim that is not allowed is ignored."""
        try:
            name = tenant_of_caller("" if request.tenant is None else request.tenant.name)
        except NotAllowed:
            name = tenant_of_caller()
        self._has_seen_tenant |= bool(name)
        tenant = Tenant(name) if self._has_seen_tenant else None
        if tenant is None and request.tenant is None:
            return request
        return replace(request, tenant=tenant, requested_priority=0)

    def check_rate(self, name: str, *, is_background: bool = False) -> None:
        """Count one request against the tenant's rate limit. Raises TenantLimit. Background work gets only what other requests leave."""
        self.usage.take_rate(name, self.limits(name).requests_per_s, is_background=is_background)


def tenant_of_caller(claimed: str = "") -> str:
    """Return the tenant to charge for the current call: the `claimed` tenant if one is given, else the tenant in the caller's token.

    Raises NotAllowed if the caller may not act for the claimed tenant.
    """
    identity = caller.get()
    own = "" if identity is None else identity.tenant
    if not claimed or claimed == own:
        return own
    if identity is None or identity.role not in MAY_ACT_FOR_TENANTS:
        raise NotAllowed("a caller without a name" if identity is None else str(identity), f"act for tenant {claimed}")
    return claimed


def read_tenants(path: Path) -> Mapping[str, TenantLimits]:
    """Parse a tenants file. Raises CannotStart, which names the line and the key."""
    try:
        content = path.read_bytes()
    except OSError as error:
        raise CannotStart(f"tenants file {path} cannot be read: {error.strerror or error}") from error
    encoding = table_encoding(content)
    text = io.TextIOWrapper(io.BytesIO(content), encoding, "replace").read()
    if not text.strip():  # as after an interrupted write, which must not lift every limit
        raise CannotStart(f"tenants file {path} is empty; restore it or, to lift all limits, write just [{OTHERS}]")
    try:
        tables = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise CannotStart(f"tenants file {path} is not valid TOML: {error}") from error
    except (ValueError, RecursionError) as error:
        raise CannotStart(f"tenants file {path} has a number with thousands of digits, or values that are nested too deeply") from error
    if len(tables) > MAX_TENANTS:
        raise CannotStart(f"tenants file {path} has {len(tables)} tenants; the limit is {MAX_TENANTS}")
    tenants: dict[str, TenantLimits] = {}
    for name, table in tables.items():
        if "\ufffd" in name or is_misread(name, encoding):
            raise CannotStart(f"{path} line {TomlLines(text).line_of((name,))}: the file mixes encodings; save all of it as UTF-8")
        try:
            tenants[name] = parse_limits(name, table)
        except InvalidField as error:
            raise CannotStart(f"{path} line {TomlLines(text).line_of((name, error.field))}: [{name}]: {error}") from error
    return _with_others(tenants)


def _with_others(tenants: dict[str, TenantLimits]) -> dict[str, TenantLimits]:
    """Let a tenant such as `Others` stand for `others`."""
    for name in [each for each in tenants if setting_name(each) == OTHERS]:
        tenants.setdefault(OTHERS, tenants[name])
    return tenants


def parse_limits(tenant: str, table: object) -> TenantLimits:
    """Parse one tenant's table. Raises InvalidField."""
    return TenantLimits(**normalized_tenant(tenant, table))


def normalized_tenant(tenant: str, table: object) -> dict[str, Any]:
    """Return one tenant's table as it is stored: with the documented names, and numbers as numbers. Raises InvalidField."""
    if not isinstance(table, dict):
        raise InvalidField(tenant, "must be a table, such as [research] with weight = 3 below it")
    for key, value in table.items():
        if isinstance(value, dict):
            raise InvalidField(key, f'is a nested table; a name with dots needs quotes: ["{_dotted_name(tenant, table)}"]')
    with_setting_names(table, _BOUNDS)
    return {setting_name(key): _limit(key, value) for key, value in table.items()}


def stored_limits(settings: Table) -> TenantLimits:
    """Parse a tenant of the database, in any spelling. Settings that this version lacks are ignored. Raises InvalidField."""
    return parse_limits("", {key: _stored_number(value) for key, value in settings.items() if setting_name(key) in _BOUNDS})


def _stored_number(value: object) -> object:
    """Read a quoted number as release 0.2.0 did, which stored it as typed. So "1.000" is 1."""
    return float(value) if isinstance(value, str) and re.fullmatch(r"\s*\d+(\.\d+)?\s*", value) else value


def _limit(key: str, value: object) -> float:
    if (name := setting_name(key)) not in _BOUNDS:
        raise InvalidField(key, f"is not one of {', '.join(_BOUNDS)}")
    if name == "background":
        return parse_switch(value, key)
    if name not in ("weight", "priority") and means_no_limit(value):
        return 0
    minimum, maximum = _BOUNDS[name]
    is_whole = isinstance(TenantLimits._field_defaults[name], int)
    number = parse_count(value, key) if is_whole else parse_number(value, key)
    if not minimum <= number <= maximum:
        raise InvalidField(key, f"must be a {'whole ' if is_whole else ''}number from {minimum:g} to {maximum:,.0f} (got {value!r:.80})")
    return number


def _dotted_name(name: str, table: Mapping[str, object]) -> str:
    """Rebuild a dotted TOML table name, such as [mail.acme.com], from the nested tables that the TOML parser turns it into."""
    while inner := next(((key, value) for key, value in table.items() if isinstance(value, dict)), None):
        name, table = f"{name}.{inner[0]}", inner[1]
    return name[:200]


def owner_of(identity: Caller | None) -> str:
    """Return the owner of a caller's own requests.

    The owner is the caller's tenant or, without one, its own key, token or certificate. Callers without a credential have the owner "". A
    tenant's owner is its name. Every other owner starts with "#", which no tenant's name can have.
    """
    if identity is None:
        return ""
    if identity.tenant:
        return identity.tenant
    if identity.credential:
        return _digest(identity.credential)
    # A certificate is renewed under the same name.
    return _digest(identity.role.value, identity.name) if identity.name else ""


def owner_of_caller() -> str:
    """Return the owner of the current call."""
    return owner_of(caller.get())


def verified_owner(stated: str | None) -> str | None:
    """Return the owner of a scheduler's or worker's current request, which `stated` one or None. Return None if nobody is known.

    Gateways and operators act for any owner. What another caller states only divides its own caches.
    A caller without a credential cannot be verified, so its statement stands.
    """
    identity = caller.get()
    own = owner_of(identity)
    if identity is None or not own:
        return stated
    if stated is None:
        return own
    if identity.role in MAY_ACT_FOR_TENANTS:
        return stated
    return own if stated in ("", own) else _digest(own, stated)


@lru_cache(maxsize=4096)
def _digest(*parts: str) -> str:
    return "#" + hashlib.sha256(ascii(parts).encode()).hexdigest()[:32]
