"""Read Ollama's `keep_alive`: a number of seconds, or a duration as Go or a user writes it. No IO."""

import math
import re
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.quantities import means_no_limit, parse_duration

_UNITS_S: Final = {"ns": 1e-9, "us": 1e-6, "\u00b5s": 1e-6, "\u03bcs": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86_400.0}
_NUMBER: Final = r"(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)"
_PART: Final = re.compile(rf"({_NUMBER})({'|'.join(_UNITS_S)})")
MAX_CHARACTERS: Final = 64


def keep_alive_s(given: float | str | None) -> float | None:
    """Return the seconds, which are infinite for a negative value. Return None for no value, or one that is no duration."""
    seconds = _parse(given) if isinstance(given, str) else given
    return math.inf if seconds is not None and seconds < 0 else seconds


def _parse(text: str) -> float | None:
    sign, rest = (-1, text[1:]) if text.startswith("-") else (1, text.removeprefix("+"))
    if not 0 < len(rest) <= MAX_CHARACTERS:
        return None
    if re.fullmatch(_NUMBER, rest):
        return sign * float(rest)
    if not _PART.sub("", rest):
        return sign * sum(float(number) * _UNITS_S[unit] for number, unit in _PART.findall(rest))
    if means_no_limit(rest) or rest.lower() == "forever":
        return math.inf
    try:
        return sign * parse_duration(rest, "keep_alive")
    except InvalidField:  # release 0.3.0 answered such a request
        return None
