"""Remove the secrets that URLs carry from text that a client, a log or a record will get."""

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


def without_secrets(text: str) -> str:
    """Return `text` without the user, password and query of each URL in it. JSON stays valid. Shorten the text only afterwards."""
    return _AFTER_SCHEME.sub(_redacted, text) if "://" in text else text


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
