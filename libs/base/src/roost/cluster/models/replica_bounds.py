"""Configured bounds on a model's replica count, with an optional schedule for the minimum."""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from roost.cluster.errors import InvalidField

MAX_COPIES: Final = 10_000  # one per worker in a large cluster
MAX_PATTERNS: Final = 32  # per model
_FIELDS: Final = (("minute", 0, 59), ("hour", 0, 23), ("day of the month", 1, 31), ("month", 1, 12), ("day of the week", 0, 7))
_DAYS: Final = {name: str(number) for number, name in enumerate(("sun", "mon", "tue", "wed", "thu", "fri", "sat"))}
_DAY, _WEEKDAY = 2, 4


@dataclass(frozen=True, slots=True)
class ReplicaBounds:
    """A model's minimum and maximum replica counts. `at_most` always applies (0: no limit). Raises InvalidField, naming the key.

    `at_least` applies during the minutes matched by a `keep_warm` pattern, or always if there is none. Patterns are cron expressions in
    UTC: "* 8-17 * * mon-fri" matches 08:00 to 17:59 on weekdays.
    """

    at_least: int = 0
    at_most: int = 0
    keep_warm: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if not 0 <= self.at_least <= MAX_COPIES:
            raise InvalidField("min_copies", f"must be 0-{MAX_COPIES} (got {self.at_least})")
        if not 0 <= self.at_most <= MAX_COPIES:
            raise InvalidField("max_copies", f"must be 0-{MAX_COPIES}, where 0 means no limit (got {self.at_most})")
        if 0 < self.at_most < self.at_least:
            raise InvalidField("max_copies", f"must be at least min_copies, {self.at_least} (got {self.at_most})")
        if self.keep_warm and not self.at_least:
            raise InvalidField("keep_warm", "has no effect while min_copies is 0; set min_copies = 1 or more")
        if len(self.keep_warm) > MAX_PATTERNS:
            raise InvalidField("keep_warm", f"has {len(self.keep_warm)} patterns; at most {MAX_PATTERNS} are allowed")
        for pattern in self.keep_warm:
            _parse_cron(pattern)

    def at_least_at(self, wall_s: float) -> int:
        """Return the minimum replica count at Unix time `wall_s`."""
        if not self.keep_warm:
            return self.at_least
        return self.at_least if any(_matches(pattern, datetime.fromtimestamp(wall_s, UTC)) for pattern in self.keep_warm) else 0


NO_REPLICA_BOUNDS: Final = ReplicaBounds()


def _matches(pattern: str, when: datetime) -> bool:
    """Return whether the cron pattern matches. As in cron, if both day fields are restricted, either may match."""
    allowed = _parse_cron(pattern)
    found = [
        value in field for value, field in zip((when.minute, when.hour, when.day, when.month, when.isoweekday() % 7), allowed, strict=True)
    ]
    columns = pattern.split()
    if not columns[_DAY].startswith("*") and not columns[_WEEKDAY].startswith("*"):
        found[_DAY] = found[_WEEKDAY] = found[_DAY] or found[_WEEKDAY]
    return all(found)


def _parse_cron(pattern: str) -> list[frozenset[int]]:
    """Parse a cron pattern into the allowed values of each field. Raises InvalidField."""
    columns = pattern.lower().split()
    if len(columns) != len(_FIELDS):
        raise InvalidField(
            "keep_warm", f'has {pattern[:80]!r}; a pattern has five fields: minute, hour, day, month, weekday, such as "* 8-17 * * mon-fri"'
        )
    return [frozenset(_values(column, *field)) for column, field in zip(columns, _FIELDS, strict=True)]


def _values(column: str, what: str, lowest: int, highest: int) -> Iterator[int]:
    for part in column.split(","):
        span, _, step = part.partition("/")
        first, dash, last = (str(lowest), "-", str(highest)) if span == "*" else span.partition("-")
        if what.endswith("week"):
            first, last = _DAYS.get(first, first), _DAYS.get(last, last)
        if not dash:
            last = str(highest) if step else first
        numbers = (first, last, step or "1")
        if not all(number.isascii() and number.isdecimal() and len(number) <= 2 for number in numbers):
            raise InvalidField("keep_warm", f"has {part[:80]!r} as {what}, which is not a number, a range such as 8-17, or a list of these")
        begins, ends, every = map(int, numbers)
        if not lowest <= begins <= ends <= highest or not every:
            raise InvalidField("keep_warm", f"has {part[:80]!r} as {what}, which must be an ascending range within {lowest}-{highest}")
        yield from (value % 7 if what.endswith("week") else value for value in range(begins, ends + 1, every))
