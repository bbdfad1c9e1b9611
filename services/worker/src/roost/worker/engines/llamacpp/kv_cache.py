"""Serialise a llama.cpp KV cache together with its tokens.

The receiver compares the tokens with its own and uses only the matching prefix.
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
    """A llama.cpp KV cache (`memory`) and the tokens that it covers."""

    tokens: Sequence[int]
    memory: bytes


def packed(luggage: ExportedContext) -> Pieces:
    """Serialise a context: token count, token ids, then the KV cache."""
    return struct.pack(f"<I{len(luggage.tokens)}i", len(luggage.tokens), *luggage.tokens), luggage.memory


def unpacked(pieces: Pieces) -> ExportedContext:
    """Parse the output of `pack_context`. Raises ValueError if it is malformed."""
    head, rest = cut(pieces, _COUNT.size)
    try:
        (count,) = _COUNT.unpack(b"".join(head))
        tokens, memory = cut(rest, count * _TOKEN_BYTES)
        return ExportedContext(struct.unpack(f"<{count}i", b"".join(tokens)), b"".join(memory))
    except struct.error as error:
        raise ValueError("not a llama.cpp KV cache") from error


def take_up(state: Pieces, wanted: Sequence[int], context: LlamaContext, *, at_least: int) -> int:
    """Restore the prefix of a KV cache that matches `wanted` into an empty context. Return its length, or 0 if under `at_least`.

    The last wanted token is never restored, because it must be processed to get the next logits.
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
