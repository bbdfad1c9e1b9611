"""Read the fields of a management request."""

from collections.abc import Mapping
from typing import Any

from roost.cluster.config_entries import parse_settings
from roost.cluster.errors import InvalidField
from roost.cluster.models.toml_entries import check_keys
from roost.cluster.quantities import parse_count
from roost.cluster.setting_names import with_setting_names
from roost.console.admin_relay import AdminCall

Json = Mapping[str, Any]


def body_of(call: AdminCall, *keys: str) -> Json:
    """Parse a JSON body that may have these keys. Raises InvalidField."""
    body = with_setting_names(parse_settings(call.body, "body"), keys)
    check_keys(body, keys, "a field of this request")
    return body


def text_of(fields: Json, key: str, default: str | None = None) -> str:
    """Return a field that must be printable text. Raises InvalidField."""
    if not isinstance(value := fields.get(key, default), str) or not value.isprintable():
        raise InvalidField(key, "is required, as a string" if value is None else "must be a printable string")
    return value


def flag_of(fields: Json, key: str) -> bool:
    """Return a field that must be a boolean, or False. Raises InvalidField."""
    if not isinstance(value := fields.get(key, False), bool):
        raise InvalidField(key, "must be true or false")
    return value


def limit_of(call: AdminCall) -> int:
    """Return the query's `limit`, or 0 for none. Raises InvalidField."""
    if not 0 <= (limit := parse_count(call.query.get("limit", 0), "limit")) <= 1e9:
        raise InvalidField("limit", "must be from 0 to 1,000,000,000")
    return limit
