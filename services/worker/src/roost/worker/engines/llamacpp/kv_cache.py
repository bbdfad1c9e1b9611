"""What a generation of a llama.cpp model takes along when it goes on elsewhere: the tokens in its context, and what is known of them there.

The tokens are there to be compared: a state is used only as far as it is about the very text that is to be continued.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from roost.worker.engines.byte_chunks import Pieces, cut
from roost.worker.engines.llamacpp.bindings import LlamaContext

_COUNT: Final = struct.Struct("<I")
_TOKEN_BYTES: Final = 4


class ExportedContext(NamedTuple):
    """`memory` is llama.cpp's own, of exactly these tokens."""

    tokens: Sequence[int]
    memory: bytes


def packed(luggage: ExportedContext) -> Pieces:
    """As it travels."""
    return struct.pack(f"<I{len(luggage.tokens)}i", len(luggage.tokens), *luggage.tokens), luggage.memory


def unpacked(pieces: Pieces) -> ExportedContext:
    """Raises ValueError for what `packed` did not make."""
    head, rest = cut(pieces, _COUNT.size)
    try:
        (count,) = _COUNT.unpack(b"".join(head))
        tokens, memory = cut(rest, count * _TOKEN_BYTES)
        return ExportedContext(struct.unpack(f"<{count}i", b"".join(tokens)), b"".join(memory))
    except struct.error as error:
        raise ValueError("is no state of a llama.cpp generation") from error


def take_up(state: Pieces, wanted: Sequence[int], context: LlamaContext, *, at_least: int) -> int:
    """How many of the tokens that are to be read an empty context then knows already: `at_least` so many, or 0.

    Never all of them: what follows the last one is known only when that was read.
    """
    try:
        luggage = unpacked(state)
    except ValueError:
        return 0
    most = min(len(luggage.tokens), len(wanted) - 1)
    common = next((at for at in range(most) if luggage.tokens[at] != wanted[at]), most)
    if common < at_least or not context.put_in(luggage.memory, len(luggage.tokens), keep=common):
        return 0
    return common
