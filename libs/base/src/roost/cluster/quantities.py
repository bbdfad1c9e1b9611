"""Parse the numbers, counts and durations that users type, in files, flags, variables and routes alike.

Each function takes a number or its text, and raises InvalidField for `field`. Text that has two readings is an error. Callers check ranges.
"""

import re
from decimal import Decimal
from typing import Final

from roost.cluster.errors import InvalidField

DAY_S: Final = 86_400
MAX_MAGNITUDE: Final = 10**30  # beyond every range, and safe to convert to a float

# Digits, whose groups of 3 may be separated, and a fraction. `decimal_of` reads a match.
DIGITS: Final = r"(?:[1-9][0-9]{0,2}(?:[,'\u2019 \u00a0\u202f][0-9]{3}){1,9}|[0-9][0-9_]{0,39})(?:\.[0-9]{1,40})?"

_NO_SECOND_DOT: Final = r"(?![^.A-Za-z]*\.[0-9]+\.)"
_AMOUNT: Final = rf"{_NO_SECOND_DOT}(?:{DIGITS}\.?|\.[0-9]{{1,40}})(?:[eE][+-]?[0-9]{{1,3}})?"
_NUMBER: Final = re.compile(rf"([+-]?{_AMOUNT})\s*([A-Za-z]*)")
_DURATION_PART: Final = re.compile(rf"({_AMOUNT})\s*([A-Za-z]+)(?:,?\s+(?:and\s+)?(?=\S))?")
_DOTTED_GROUPS: Final = re.compile(r"[1-9][0-9]{0,2}(\.[0-9]{3})+")
_NO_LIMIT: Final = ("none", "never", "unlimited")
_FACTORS: Final = {
    "": 1,
    **dict.fromkeys(("k", "thousand"), 10**3),
    **dict.fromkeys(("m", "million"), 10**6),
    **dict.fromkeys(("b", "bn", "billion"), 10**9),
    "ki": 2**10,
    "mi": 2**20,
}
_UNIT_S: Final = {
    name: Decimal(seconds)
    for names, seconds in (
        ("ms msec msecs millisecond milliseconds", "0.001"),
        ("s sec secs second seconds", 1),
        ("m min mins minute minutes", 60),
        ("h hr hrs hour hours", 3600),
        ("d day days", DAY_S),
        ("w wk wks week weeks", 7 * DAY_S),
        ("mo mos month months", 30 * DAY_S),
        ("y yr yrs year years", 365 * DAY_S),
    )
    for name in names.split()
}


def decimal_of(digits: str) -> Decimal:
    """Convert a match of DIGITS."""
    return Decimal(re.sub(r"[^0-9.eE+-]", "", digits))


def means_no_limit(value: object) -> bool:
    """Return whether a value is the word none, never or unlimited."""
    return isinstance(value, str) and value.strip().lower() in _NO_LIMIT


def parse_switch(value: object, field: str) -> bool:
    """Read true or false, also as yes, no, on, off, 1 or 0. Raises InvalidField."""
    if (word := str(value).strip().lower()) not in ("true", "yes", "on", "1", "false", "no", "off", "0"):
        raise _invalid(field, "true or false", value)
    return word in ("true", "yes", "on", "1")


def parse_number(value: object, field: str) -> float:
    """Parse a number such as 0.5, "1,000" or "2.5k"."""
    if (number := _number(value)) is None:
        raise _invalid(field, "a number, such as 0.5 or 1,000", value)
    return float(number)


def parse_count(value: object, field: str) -> int:
    """Parse a whole number such as 64, "1,000,000", "500k", "2.5M" or "8Ki"."""
    if isinstance(value, str) and _DOTTED_GROUPS.fullmatch(text := value.strip()):
        if text.count(".") == 1:
            raise InvalidField(field, f"{text!r} is ambiguous; write a whole number without a point, such as {text.replace('.', '')}")
        value = text.replace(".", "")
    if (number := _number(value)) is None or number != int(number):
        raise _invalid(field, "a whole number, such as 64, 1,000,000, 500k or 2.5M", value)
    return int(number)


def parse_duration(value: object, field: str, *, bare_unit_s: int | None = 1) -> float:
    """Parse a duration such as "90s", "1h30m", "90 days" or "2w" into seconds. A month has 30 days, and a year 365.

    A number without a unit counts `bare_unit_s` seconds each, and is an error if that is None.
    """
    text = value.strip() if isinstance(value, str) else ""
    if bare_unit_s is not None and not text[-1:].isalpha() and (number := _number(value)) is not None:
        return float(number * bare_unit_s)
    total_s, end, larger_s = Decimal(0), 0, Decimal("Infinity")
    while found := _DURATION_PART.match(text, end):
        if found[2] == "M":
            raise InvalidField(field, f"{text[:80]!r} is ambiguous; write {found[1]}min for minutes, or {found[1]}mo for months")
        unit_s = _UNIT_S.get(found[2].lower())
        if unit_s is None or unit_s >= larger_s:
            break
        total_s, end, larger_s = total_s + decimal_of(found[1]) * unit_s, found.end(), unit_s
    if not text or end < len(text) or total_s > MAX_MAGNITUDE:
        kind = {None: "a duration with its unit", 1: "a number of seconds or a duration"}.get(bare_unit_s, "a number or a duration")
        raise _invalid(field, f"{kind}, such as 90s, 15m, 12h, 30d or 2w", value)
    return float(total_s)


def _number(value: object) -> Decimal | None:
    if isinstance(value, int | float) and not isinstance(value, bool):
        number = Decimal(value)
    elif isinstance(value, str) and (found := _NUMBER.fullmatch(value.strip())) and found[2].lower() in _FACTORS:
        number = decimal_of(found[1]) * _FACTORS[found[2].lower()]
    else:
        return None
    return number if number.is_finite() and abs(number) <= MAX_MAGNITUDE else None


def _invalid(field: str, expected: str, value: object) -> InvalidField:
    if isinstance(value, int) and abs(value) > MAX_MAGNITUDE:
        return InvalidField(field, "is too large")
    has_comma = isinstance(value, str) and re.search(r"[0-9],[0-9]", value[:80])
    hint = "; a comma separates only thousands, so write a fraction with a point" if has_comma else ""
    return InvalidField(field, f"must be {expected}{hint} (got {value!r:.80})")
