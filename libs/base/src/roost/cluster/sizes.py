"""Parse and format byte sizes such as "300MB", "13.48GB" and "2GiB"."""

import re
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.quantities import DIGITS, decimal_of
from roost.cluster.size_text import format_size

__all__ = ["MAX_SIZE_BYTES", "MEMORY_SHARE", "format_size", "missing_unit", "parse_size"]

MEMORY_SHARE: Final = 0.6  # of a machine's RAM, for models; the rest is for Roost, requests in flight and other processes
MAX_SIZE_BYTES: Final = 2**63 - 1  # fits a signed 64-bit integer in every client language
MIN_PLAIN_BYTES: Final = 1_000_000  # a smaller number without a unit was probably meant as MB or GB

_FACTORS: Final = {
    "": 1,
    "B": 1,
    **{f"{letter}B": 1000**power for power, letter in enumerate("KMGTP", start=1)},
    **{f"{letter}iB": 1024**power for power, letter in enumerate("KMGTP", start=1)},
    **{letter: 1000**power for power, letter in enumerate("KMGTP", start=1)},  # as Kubernetes writes them
    **{f"{letter}i": 1024**power for power, letter in enumerate("KMGTP", start=1)},
}
_FACTOR_BY_FOLDED: Final = {unit.casefold(): factor for unit, factor in _FACTORS.items()}
_WRITTEN: Final = re.compile(rf"\+?({DIGITS})\s*([A-Za-z]*)")
_HINT: Final = 'write bytes or a number with a unit, such as 253113024, "300MB", "13.48GB" or "2GiB"'


def parse_size(written: str | int, field: str = "size") -> int:
    """Parse "300MB" or "300M" (powers of 1000), "2GiB" or "2Gi" (powers of 1024), or plain bytes, rounding down.

    Units are case-insensitive. Raises InvalidField for `field`.
    """
    if isinstance(written, int):
        return _checked(written, field, str(written))
    match = _WRITTEN.fullmatch(written.strip())
    if match is None:
        raise InvalidField(field, f"{written[:80]!r} is not a size; {_HINT}")
    factor = _FACTOR_BY_FOLDED.get(match[2].casefold())
    if factor is None:
        raise InvalidField(field, f"{match[2]!r} is not a unit of size; {_HINT}")
    return _checked(int(decimal_of(match[1]) * factor), field, written)


def missing_unit(written: object, min_plain_bytes: int = MIN_PLAIN_BYTES) -> str:
    """Return what is wrong with a size that has no unit and is above 0 but below `min_plain_bytes`. For any other value, return ""."""
    match = _WRITTEN.fullmatch(str(written).strip())
    if match is None or match[2]:
        return ""
    number = decimal_of(match[1])
    if not 0 < number < min_plain_bytes:
        return ""
    return f'{match[1]} has no unit, which means bytes; add one, as in "{match[1]}GB" or "{match[1]}MB"'


def _checked(size_bytes: int, field: str, written: str) -> int:
    if not 0 <= size_bytes <= MAX_SIZE_BYTES:
        raise InvalidField(field, f"must be 0 to {MAX_SIZE_BYTES} bytes (got {written[:80]})")
    return size_bytes
