"""Match a request to the KV caches that a worker has, and choose the llama-server slot to run it in. No IO.

A match is judged by the request's text. It is only an estimate: the server compares tokens, so a wrong match costs a prefill, never text.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from roost.cluster.conversations import HeldConversation, describe
from roost.cluster.prefix import MIN_SAVED_TOKENS, TOKEN_BYTES, hash_prompt
from roost.worker.conversations.returns import FIRST_USE, ConversationUse

MIN_PREFIX_SHARE: Final = 0.1  # of a prompt; a shorter match does not justify overwriting another conversation
LONG_PREFILL_TOKENS: Final = 1024  # llama.cpp prefills the lowest slot first, so a prefill of this length delays the higher ones
LONG_PREFILL_BYTES: Final = LONG_PREFILL_TOKENS * TOKEN_BYTES
NEAR_BYTES: Final = MIN_SAVED_TOKENS * TOKEN_BYTES  # of text, whose prefill is not worth a file
MAX_TEXT_BYTES: Final = 2 * 1024 * 1024  # of each prompt, kept for matching


class Owner(NamedTuple):
    """Whom a KV cache belongs to. It is never used for another. `fingerprint` covers the engine, the weights and the LoRA adapter.

    `tenant` is the request's owner, which may also be a single caller.
    """

    model: str
    fingerprint: str
    tenant: str


@dataclass(frozen=True, slots=True)
class Conversation:
    """What a KV cache holds: the prompt `text` of `prompt_tokens` tokens, and the response, with which it has `tokens`.

    After a cancelled prefill, `tokens` is less than `prompt_tokens`. With `is_prefix`, `text` is a start that several prompts share.
    `turn` is how schedulers know it.
    """

    owner: Owner
    text: bytes = b""
    prompt_tokens: int = 0
    tokens: int = 0
    is_prefix: bool = False
    turn: HeldConversation | None = None

    def described(self) -> Conversation:
        """Return it with a `turn`, which older workers did not save. A gateway hashes nearly the same text."""
        if self.turn is not None or self.is_prefix:
            return self
        return replace(self, turn=describe(self.owner.model, self.owner.tenant, hash_prompt(self.text)))

    def shared_tokens(self, owner: Owner, text: bytes) -> int:
        """Estimate how many of the tokens a request reuses. One that continues the prompt is taken to repeat the response too."""
        if owner != self.owner or not self.text:
            return 0
        common = common_prefix_length(text, self.text)
        is_continued = common >= len(self.text) - 1  # the last byte of a JSON list or string changes when it grows
        return self.tokens if is_continued else min(self.tokens, self.prompt_tokens * common // len(self.text))

    def shared_bytes(self, owner: Owner, text: bytes) -> int:
        """Return how much of a request's text the KV cache has."""
        if owner != self.owner:
            return 0
        common = common_prefix_length(text, self.text)
        if self.tokens < self.prompt_tokens:
            return min(common, len(self.text) * self.tokens // self.prompt_tokens)
        return common

    def is_prefix_of(self, owner: Owner, text: bytes) -> bool:
        """Return whether this is a shared prefix that a request starts with."""
        return self.is_prefix and owner == self.owner and text.startswith(self.text)

    def rank_for(self, owner: Owner, text: bytes) -> tuple[int, int]:
        """Return how good a start this is for a request. A shared prefix wins a near tie: it is small, and needs no rewind."""
        bonus = NEAR_BYTES if self.is_prefix_of(owner, text) else 0
        return self.shared_bytes(owner, text) + bonus, self.shared_tokens(owner, text)

    def replaces(self, old: Conversation) -> bool:
        """Return whether this is a later turn of `old`, which is then of no further use."""
        if old.owner != self.owner or old.is_prefix or (self.tokens < self.prompt_tokens and self.tokens < old.tokens):
            return False
        return old.tokens - old.shared_tokens(self.owner, self.text) < MIN_SAVED_TOKENS


class SlotContent(NamedTuple):
    """What an idle slot holds. `conversation` is None if that is unknown. `is_doubtful`: another request of its owner may have used it.

    `cells` is at least the part of the KV cache that it takes. With `is_counted`, the server has given the conversation's tokens.
    With `is_cut`, its request was cancelled, and the server has yet to say how far it came.
    """

    conversation: Conversation | None
    is_doubtful: bool = False
    is_saved: bool = False
    cells: int = 0
    is_counted: bool = False
    is_cut: bool = False
    use: ConversationUse = FIRST_USE

    @property
    def unsaved_tokens(self) -> int:
        """The tokens that only this slot has."""
        return 0 if self.conversation is None or self.is_doubtful or self.is_saved else self.conversation.tokens


EMPTY: Final = SlotContent(Conversation(Owner("", "", "")))
UNKNOWN: Final = SlotContent(None)


class SlotChoice(NamedTuple):
    """The slot for a request, the tokens that it reuses there, and whether to restore the saved conversation into it instead."""

    number: int
    shared_tokens: int
    restores: bool


def choose_slot(  # noqa: PLR0913
    free: Mapping[int, SlotContent],
    owner: Owner,
    text: bytes,
    saved_tokens: int,
    *,
    can_save: bool,
    prefilling: int | None = None,
    prefix: Conversation | None = None,
) -> SlotChoice:
    """Choose among the `free` slots, which are in LRU order. `saved_tokens` is what the best saved conversation shares with the request.

    A long prompt takes a high slot, and a short one a slot below `prefilling`, the lowest in which a long prefill runs.
    `prefix` is the saved conversation if that is a shared prefix. Restoring it spares another conversation with the same start.
    """
    shared = {number: 0 if each.conversation is None else each.conversation.shared_tokens(owner, text) for number, each in free.items()}
    best = max(free, key=lambda number: (shared[number], not free[number].is_doubtful))
    fresh = _fresh_slot(free, text, can_save=can_save, prefilling=prefilling)
    if 0 < shared[best] < MIN_SAVED_TOKENS:  # little is lost by leaving it
        is_misplaced = best == 0 if is_long_prefill(text) else prefilling is not None and fresh < prefilling < best
        best = fresh if is_misplaced else best
    if saved_tokens >= MIN_SAVED_TOKENS + (0 if free[best].is_doubtful else shared[best]):
        return SlotChoice(fresh, saved_tokens, restores=True)
    content = free[best].conversation
    if content is None or not shared[best]:
        best = fresh
    elif prefix is not None and _is_better_left(content, prefix, text):
        return SlotChoice(fresh, saved_tokens, restores=True)
    elif shared[best] < content.tokens:  # the request would overwrite the rest
        lost = free[best].unsaved_tokens - shared[best]
        is_costly = lost > shared[best] + free[fresh].unsaved_tokens and not (can_save and shared[best] >= MIN_SAVED_TOKENS)
        if is_costly or common_prefix_length(text, content.text) < MIN_PREFIX_SHARE * len(text):
            best = fresh
    return SlotChoice(best, shared[best], restores=False)


def _is_better_left(held: Conversation, prefix: Conversation, text: bytes) -> bool:
    lost_tokens = held.tokens - held.shared_tokens(prefix.owner, text)
    return lost_tokens >= MIN_SAVED_TOKENS and prefix.rank_for(prefix.owner, text) >= held.rank_for(prefix.owner, text)


def _fresh_slot(free: Mapping[int, SlotContent], text: bytes, *, can_save: bool, prefilling: int | None) -> int:
    """Return the slot for a request that continues none of them."""
    # A short side request, such as for a title, leaves the long conversations alone. A long one can afford to wait for a save.
    protects_long = not (can_save and len(text) >= MIN_SAVED_TOKENS * TOKEN_BYTES)
    is_long = is_long_prefill(text)
    can_leave_first = any(number and content.unsaved_tokens < MIN_SAVED_TOKENS for number, content in free.items())

    def cost(number: int) -> tuple[bool, bool, bool, int]:
        content = free[number]
        is_misplaced = number == 0 and can_leave_first if is_long else prefilling is not None and number > prefilling
        is_foreground = not content.use.is_background
        is_protected = protects_long and is_foreground and content.unsaved_tokens >= MIN_SAVED_TOKENS
        if content is not EMPTY:
            return is_protected, is_misplaced, True, is_foreground
        return is_protected, is_misplaced, False, -number if is_long else number

    return min(free, key=cost)


def is_long_prefill(text: bytes, shared_tokens: int = 0) -> bool:
    """Return whether a prompt has so many new tokens that it should leave a lower slot to short requests."""
    return len(text) // TOKEN_BYTES - shared_tokens >= LONG_PREFILL_TOKENS


def common_prefix_length(one: Sequence[int], other: Sequence[int]) -> int:
    """Return the length of the common prefix of two byte strings, or of two tuples of tokens."""
    low, high = 0, min(len(one), len(other))
    while low < high:
        middle = (low + high + 1) // 2
        if one[low:middle] == other[low:middle]:
            low = middle
        else:
            high = middle - 1
    return low
