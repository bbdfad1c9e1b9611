"""Remove the secrets that URLs, flags and variables carry from text that a client, a log or a record will get."""

import re
from typing import Final

HIDDEN_QUERY: Final = "?..."
_AFTER_SCHEME: Final = re.compile(r'://((?:[^\s"\\]|\\[^\s"nrt])+)')  # an escape in JSON or a repr is taken whole
# The first form is a password with a / or ? that should have been encoded. A port or an IPv6 address is not one.
_USERINFO: Final = re.compile(r"(?:[^/?:@\[]*:(?!\d*[/?])[^@]*@)?(?:[^/?]*@)?")
# A PostgreSQL URL has no @ in its path, so there a password may also start like a port. An @ in a query's value ends no password.
_POSTGRESQL: Final = re.compile(r"postgres(?:ql)?(?:\+\w+)?$", re.IGNORECASE)
_LIKE_A_PORT: Final = re.compile(r"^[^/?:@\[]*:\d*(?=[/?])(?:[^?@]|\?(?!\w+=))*@")
_CLOSING: Final = "'.,;:)]}>"

_NAME: Final = r"(?:api[-_]k(?:ey?)?|(?:hf|hub|api|auth|access|bearer)[-_]token|password|secret(?:[-_](?:access[-_])?key)?)"
_FLAG: Final = rf"(?:--(?:[a-z]{{1,20}}[-_]){{0,3}}{_NAME}|(?<![\w-])-hft)"
_QUOTE: Final = r"""\\{0,3}["']"""  # it is escaped in JSON within JSON
_STRING: Final = rf"(?>(?P<quote>{_QUOTE})(?:[^\\\n]|\\.)*?(?P=quote))"
_STRINGS: Final = rf"(?:,?\s*(?!{_QUOTE}-){_STRING}(?!\s*:))+"
_WORD: Final = rf"""(?!{_QUOTE}[\s,:\]}}]){_STRING}|(?:[^\s"'\\]|\\[^\s"'nrt])+"""
_HINTS: Final = ("api-k", "api_k", "-token", "_token", "-hft", "password", "secret")  # far quicker than the patterns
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


def without_secrets(text: str) -> str:
    """Return `text` without each URL's user, password and query, and without the values of `--api-key`, `HF_TOKEN` and their kind.

    JSON stays valid. Shorten the text only afterwards.
    """
    lower = text.lower().replace("tokens", "")  # most log lines count some
    if any(hint in lower for hint in _HINTS):
        for pattern in _NAMED_VALUES:
            text = pattern.sub(_without_values, text)
    return _AFTER_SCHEME.sub(_redacted, text) if "://" in text else text


def _without_values(found: re.Match[str]) -> str:
    def hidden(value: str, quote: str = "") -> str:
        return value if _REFERENCE.fullmatch(value.removeprefix(quote).removesuffix(quote)) else f"{quote}...{quote}"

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
