"""Remove the secrets that URLs, flags and variables carry from text that a client, a log or a record will get."""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final

HIDDEN: Final = "..."
HIDDEN_QUERY: Final = f"?{HIDDEN}"
_AFTER_SCHEME: Final = re.compile(r'://((?:[^\s"\\]|\\[^\s"nrt])+)')  # an escape in JSON or a repr is taken whole
# The first form is a password with a / or ? that should have been encoded. A port or an IPv6 address is not one.
_USERINFO: Final = re.compile(r"(?:[^/?:@\[]*:(?!\d*[/?])[^@]*@)?(?:[^/?]*@)?")
# A PostgreSQL URL has no @ in its path, so there a password may also start like a port. An @ in a query's value ends no password.
_POSTGRESQL: Final = re.compile(r"postgres(?:ql)?(?:\+\w+)?$", re.IGNORECASE)
_LIKE_A_PORT: Final = re.compile(r"^[^/?:@\[]*:\d*(?=[/?])(?:[^?@]|\?(?!\w+=))*@")
_CLOSING: Final = "'.,;:)]}>"

_TOKEN_KINDS: Final = ("hf", "hub", "api", "auth", "access", "bearer")
_NAME: Final = rf"(?:api[-_]k(?:ey?)?|(?:{'|'.join(_TOKEN_KINDS)})[-_]token|password|secret(?:[-_](?:access[-_])?key)?)"
_FLAG: Final = rf"(?:--(?:[a-z]{{1,20}}[-_]){{0,3}}{_NAME}|(?<![\w-])-hft)"
_QUOTE: Final = r"""\\{0,3}["']"""  # it is escaped in JSON within JSON
_STRING: Final = rf"(?>(?P<quote>{_QUOTE})(?:[^\\\n]|\\.)*?(?P=quote))"
_STRINGS: Final = rf"(?:,?\s*(?!{_QUOTE}-){_STRING}(?!\s*:))+"
_WORD: Final = rf"""(?!{_QUOTE}[\s,:\]}}]){_STRING}|(?:[^\s"'\\]|\\[^\s"'nrt])+"""
# Far quicker than the patterns. They must not match a request's log line, which has `first_token_s`.
_HINTS: Final = ("api_k", "_hft", "password", "secret", *(f"{kind}_token" for kind in _TOKEN_KINDS))
_NAMED_VALUES: Final = tuple(
    re.compile(rf"(?P<name>{name})(?P<values>{values})")
    for name, values in (
        (rf"{_FLAG}{_QUOTE}(?=,)", _STRINGS),  # in a list of arguments
        (rf"{_QUOTE}{_FLAG}=", r"""(?:[^"'\\\n]|\\\\)+"""),
        (rf"{_FLAG}(?:=| +(?!-))|{_NAME.upper()}=", _WORD),  # in a command line
        (rf"(?i:{_NAME})(?:{_QUOTE})?(?:: ?| = |=)\[", _STRINGS),  # in a table, or in a server's list of its settings
        (rf"(?i:{_NAME})(?:{_QUOTE})?(?:: ?| = |=)(?={_QUOTE})", _WORD),
    )
)
_QUOTED: Final = re.compile(_STRING)
_REFERENCE: Final = re.compile(r"\$?\{\w+\}|\$[A-Z_]+|")  # a placeholder or a variable
_SECRET_KEY: Final = re.compile(rf"{_NAME}\Z", re.IGNORECASE)
_SECRET_FLAG: Final = re.compile(rf"{_FLAG}\Z")
_JOINED_FLAG: Final = re.compile(rf"{_FLAG}=")
_LONE_HIDDEN: Final = re.compile(r"""(?<![^\s"'=?])\.\.\.(?![^\s"'\\;])""")
_PROBE: Final = "PROBE0f9a"  # stands in for a secret


def without_secrets(text: str) -> str:
    """Return `text` without each URL's user, password and query, and without the values of `--api-key`, `HF_TOKEN` and their kind.

    A JSON object or array stays valid, and keeps all its keys. Shorten the text only afterwards.
    """
    has_name = any(map(text.lower().replace("-", "_").__contains__, _HINTS))
    if not has_name and "://" not in text:
        return text
    if text.lstrip().startswith(("{", "[")):
        with suppress(ValueError, RecursionError):
            parsed = json.loads(text, object_pairs_hook=_table_of)
            shown = value_without_secrets(parsed)
            return text if shown == parsed else json.dumps(shown)
    for pattern in _NAMED_VALUES if has_name else ():
        text = pattern.sub(_without_values, text)
    return _AFTER_SCHEME.sub(_redacted, text)


def value_without_secrets(value: object, key: str = "") -> object:
    """Return a JSON or TOML value, which stands under `key`, in the same shape but with its secrets hidden."""
    if isinstance(value, Mapping):
        return _table_without_secrets(value)
    if isinstance(value, list | tuple):
        return list(_items_without_secrets(value, key))
    if _SECRET_KEY.search(key):
        return _hidden(value)
    if not isinstance(value, str):
        return value
    if flag := _JOINED_FLAG.match(value):  # the rest of an argument is its value, whatever characters it has
        return f"{flag[0]}{_hidden(value[flag.end() :])}"
    return without_secrets(value)


def key_with_hidden_secret(settings: Mapping[str, object]) -> str:
    """Return the first key, with dots, whose setting has HIDDEN in the place of a secret, or "". A system prompt may say anything."""
    for key, value in settings.items():
        if isinstance(value, Mapping):
            if inner := key_with_hidden_secret(value):
                return f"{key}.{inner}"
        elif key != "system":
            probed = _with_probes(value)
            if str(value_without_secrets(probed, key)).count(_PROBE) < str(probed).count(_PROBE):
                return key
    return ""


def _with_probes(value: object) -> object:
    if isinstance(value, list | tuple):
        return list(map(_with_probes, value))
    return _LONE_HIDDEN.sub(_PROBE, value) if isinstance(value, str) else value


def _table_of(pairs: list[tuple[str, object]]) -> dict[str, object]:
    table = dict(pairs)
    if len(table) < len(pairs):  # a secret under the first of 2 equal keys would go unseen
        raise ValueError
    return table


def _table_without_secrets(table: Mapping[str, object]) -> dict[str, object]:
    shown: dict[str, object] = {}
    for key, value in table.items():
        shown_key = _AFTER_SCHEME.sub(_redacted, key)
        while shown_key != key and (shown_key in shown or shown_key in table):  # URLs may differ only in their secrets
            shown_key += " "
        shown[shown_key] = value_without_secrets(value, key)
    return shown


def _items_without_secrets(items: Sequence[object], key: str) -> Iterator[object]:
    """Yield a list's items. Those between a secret's flag and the next flag are its values."""
    is_secret = False
    for item in items:
        if is_secret and isinstance(item, str | int | float) and not str(item).startswith("-"):
            yield _hidden(item)
        else:
            is_secret = isinstance(item, str) and _SECRET_FLAG.search(item) is not None
            yield value_without_secrets(item, key)


def _hidden(value: object) -> object:
    is_public = value is None or isinstance(value, bool) or _REFERENCE.fullmatch(str(value))
    return value if is_public else HIDDEN


def _without_values(found: re.Match[str]) -> str:
    def hidden(value: str, quote: str = "") -> str:
        return value if _REFERENCE.fullmatch(value.removeprefix(quote).removesuffix(quote)) else f"{quote}{HIDDEN}{quote}"

    values, strings = _QUOTED.subn(lambda each: hidden(each[0], each["quote"]), found["values"])
    return found["name"] + (values if strings else hidden(values))


def _redacted(found: re.Match[str]) -> str:
    kept, before = "", found.string[max(0, found.start() - 40) : found.start()]
    for part in found[1].split("://"):  # as in a list of URLs without spaces
        rest = _LIKE_A_PORT.sub("", part) if _POSTGRESQL.search(before) else part
        before = part[-40:]
        address, mark, query = _USERINFO.sub("", rest, count=1).partition("?")
        kept += f"://{address}"
        if mark and query.strip(_CLOSING):
            return kept + HIDDEN_QUERY + found[1][len(found[1].rstrip(_CLOSING)) :]
        kept += mark + query
    return kept
