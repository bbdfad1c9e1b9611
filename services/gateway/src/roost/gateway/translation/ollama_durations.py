"""Read Ollama's `keep_alive`: a number of seconds, or a duration as Go writes it. No IO."""

from __future__ import annotations

import math
import re
from typing import Final

from roost.cluster.errors import InvalidField

_UNITS_S: Final = {"ns": 1e-9, "us": 1e-6, "\u00b5s": 1e-6, "\u03bcs": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86_400.0}
_NUMBER: Final = r"(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)"
_PART: Final = re.compile(rf"({_NUMBER})({'|'.join(_UNITS_S)})")
MAX_CHARACTERS: Final = 64


def keep_alive_s(given: float | str | None) -> float | None:
    """Return the seconds, which are infinite for a negative value, or None if none is given. Raises InvalidField."""
    if given is None or given == "":
        return None
    seconds = _parse(given) if isinstance(given, str) else given
    return math.inf if seconds < 0 else seconds


def _parse(text: str) -> float:
    sign, rest = (-1, text[1:]) if text[0] == "-" else (1, text.removeprefix("+"))
    if len(rest) <= MAX_CHARACTERS and re.fullmatch(_NUMBER, rest):
        return sign * float(rest)
    if not 0 < len(rest) <= MAX_CHARACTERS or _PART.sub("", rest):
        raise InvalidField("keep_alive", f'must be seconds or a duration, such as 300, "10m", "1h30m" or -1 (got {text!r:.80})')
    return sign * sum(float(number) * _UNITS_S[unit] for number, unit in _PART.findall(rest))
