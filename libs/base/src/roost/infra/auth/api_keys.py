"""API keys from the cluster's database. They are valid only at gateways, so no client can get around a limit by calling a worker."""

import datetime as dt
import hashlib
import json
import math
import secrets
import time
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from roost.cluster.config_entries import QUOTAS, parse_settings
from roost.cluster.errors import DatabaseUnavailable, InvalidField
from roost.cluster.models.toml_entries import check_keys, listed_names
from roost.cluster.names import check_model_name, check_worker_name
from roost.cluster.quantities import means_no_limit, parse_count, parse_switch
from roost.cluster.setting_names import with_setting_names
from roost.cluster.values import Table
from roost.infra.auth.callers import Caller, parse_bearer_token
from roost.infra.auth.roles import Role
from roost.infra.telemetry.logs import get_logger
from roost.infra.times import future_time, parse_time

KEY_PREFIX: Final = "roost-key-"
MAX_KEY_MODELS: Final = 1000
_SETTINGS: Final = ("role", "tenant", "models", "expires", *QUOTAS, "background")


class ApiKey(NamedTuple):
    """A key's settings. `models` is None if the key may use all, `expires_at` is Unix time, and `quotas` has QUOTAS, 0 for none."""

    caller: Caller
    models: frozenset[str] | None = None
    expires_at: float = math.inf
    quotas: tuple[int, ...] = (0, 0)


def new_key() -> tuple[str, str]:
    """Generate a key. Return its secret, and the details to store: its hash, its start, by which its holder can tell it, and the time."""
    secret = KEY_PREFIX + secrets.token_urlsafe(32)
    return secret, json.dumps({"sha256": _hash(secret), "starts_with": secret[: len(KEY_PREFIX) + 4], "created_at": time.time()})


def _hash(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()


def normalized_key(settings: Table, now: float) -> dict[str, Any]:
    """Return a key's settings as they are stored, and as `read_key` takes them. An expiry may be a duration after `now`.

    A limit that is `none` or `never` is left out. Raises InvalidField for a number or a time that cannot be read.
    """
    normal: dict[str, Any] = with_setting_names(settings, _SETTINGS)
    for field in normal.keys() & {"expires", *QUOTAS}:
        if means_no_limit(normal[field]):
            del normal[field]
        elif field in QUOTAS:
            normal[field] = parse_count(normal[field], field)
    if isinstance(expires := normal.get("expires"), str) and not _is_stored_time(expires):
        normal["expires"] = dt.datetime.fromtimestamp(future_time(expires, "expires", now), dt.UTC).isoformat(timespec="seconds")
    if parse_switch(normal.pop("background", False), "background"):  # it is stored only if it is on
        normal["background"] = True
    if "models" in normal:
        normal["models"] = listed_names(normal["models"])
    if isinstance(role := normal.get("role"), str):
        normal["role"] = role.strip().lower()
    return normal


def _is_stored_time(text: str) -> bool:
    try:
        dt.datetime.fromisoformat(text)
    except ValueError:
        return False
    return True


def read_key(name: str, settings: Table) -> ApiKey:
    """Parse a key's settings. Raises InvalidField."""
    check_keys(settings, _SETTINGS, "a setting of a key")
    role, tenant, models = settings.get("role", "client"), settings.get("tenant", ""), settings.get("models")
    if role not in ("client", "operator"):
        raise InvalidField("role", f"must be client or operator (got {role!r:.80})")
    if not isinstance(tenant, str):
        raise InvalidField("tenant", f"must be a tenant's name (got {tenant!r:.80})")
    allowed = None
    if models is not None:
        if not (isinstance(models, list) and 0 < len(models) <= MAX_KEY_MODELS and all(isinstance(each, str) for each in models)):
            raise InvalidField("models", f"must list 1-{MAX_KEY_MODELS} names; leave it out to allow every model")
        if role == "operator":
            raise InvalidField("models", "cannot limit an operator's key, which could lift the limit")
        allowed = frozenset(check_model_name(each, "models") for each in models)
    is_background = parse_switch(settings.get("background", False), "background")
    identity = Caller(Role(role), name, tenant=tenant and check_worker_name(tenant, "tenant"), is_key=True, is_background=is_background)
    expires_at = parse_time(settings["expires"], "expires") if "expires" in settings else math.inf
    return ApiKey(identity, allowed, expires_at, tuple(_quota(settings[field], field) if field in settings else 0 for field in QUOTAS))


def _quota(tokens: object, field: str) -> int:
    if type(tokens) is not int or not 0 < tokens < 2**53:
        raise InvalidField(field, f"must be a whole number of tokens above 0; leave it out for no quota (got {tokens!r:.80})")
    return tokens


def _stored_key(name: str, settings_json: str, details_json: str) -> tuple[str, ApiKey]:
    """Return a stored key's hash and settings. Raises InvalidField."""
    key, details = read_key(name, parse_settings(settings_json)), parse_settings(details_json)
    digest = str(details.get("sha256"))
    identity = key.caller._replace(credential=digest)
    if isinstance(created_at := details.get("created_at"), float):
        identity = identity._replace(created_at=created_at)
    return digest, key._replace(caller=identity)


class KeyRing:
    """A gateway's copy of the API keys. Other threads may read it."""

    def __init__(self, wall: Callable[[], float] = time.time) -> None:
        self._wall = wall
        self._by_hash: dict[str, ApiKey] | None = None  # None until a first snapshot
        self._by_name: dict[str, ApiKey] = {}
        self.with_quota: frozenset[str] = frozenset()  # names
        self.tenants: frozenset[str] = frozenset()
        self._by_header: dict[str | bytes, ApiKey] = {}  # saves hashing
        self._parsed: dict[tuple[str, str, str], tuple[str, ApiKey]] = {}  # saves parsing the keys that a change leaves alone

    def replace(self, entries: Iterable[tuple[str, str, str]]) -> None:
        """Replace the keys, given each one's name, settings and details. One with a setting that this version lacks is not valid."""
        parsed = {}
        for entry in entries:
            try:
                parsed[entry] = self._parsed.get(entry) or _stored_key(*entry)
            except InvalidField as error:
                get_logger().warning("key_ignored", key=entry[0], why=str(error))
        self._parsed, self._by_name = parsed, {key.caller.name: key for _, key in parsed.values()}
        self.with_quota = frozenset(name for name, key in self._by_name.items() if any(key.quotas))
        self.tenants = frozenset(key.caller.tenant for key in self._by_name.values() if key.caller.tenant)
        self._by_hash, self._by_header = dict(parsed.values()), {}

    def caller(self, authorization: str | bytes) -> Caller | None:
        """Return the caller whose valid key is in an `authorization` header, or None. Raises DatabaseUnavailable."""
        by_header = self._by_header  # a concurrent `replace` must not get an old key into its cache
        if (key := by_header.get(authorization)) is None:
            if not (secret := parse_bearer_token(authorization)).startswith(KEY_PREFIX):
                return None
            if self._by_hash is None:
                raise DatabaseUnavailable("this gateway has not received the API keys from a coordinator yet; a gossip cluster has none")
            if (key := self._by_hash.get(_hash(secret))) is None:
                return None
            canonical = f"Bearer {secret}"  # only this form, to keep the cache bounded
            by_header[canonical if isinstance(authorization, str) else canonical.encode()] = key
        return key.caller if key.expires_at == math.inf or self._wall() < key.expires_at else None

    def get(self, name: str) -> ApiKey | None:
        """Return the current settings of the key with this name, or None if it was revoked."""
        return self._by_name.get(name)
