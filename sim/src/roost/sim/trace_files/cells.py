"""Parse numbers and times in the spellings of different locales. No IO.

Some cells have two meanings, such as 1,234 and 01/02/2024. The file's other cells settle the meaning; otherwise it is an error.
Every parser raises ValueError.
"""

import math
import re
from collections.abc import Iterable
from datetime import UTC, date, datetime
from typing import Final

lazy from dateutil import parser as date_parser  # only the `sim` extra has it; `roost.sim` imports without

from roost.cluster.names import MAX_MODEL_NAME

MAX_SECONDS: Final = 1e12
MAX_COUNT: Final = 2**31 - 1
MAX_SERIAL_DAYS: Final = 366  # a trace that spans more spreadsheet days more likely counts seconds

_SPACES: Final = re.compile(r"(?<=\d)[ '\u2019\u00a0\u202f\u2009_](?=\d{3}(?!\d))")  # between groups of digits
_AMBIGUOUS: Final = re.compile(r"\+?[1-9]\d{0,2}[.,]\d{3}")
_NUMBER_BY_MARK: Final = {
    mark: re.compile(rf"[+-]?([1-9]\d{{0,2}}([{group}]\d{{2,3}})*[{group}]\d{{3}}|\d*)([{mark}]\d*)?([eE][+-]?\d+)?")
    for mark, group in (".,", ",.")
}
_UNIT: Final = re.compile(r"(?<=\d)\s*(s|secs?|seconds?)$", re.IGNORECASE)
_DURATION: Final = re.compile(r"(\d+):([0-5]\d):([0-5]\d(?:[.,]\d+)?)")
_FRACTION: Final = re.compile(r"(?<=:\d\d)[.,](\d+)")
_YEAR_LAST: Final = re.compile(r"(\d{1,2})([./-])(\d{1,2})\2\d{2,4}\b")
_HAS_YEAR: Final = re.compile(r"\d{4}")
_SERIAL_DATES: Final = (36_500, 73_000)
# The range of each scale from about 2000 to 2100, its value in 1970, and its unit in seconds.
_TIMESTAMP_SCALES: Final = ((*_SERIAL_DATES, 25_569, 86_400.0), (9e8, 4e9, 0, 1.0), (9e11, 4e12, 0, 0.001))
_UNSET: Final = datetime(1, 1, 1, tzinfo=UTC)


class Locale:
    """A CSV file's number and date conventions, inferred from sample cells: decimal point or comma, and day or month first."""

    def __init__(self, sample: Iterable[str] = (), separator: str = ",") -> None:
        marks: set[str] = set()
        day_first: set[bool] = set()
        for cell in map(str.strip, sample):
            text = _SPACES.sub("", _UNIT.sub("", cell))
            fitting = [mark for mark, number in _NUMBER_BY_MARK.items() if number.fullmatch(text)]
            marks.update(fitting if len(fitting) == 1 else ())
            if (found := _YEAR_LAST.match(cell)) and (found[2] == "." or max(int(found[1]), int(found[3])) > 12):
                day_first.add(int(found[3]) <= 12)
        self._mark = marks.pop() if len(marks) == 1 else ""
        self._has_points = self._mark == "." or (not self._mark and not marks and separator != ";")  # semicolons hint at decimal commas
        self._day_first = day_first.pop() if len(day_first) == 1 else None
        self._first_date: date | None = None
        self._first_serial = 0.0

    def count(self, cell: str) -> int:
        """Parse a whole number from 0 to MAX_COUNT."""
        if cell.isdecimal():
            number = float(cell)
        else:
            text = cell.strip()
            is_grouped = _AMBIGUOUS.fullmatch(text) and not self._is_decimal_mark(text[-4]) and (text[-4] == "," or text[-3:] != "000")
            number = float(text[:-4] + text[-3:]) if is_grouped else self.number(text)
        if not (0 <= number <= MAX_COUNT and number.is_integer()):
            raise ValueError(f"{cell!r:.80} must be a whole number from 0 to {MAX_COUNT}")
        return int(number)

    def seconds(self, cell: str) -> float:
        """Parse seconds, a duration as H:MM:SS, or a date and time, which gives seconds since 1970."""
        text = cell.strip()
        if duration := _DURATION.fullmatch(text):
            seconds = int(duration[1]) * 3600 + int(duration[2]) * 60 + float(duration[3].replace(",", "."))
        elif _is_date(text):
            seconds = self._date_and_time(text)
        else:
            seconds = self.number(_UNIT.sub("", text))
        if not 0.0 <= seconds < MAX_SECONDS:
            raise ValueError(f"{cell!r:.80} must be a time in seconds, from 0 to {MAX_SECONDS:g}")
        return seconds

    def timestamp(self, cell: str) -> float:
        """Parse a CSV cell that holds a date and time into Unix seconds.

        Depending on its size, a plain number is read as a spreadsheet serial date, Unix seconds or Unix milliseconds.
        """
        text = cell.strip()
        if _is_date(text):
            return self.seconds(text)
        number = self.number(text)
        if _SERIAL_DATES[0] <= number < _SERIAL_DATES[1]:
            self._first_serial = self._first_serial or number
            if abs(number - self._first_serial) > MAX_SERIAL_DAYS:
                raise ValueError(f"{cell!r:.80} may count days, as a spreadsheet does, or seconds; write it as 2024-05-10 18:15:46")
        for least, most, zero, unit_s in _TIMESTAMP_SCALES:
            if least <= number < most:
                return (number - zero) * unit_s
        raise ValueError(f"{cell!r:.80} is not a date and time; write it as 2024-05-10 18:15:46")

    def _is_decimal_mark(self, mark: str) -> bool:
        return mark == self._mark or (mark == "." and self._has_points)

    def number(self, cell: str) -> float:
        """Parse a finite number without a unit."""
        text = _SPACES.sub("", cell).replace("\u2212", "-")
        marks = [mark for mark, number in _NUMBER_BY_MARK.items() if number.fullmatch(text)]
        if len(marks) > 1 and _AMBIGUOUS.fullmatch(text):
            if self._mark:
                marks = [self._mark]
            elif self._has_points and "." in text:
                marks = ["."]
            else:
                marks = []
            if not marks:
                raise ValueError(f"{cell!r} is ambiguous; write {text[:-4]}{text[-3:]} or {text[:-4]}.{text[-3:]}0")
        try:
            number = float(text.replace("," if marks[0] == "." else ".", "").replace(",", "."))
        except IndexError, ValueError:
            number = math.nan
        if not math.isfinite(number):
            raise ValueError(f"{cell!r:.80} is not a number" if cell else "is empty")
        return number

    def _date_and_time(self, text: str) -> float:
        """Parse a date and time into seconds since 1970; UTC if it has no zone. Accepts Azure's 7 fraction digits, unlike `datetime`."""
        fraction = _FRACTION.search(text)
        whole = _FRACTION.sub("", text)
        try:
            moment = datetime.fromisoformat(whole)
        except ValueError:
            moment = self._local_timestamp(whole)
        return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() + (float(f"0.{fraction[1]}") if fraction else 0.0)

    def _local_timestamp(self, text: str) -> datetime:
        year_last = _YEAR_LAST.match(text)
        try:
            moment = date_parser.parse(text, default=_UNSET, dayfirst=bool(year_last and self._day_first), tzinfos=_zone)
        except ValueError, OverflowError:
            moment = _UNSET
        if moment.year == _UNSET.year or not (year_last or _HAS_YEAR.search(text) or "-" in text):
            raise ValueError(f"{text!r:.80} is not a date and time; write it as 2024-05-10 18:15:46")
        if year_last and self._day_first is None:  # within one day the order does not matter: arrivals count from the first one
            self._first_date = self._first_date or moment.date()
            if moment.date() != self._first_date:
                raise ValueError(f"{text!r:.80} may start with the day or the month; write dates as 2024-05-10")
        return moment


def model_name(text: str) -> str:
    """Parse a model's name. Spaces become hyphens."""
    name = "-".join(text.replace("\u00a0", " ").split(" "))
    if not 1 <= len(name) <= MAX_MODEL_NAME or not name.isprintable():
        raise ValueError(f"{text!r:.80} must be a model name of 1 to {MAX_MODEL_NAME} printable characters")
    return name


def _is_date(text: str) -> bool:
    return ":" in text or text[4:5] == text[7:8] in ("-", "/") or _YEAR_LAST.fullmatch(text) is not None


def _zone(name: str | None, offset_s: int | None) -> int:
    """Return a time zone's UTC offset in seconds.

    Raises ValueError if only the zone's abbreviation is known, because abbreviations such as CST are ambiguous.
    """
    if name and offset_s is None:
        raise ValueError(name)
    return offset_s or 0
