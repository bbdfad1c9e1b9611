"""Write the GBNF for literals, integers in a range, and the JSON strings that match a regular expression. No IO."""

import json
import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from re import _parser  # type: ignore[attr-defined]  # the standard library has no public parser of its patterns
from typing import Any, Final

MAX_INTEGER: Final = 10**20 - 1  # where every range stops; 64 bits fit
MAX_NARROWED: Final = 1000  # characters of a string whose pattern is narrowed; llama.cpp rejects 2,000 repetitions
MAX_PATTERN_CHARACTERS: Final = 10_000

_SINGLE_PART: Final = re.compile(r"\w+|\[[^\]]*\]")
_Ranges = list[tuple[int, int]]  # of code points, with both ends
_DIGIT: Final[_Ranges] = [(0x30, 0x39)]
_CATEGORIES: Final[dict[str, _Ranges]] = {
    "DIGIT": _DIGIT,
    "SPACE": [(0x20, 0x20)],
    "WORD": [*_DIGIT, (0x41, 0x5A), (0x5F, 0x5F), (0x61, 0x7A)],
}
_UNESCAPED: Final[_Ranges] = [(0x20, 0x21), (0x23, 0x5B), (0x5D, 0xD7FF), (0xE000, 0x10FFFF)]  # what a JSON string may hold as it is


def literal(text: str) -> str:
    """Return the GBNF for a text without control characters."""
    return json.dumps(text, ensure_ascii=False)


def one_of(choices: Iterable[str]) -> str:
    """Return the GBNF for any of these. Raises ValueError if there is none."""
    if not (joined := " | ".join(choices)):
        raise ValueError("no value can satisfy it")
    return f"({joined})"


def repeated(expression: str, least: int, most: int | None) -> str:
    """Return the GBNF for a repetition. Parentheses count towards llama.cpp's limit on repetitions, so a single part gets none."""
    part = expression if _SINGLE_PART.fullmatch(expression) else f"({expression})"
    return f"{part}{{{least},{'' if most is None else most}}}"


def integers(least: int | None, most: int | None) -> str:
    """Return the GBNF for the integers from `least` to `most`. None is no bound. Raises ValueError if there are none."""
    lowest = -MAX_INTEGER if least is None else max(least, -MAX_INTEGER)
    highest = MAX_INTEGER if most is None else min(most, MAX_INTEGER)
    negative = [f'"-" {each}' for each in _naturals(max(1, -highest), -lowest)]
    return one_of([*negative, *_naturals(max(0, lowest), highest)])


def _naturals(least: int, most: int) -> list[str]:
    """Return one choice for each number of digits."""
    lengths = range(len(str(least)), len(str(most)) + 1) if least <= most else ()
    return [
        _digits(str(least) if length == len(str(least)) else str(10 ** (length - 1)), str(min(most, 10**length - 1))) for length in lengths
    ]


def _digits(least: str, most: str) -> str:
    """Return the GBNF for the digit strings between two of the same length."""
    if least == most:
        return literal(least)
    first, last, rest = int(least[0]), int(most[0]), len(least) - 1
    if first == last:
        return f'"{first}" {_digits(least[1:], most[1:])}'
    if least[1:] == "0" * rest and most[1:] == "9" * rest:
        return f"[{first}-{last}]" + " [0-9]" * rest
    between = [_digits(f"{first + 1}{'0' * rest}", f"{last - 1}{'9' * rest}")] if last - first > 1 else []
    return one_of([_digits(least, f"{first}{'9' * rest}"), *between, _digits(f"{last}{'0' * rest}", most)])


def matching(pattern: str, least: int, most: int | None) -> str:
    """Return the GBNF for the inside of a JSON string that matches a pattern whole, and has `least` to `most` characters.

    Raises ValueError.
    """
    if len(pattern) > MAX_PATTERN_CHARACTERS:
        raise ValueError(f"a pattern has more than {MAX_PATTERN_CHARACTERS:,} characters")
    try:
        parsed = _parser.parse(pattern)
    except re.PatternError as error:
        raise ValueError(f"the pattern {pattern!r:.80} is not valid: {error}") from None
    shortest, longest = parsed.getwidth()
    if shortest < least or (most is not None and longest > most):
        parsed = _within_lengths(pattern, least, most)
    return _sequence(parsed)


def _within_lengths(pattern: str, least: int, most: int | None) -> Any:
    """Parse a pattern, and narrow its repetitions until all its matches have these lengths. Raises ValueError."""

    def narrowed(floor: int, cap: int) -> Any:
        """Have the widest repetition repeat at least `floor` times, and each at most `cap` times where it may."""
        parsed = _parser.parse(pattern)
        repetitions = list(_repetitions(parsed))
        widest = max(repetitions, key=lambda each: each[0][each[1]][1][1], default=None)
        for repetition in repetitions:
            parts, at = repetition
            kind, (fewest, greatest, inner) = parts[at]
            fewest = min(greatest, max(fewest, floor)) if repetition is widest else fewest
            parts[at] = kind, (fewest, max(fewest, min(greatest, cap)), inner)
        return parsed

    floor = bisect_left(range(MAX_NARROWED), least, key=lambda count: narrowed(count, 0).getwidth()[0])
    cap = _parser.MAXREPEAT
    if most is not None:
        longest = min(most, max(least, MAX_NARROWED))
        cap = bisect_right(range(MAX_NARROWED), longest, key=lambda count: narrowed(floor, count).getwidth()[1]) - 1
    if cap < 0 or (parsed := narrowed(floor, cap)).getwidth()[0] < least:
        raise ValueError("a string's pattern or format does not fit its minLength and maxLength")
    return parsed


def _repetitions(parts: Any) -> Iterator[tuple[Any, int]]:
    """Yield each repetition of a parsed pattern, as its sequence and its place in that, for the caller to change."""
    parts.width = None  # the parser has cached a group's
    for at, (kind, value) in enumerate(parts):
        match str(kind):
            case "MAX_REPEAT" | "MIN_REPEAT":
                yield parts, at
                yield from _repetitions(value[2])
            case "SUBPATTERN":
                yield from _repetitions(value[3])
            case "BRANCH":
                for branch in value[1]:
                    yield from _repetitions(branch)


def _sequence(parts: Iterable[tuple[object, Any]]) -> str:
    return " ".join(_part(str(kind), value) for kind, value in parts) or '""'


def _part(kind: str, value: Any) -> str:
    match kind:
        case "AT" if "BOUNDARY" not in str(value):
            return '""'
        case "LITERAL":
            return literal(json.dumps(chr(value), ensure_ascii=False)[1:-1])
        case "ANY" | "NOT_LITERAL" | "IN" | "CATEGORY":
            return _character_class(_ranges(kind, value))
        case "BRANCH":
            return one_of(map(_sequence, value[1]))
        case "SUBPATTERN":
            return _sequence(value[3])
        case "MAX_REPEAT" | "MIN_REPEAT":
            least, most, parts = value
            return repeated(_sequence(parts), least, None if most == _parser.MAXREPEAT else most)
    raise ValueError("a pattern cannot look ahead or behind, test a word boundary or refer to a group")


def _ranges(kind: str, value: Any) -> _Ranges:
    """Return the characters that one part of a pattern matches."""
    match kind:
        case "LITERAL":
            return [(value, value)]
        case "RANGE":
            return [value]
        case "NOT_LITERAL":
            return _all_but([(value, value)])
        case "CATEGORY":
            ranges = _CATEGORIES[str(value).rpartition("_")[2]]
            return _all_but(ranges) if "_NOT_" in str(value) else ranges
        case "IN":
            ranges = [each for inner, item in value if str(inner) != "NEGATE" for each in _ranges(str(inner), item)]
            return _all_but(ranges) if str(value[0][0]) == "NEGATE" else ranges
    return _UNESCAPED


def _all_but(ranges: _Ranges) -> _Ranges:
    rest, start = [], 0
    for first, last in sorted(ranges):
        rest.append((start, first - 1))
        start = max(start, last + 1)
    return [*rest, (start, 0x10FFFF)]


def _character_class(ranges: _Ranges) -> str:
    """Return the GBNF for those of these characters that need no escape, or else for the first."""
    common = [(max(first, start), min(last, end)) for first, last in ranges for start, end in _UNESCAPED]
    inside = "".join(f"\\U{first:08X}-\\U{last:08X}" for first, last in common if first <= last)
    return f"[{inside}]" if inside else one_of(_part("LITERAL", first) for first, last in ranges if first <= last)
