"""Check the length of a message's list before it is read."""

from collections.abc import Sequence
from typing import Final

from roost.cluster.errors import InvalidField

MAX_CATALOGUE: Final = 10_000  # same as the limit on resident models


def check_length(field: str, length: int, at_most: int) -> None:
    if length > at_most:
        raise InvalidField(field, f"has {length} entries; at most {at_most} are allowed")


def bounded_list[T](field: str, entries: Sequence[T], at_most: int) -> Sequence[T]:
    """Check a repeated field's length and copy it to a list, which is twice as fast to iterate. Raises InvalidField."""
    length = len(entries)
    if length > at_most:
        check_length(field, length, at_most)
    return entries[:] if length else ()
