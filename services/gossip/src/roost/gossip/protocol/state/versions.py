"""16-bit serial number arithmetic (RFC 1982), which lets gossip peers compare state versions by sending only their low bits.

A real version's low 16 bits are never 0, so 0 means "no version".
"""

LOW_BITS = 0xFFFF
_HALF = 0x8000


def successor(version: int) -> int:
    """Return the next version number, skipping those whose low 16 bits are 0, which on the wire means "no version"."""
    return version + 1 if (version + 1) & LOW_BITS else version + 2


def low(version: int) -> int:
    return version & LOW_BITS


def is_newer(mine: int, theirs: int) -> bool:
    """Return whether the 16-bit version `mine` is newer than `theirs`, allowing for wraparound. Any version is newer than 0."""
    if mine in (theirs, 0):
        return False
    return theirs == 0 or (mine - theirs) & LOW_BITS < _HALF


def expand(theirs: int, mine: int) -> int:
    """Recover a peer's full version number from its low 16 bits, `theirs`, assuming it is at most our version `mine`. 0 stays 0."""
    return 0 if theirs == 0 else max(0, mine - ((low(mine) - theirs) & LOW_BITS))
