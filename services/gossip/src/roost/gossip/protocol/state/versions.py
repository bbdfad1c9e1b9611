"""16-bit serial number arithmetic (RFC 1982), which lets digests compare versions by their low bits.

A real version's low 16 bits are never 0, so 0 means "no version".
"""

from __future__ import annotations

LOW_BITS = 0xFFFF
_HALF = 0x8000


def successor(version: int) -> int:
    """Return the next version whose low bits are not 0."""
    return version + 1 if (version + 1) & LOW_BITS else version + 2


def low(version: int) -> int:
    return version & LOW_BITS


def is_newer(mine: int, theirs: int) -> bool:
    """Return whether the low bits `mine` are newer than the low bits `theirs`. Any version is newer than 0."""
    if mine in (theirs, 0):
        return False
    return theirs == 0 or (mine - theirs) & LOW_BITS < _HALF


def expand(theirs: int, mine: int) -> int:
    """Recover a peer's full version from its low bits `theirs`, given that it is not newer than the full version `mine`. 0 stays 0."""
    return 0 if theirs == 0 else max(0, mine - ((low(mine) - theirs) & LOW_BITS))
