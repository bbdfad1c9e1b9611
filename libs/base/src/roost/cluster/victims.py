"""What leaves a worker's memory for a load that a decider orders."""

from __future__ import annotations

from typing import NamedTuple


class Victims(NamedTuple):
    """If memory is short `in_place_of` leave first, each when its requests have ended; then those of `spare_copies` that are idle still.

    `evicts_no_other`: the load is refused where more would have to leave. Else the worker's own order decides the rest.
    """

    in_place_of: tuple[str, ...] = ()
    spare_copies: tuple[str, ...] = ()
    evicts_no_other: bool = False


BY_ITS_OWN_ORDER = Victims()
