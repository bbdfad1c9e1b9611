"""Serialise a llama.cpp KV cache together with its tokens.

The receiver compares the tokens with its own and uses only the matching prefix.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from roost.worker.byte_chunks import ByteChunks, split_at
from roost.worker.engines.llamacpp.bindings import LlamaContext

_COUNT: Final = struct.Struct("<I")
_TOKEN_BYTES: Final = 4


class ExportedContext(NamedTuple):
    """A llama.cpp KV cache (`memory`) and the tokens that it covers."""

    tokens: Sequence[int]
    memory: bytes


def pack_context(exported: ExportedContext) -> ByteChunks:
    """Serialise a context: token count, token ids, then the KV cache."""
    return struct.pack(f"<I{len(exported.tokens)}i", len(exported.tokens), *exported.tokens), exported.memory


def unpack_context(pieces: ByteChunks) -> ExportedContext:
    """Parse the output of `pack_context`. Raises ValueError if it is malformed."""
    head, rest = split_at(pieces, _COUNT.size)
    try:
        (count,) = _COUNT.unpack(b"".join(head))
        tokens, memory = split_at(rest, count * _TOKEN_BYTES)
        return ExportedContext(struct.unpack(f"<{count}i", b"".join(tokens)), b"".join(memory))
    except struct.error as error:
        raise ValueError("not a llama.cpp KV cache") from error


def restore_prefix(state: ByteChunks, wanted: Sequence[int], context: LlamaContext, *, at_least: int) -> int:
    """Load another worker's KV cache into the empty `context` to skip prefill. Return the number of tokens restored.

    `wanted` holds the tokens to prefill. Only the prefix that they share with the cache is restored, and only if it has `at_least` tokens
    or more. The last token of `wanted` is always left for prefill, which produces the next logits.
    """
    try:
        exported = unpack_context(state)
    except ValueError:
        return 0
    most = min(len(exported.tokens), len(wanted) - 1)
    common = next((at for at in range(most) if exported.tokens[at] != wanted[at]), most)
    if common < at_least or not context.restore_kv(exported.memory, len(exported.tokens), keep=common):
        return 0
    return common
