"""Learn which conversations come back for another turn, so that a caller's one-off prompts are not saved. No IO, and no text is kept."""

from collections.abc import Hashable
from dataclasses import dataclass
from typing import Final, NamedTuple

from zlib_ng import zlib_ng

MAX_PROMPTS: Final = 256
MAX_KINDS: Final = 1024
# Saves of a caller's first turns, after which one of them must have returned. Few batches ever return.
MAX_UNRETURNED: Final = 32
MAX_BACKGROUND_UNRETURNED: Final = 8
RETRY_S: Final = 600.0  # after which one more is saved, because a client that rewrites its last message returns only to a file
SIZE_CLASS_BITS: Final = 2  # a caller's prompts are judged apart if one is about 4 times as long as the other


class ConversationUse(NamedTuple):
    """What is known of the request that has left a conversation.

    - `kind`: the same for a caller's prompts of about this length.
    - `previous_at`: when its previous turn began, or None if this is its first.
    - `is_paused`: its response goes on from it.
    - `began_at`: when the request began, or None for a conversation from elsewhere.
    """

    kind: Hashable = None
    is_background: bool = False
    previous_at: float | None = None
    is_paused: bool = False
    began_at: float | None = None


FIRST_USE: Final = ConversationUse()


class _Prompt(NamedTuple):
    owner: Hashable
    length: int
    checksum: int


@dataclass(slots=True)
class _Unreturned:
    count: int = 0
    saved_at: float = 0.0


class ReturnTracker:
    """Remembers the last prompts by their checksums. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._turns: dict[_Prompt, ConversationUse] = {}  # oldest first
        self._unreturned: dict[Hashable, _Unreturned] = {}  # by kind, least recently saved first

    def begin_turn(self, owner: Hashable, text: bytes, caller: str, now: float, *, is_background: bool) -> ConversationUse:
        """Record a request's prompt, and return whether and when its conversation was here before."""
        start = memoryview(text)[:-1]  # the last byte of a JSON list or string changes when it grows
        previous = self._take_previous(owner, start)
        if previous is not None and previous.previous_at is None:
            self._unreturned.pop(previous.kind, None)
        kind = (owner, caller, is_background, len(text).bit_length() // SIZE_CLASS_BITS)
        use = ConversationUse(kind, is_background, None if previous is None else previous.began_at, began_at=now)
        self._turns[_Prompt(owner, len(start), zlib_ng.crc32(start))] = use
        if len(self._turns) > MAX_PROMPTS:
            del self._turns[next(iter(self._turns))]
        return use

    def _take_previous(self, owner: Hashable, text: memoryview) -> ConversationUse | None:
        """Remove and return the longest earlier prompt that `text` starts with."""
        lengths = sorted({prompt.length for prompt in self._turns if prompt.length <= len(text) and prompt.owner == owner})
        longest = None
        checksum = done = 0
        for length in lengths:
            checksum = zlib_ng.crc32(text[done:length], checksum)
            done = length
            if (prompt := _Prompt(owner, length, checksum)) in self._turns:
                longest = prompt
        return None if longest is None else self._turns.pop(longest)

    def is_expected_back(self, use: ConversationUse, now: float) -> bool:
        """Return whether a conversation is likely enough to return to be saved."""
        unreturned = self._unreturned.get(use.kind)
        if unreturned is None or use.previous_at is not None or use.is_paused:
            return True
        limit = MAX_BACKGROUND_UNRETURNED if use.is_background else MAX_UNRETURNED
        return unreturned.count < limit or now - unreturned.saved_at >= RETRY_S

    def record_save(self, use: ConversationUse, now: float) -> None:
        if use.kind is None or use.previous_at is not None or use.is_paused:
            return
        unreturned = self._unreturned.pop(use.kind, None) or _Unreturned()
        unreturned.count += 1
        unreturned.saved_at = now
        self._unreturned[use.kind] = unreturned
        if len(self._unreturned) > MAX_KINDS:
            del self._unreturned[next(iter(self._unreturned))]

    def record_restore(self, use: ConversationUse) -> None:
        """Record that a file which was saved after this use has been needed."""
        if use.previous_at is None:
            self._unreturned.pop(use.kind, None)
