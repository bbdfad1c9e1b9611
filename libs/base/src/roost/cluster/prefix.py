"""Hash a prompt's prefixes, so that schedulers can match prompts without seeing them.

Blocks are smallest at the prompt's end, where the next turn continues it, and grow towards its start. For each block size (512 bytes,
1 KiB, 2 KiB and so on) the last BLOCKS_PER_SIZE multiples of that size are block ends. Two prompts therefore share a block end close to
the point where they part: it is at most 512 bytes, or a third of the longer remainder, before that point.
"""

import hashlib
import importlib.util
from collections.abc import Callable
from functools import lru_cache
from typing import Final, NamedTuple, NewType

from roost.cluster.errors import InvalidField

BLOCK_BYTES: Final = 512  # the smallest block
BLOCKS_PER_SIZE: Final = 8
MAX_BLOCKS: Final = 64
MAX_HASHED_BYTES: Final = 64 * 1024 * 1024  # the longest prompt that MAX_BLOCKS cover
# zlib-ng computes the same checksum over 10 times as fast. Gateways and workers have it, and a client need not.
_ZLIB: Final = "zlib_ng.zlib_ng" if importlib.util.find_spec("zlib_ng") else "zlib"
_crc32: Final[Callable[[memoryview, int], int]] = importlib.import_module(_ZLIB).crc32

TOKEN_BYTES: Final = 4  # of text that no tokenizer has counted; the rule of thumb for English (OpenAI, "What are tokens")
# Which conversations workers save, and for how long. Schedulers predict it by the same rule.
MIN_SAVED_TOKENS: Final = 256  # a shorter prefill is too quick to be worth a file
SAVED_FOR_S: Final = 6 * 3600.0  # since a conversation's last use: it outlasts a long break, but not the night
MAX_KEEP_S: Final = 300.0  # that a worker with --keep-conversations may need to stop, beyond its drain
COPY_SHARE: Final = 0.5  # of the prefill that a copy saves, which it may take; the server then needs time to read the file
MIN_COPY_S: Final = 1.0  # a copy may always take this long, since a shorter delay says nothing about the disk or the network


TextBytes = NewType("TextBytes", int)
"""The length of a text. Only a `TokenSize` turns it into tokens."""
NO_TEXT: Final = TextBytes(0)


class TokenSize(NamedTuple):
    """A model's bytes per token: about 2 for JSON or logs, 4 for English, and 20 for letters that JSON has escaped."""

    token_bytes: float = TOKEN_BYTES

    def tokens(self, length: TextBytes) -> int:
        """Estimate the tokens of a text."""
        return int(length / self.token_bytes)

    def length(self, tokens: int) -> TextBytes:
        """Estimate the text of these tokens."""
        return TextBytes(int(tokens * self.token_bytes))


USUAL_TOKEN_SIZE: Final = TokenSize()


class PromptHashes(NamedTuple):
    """A hash for each of `block_ends(length)`, where `length` is in bytes. Each hash covers the prompt up to that end."""

    blocks: tuple[int, ...] = ()
    length: TextBytes = NO_TEXT


NO_HASHES: Final = PromptHashes()


def check_hashes(blocks: tuple[int, ...], length: int) -> None:
    """Check a caller's hashes against the length that they cover, which may be 0. Raises InvalidField."""
    if len(blocks) > MAX_BLOCKS:
        raise InvalidField("prefix_blocks", f"has {len(blocks)} entries; at most {MAX_BLOCKS} are allowed")
    if length and not (0 < length <= MAX_HASHED_BYTES and len(block_ends(length)) == len(blocks)):
        raise InvalidField("prefix_bytes", f"must be 0, or the length that the {len(blocks)} prefix_blocks cover (got {length})")


def block_ends(length: int) -> tuple[int, ...]:
    """Return the ascending byte offsets at which the blocks of a prompt of `length` bytes end. 100 kB have 27 blocks."""
    return _block_ends(min(length, MAX_HASHED_BYTES) // BLOCK_BYTES)


@lru_cache(maxsize=2048)
def _block_ends(count: int) -> tuple[int, ...]:
    ends: set[int] = set()
    size = BLOCK_BYTES
    while count:
        ends.update(range(count * size, max(0, count - BLOCKS_PER_SIZE) * size, -size))
        count, size = count // 2, size * 2
    return tuple(sorted(ends))


def hash_prompt(prompt: bytes) -> PromptHashes:
    """Hash an encoded prompt. Equal prefixes give equal hashes. A collision costs only a prefill, so a fast checksum is enough."""
    if len(prompt) < BLOCK_BYTES:
        return PromptHashes()
    view, start, checksum = memoryview(prompt), 0, 0
    blocks = []
    for end in block_ends(len(prompt)):
        checksum = _crc32(view[start:end], checksum)
        blocks.append(end << 32 | checksum)
        start = end
    return PromptHashes(tuple(blocks), TextBytes(start))


def hash_session(name: str) -> int:
    """Return a 64-bit hash of a client's name for its conversation, or 0 if the name is empty."""
    return int.from_bytes(hashlib.blake2b(name.encode("utf-8", "replace"), digest_size=8).digest()) if name else 0
