"""Configured bounds on a model's replica count, with an optional schedule for the minimum."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final

lazy from cronsim import CronSim, CronSimError

from roost.cluster.errors import InvalidField

MAX_COPIES: Final = 10_000  # one per worker in a large cluster
MAX_PATTERNS: Final = 32  # per model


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
            _check_pattern(pattern)

    def at_least_at(self, wall_s: float) -> int:
        """Return the minimum replica count at Unix time `wall_s`."""
        if not self.keep_warm:
            return self.at_least
        return self.at_least if any(_matches(pattern, datetime.fromtimestamp(wall_s, UTC)) for pattern in self.keep_warm) else 0


NO_REPLICA_BOUNDS: Final = ReplicaBounds()


def _matches(pattern: str, when: datetime) -> bool:
    """Return whether a checked cron pattern matches the minute of `when`."""
    minute = when.replace(second=0, microsecond=0)
    try:
        return next(CronSim(pattern, minute - timedelta(seconds=1)), None) == minute
    except CronSimError:  # a date that no year has
        return False


def _check_pattern(pattern: str) -> None:
    """Raise InvalidField unless the pattern is a cron expression of 5 fields."""
    example = 'a pattern has five fields: minute, hour, day, month, weekday, such as "* 8-17 * * mon-fri"'
    try:
        minute, hour, day, month, weekday = pattern.split()
    except ValueError:
        raise InvalidField("keep_warm", f"has {pattern[:80]!r}; {example}") from None
    try:
        # The day and the month are checked apart, because stored entries may use 31 February to mean never.
        for date in (f"{day} *", f"* {month}"):
            CronSim(f"{minute} {hour} {date} {weekday}", datetime.min.replace(tzinfo=UTC))
    except (CronSimError, ValueError) as error:
        raise InvalidField("keep_warm", f"has {pattern[:80]!r}: {error}; {example}") from None
