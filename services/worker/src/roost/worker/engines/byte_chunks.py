"""Many bytes as they came. Who hands them on joins nothing: memory that is new to a process takes ten times as long as the copy into it."""

from __future__ import annotations

from typing import Final

Pieces = tuple[bytes, ...]  # none of them empty
PIECE_BYTES: Final = 1024 * 1024  # a sixteenth of what a message may have; what is copied or hashed at once holds nobody up


def cut(pieces: Pieces, at: int) -> tuple[Pieces, Pieces]:
    """The first `at` bytes, and the others. One piece at most is divided."""
    for number, piece in enumerate(pieces):
        if at < len(piece):
            return (*pieces[:number], piece[:at]) if at else pieces[:number], (piece[at:], *pieces[number + 1 :])
        at -= len(piece)
    return pieces, ()
