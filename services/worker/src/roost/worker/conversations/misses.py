"""Say why a request had to compute tokens that the worker had computed before. No IO, and no text is kept.

A prompt is remembered as a checksum for each of its parts, which are its messages and fields such as `tools`. The earlier prompt that has
the most of a new one shows what a perfect cache would have had, and where the two differ.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import takewhile
from typing import Final, NamedTuple

import msgspec

from roost.cluster.prefix import MIN_SAVED_TOKENS
from roost.cluster.worker_state import PromptCacheMiss
from roost.relay.json_fields import Fields
from roost.relay.media import with_short_media
from roost.worker.conversations.matching import NEAR_BYTES, Conversation, Owner

MAX_PROMPTS: Final = 128
MAX_PARTS: Final = 2048  # of a prompt; its further messages count as one part
ESTIMATE_ERROR: Final = 0.1  # of a number of tokens that was estimated from bytes

CHANGED: Final = "changed"
EXPIRED: Final = "expired"
EVICTED: Final = "evicted"
NOT_SAVED: Final = "not_saved"
NOT_RESTORED: Final = "not_restored"
OTHER_SETTINGS: Final = "other_settings"
CANNOT_RESUME: Final = "cannot_resume"
TEMPLATE: Final = "template"
_WHY: Final = {
    EXPIRED: "the conversation's saved copy had expired",
    EVICTED: "the conversation's saved copy had been dropped for others; raise --conversation-disk",
    NOT_SAVED: "the conversation had no saved copy, and its slot was gone, busy or kept for another branch",
    NOT_RESTORED: "the conversation's saved copy was damaged, too slow to read, or did not fit beside the running requests",
    OTHER_SETTINGS: "the conversation was computed with other weights, settings or another adapter",
    CANNOT_RESUME: "a sliding-window or hybrid model resumes only at a checkpoint, and had none there",
    TEMPLATE: "the chat template gave the earlier messages other tokens than before",
}


class PromptPart(NamedTuple):
    """A message, with its `number` from 1, or a whole field.

    Its checksums cover all but its last byte (`head`), all but its last NEAR_BYTES (`start`), and those alone (`tail`).
    """

    field: str
    number: int
    size: int
    head: int
    start: int
    tail: int


class Prefill(NamedTuple):
    """How a request's prefill went. `held_bytes` of its text were in its slot, and a saved copy has `saved_bytes`."""

    prompt_tokens: int
    cached_tokens: int
    token_s: float
    held_bytes: int
    saved_bytes: int
    has_checkpoints: bool


class PromptOutline(NamedTuple):
    """The parts of a prompt, and their JSON texts."""

    parts: tuple[PromptPart, ...]
    texts: tuple[bytes, ...]


@dataclass(eq=False, slots=True)
class _PastPrompt:
    owner: Owner
    checksum: int  # of its whole text
    parts: tuple[PromptPart, ...]
    tokens: int
    loss: str = NOT_SAVED  # the reason to give if no cache has it


class _Overlap(NamedTuple):
    """What a prompt has of an earlier one: its first `common_parts` in `common_bytes`, and `later_bytes` after a change."""

    past: _PastPrompt
    common_parts: int
    common_bytes: int
    later_bytes: int

    @property
    def is_continued(self) -> bool:
        return self.common_parts == len(self.past.parts)


def outline_of(fields: Fields, names: Iterable[str]) -> PromptOutline:
    """Divide the prompt in a request's fields `names` into its parts."""
    parts: list[PromptPart] = []
    texts: list[bytes] = []
    for name in names:
        if name not in fields:
            continue
        value = with_short_media(bytes(fields[name]))
        numbered = enumerate(_messages_in(value), 1) if name == "messages" else [(0, value)]
        for number, text in numbered:
            parts.append(PromptPart(name, number, len(text), hash(text[:-1]), hash(text[:-NEAR_BYTES]), hash(text[-NEAR_BYTES:])))
            texts.append(text)
    return PromptOutline(tuple(parts), tuple(texts))


def _messages_in(value: bytes) -> list[bytes]:
    try:
        messages = [bytes(each) for each in msgspec.json.decode(value, type=list[msgspec.Raw])]
    except (ValueError, RecursionError):
        return [value]
    if len(messages) > MAX_PARTS:
        return [*messages[:MAX_PARTS], b",".join(messages[MAX_PARTS:])]
    return messages


class PromptHistory:
    """The last prompts of a worker's conversations. Each is compared only with those of its own model and tenant."""

    def __init__(self) -> None:
        self._prompts: list[_PastPrompt] = []  # oldest first

    def record(self, prompt: Conversation, outline: PromptOutline, prefill: Prefill) -> PromptCacheMiss | None:
        """Remember a prompt that has been computed. Return why it was not as cached as it could have been, or None if it was."""
        owner = prompt.owner
        own = [past for past in self._prompts if (past.owner.model, past.owner.tenant) == (owner.model, owner.tenant)]
        overlaps = [_overlap(past, outline) for past in reversed(own)]
        best = max(overlaps, key=lambda each: (each.common_bytes + each.later_bytes, each.common_bytes), default=None)
        continued = {each.past for each in overlaps if each.is_continued and each.past.owner == owner}
        kept = [past for past in self._prompts if past not in continued]
        self._prompts = [*kept[1 - MAX_PROMPTS :], _PastPrompt(owner, hash(prompt.text), outline.parts, prefill.prompt_tokens)]
        return None if best is None else _miss(best, owner, outline, prefill)

    def record_loss(self, conversation: Conversation, reason: str) -> None:
        """Record why a conversation's saved copy has gone."""
        checksum = hash(conversation.text)
        for past in self._prompts:
            if past.checksum == checksum and past.owner == conversation.owner:
                past.loss = reason


def _overlap(past: _PastPrompt, outline: PromptOutline) -> _Overlap:
    parts = outline.parts
    common = sum(1 for _ in takewhile(lambda pair: pair[0] == pair[1], zip(past.parts, parts, strict=False)))
    if common == len(past.parts) - 1 and common < len(parts):
        last = past.parts[common]
        if last.head == hash(outline.texts[common][: last.size - 1]):  # the text of a completion grows in its only part
            common += 1
    common_bytes = sum(part.size for part in past.parts[:common])
    later_from = common
    if common < min(len(past.parts), len(parts)):
        start_bytes = past.parts[common].size - NEAR_BYTES
        if start_bytes > 0 and past.parts[common].start == hash(outline.texts[common][:start_bytes]):  # only its end has changed
            common_bytes += start_bytes
            later_from += 1
    # A part with the same end counts as the same, since a date or a folder changes little of a system prompt.
    earlier_sizes = {part.tail: part.size for part in past.parts[later_from:]}
    later_bytes = sum(min(part.size, earlier_sizes.pop(part.tail, 0)) for part in parts[later_from:])
    return _Overlap(past, common, common_bytes, later_bytes)


def _miss(overlap: _Overlap, owner: Owner, outline: PromptOutline, prefill: Prefill) -> PromptCacheMiss | None:
    past = overlap.past
    past_bytes = max(1, sum(part.size for part in past.parts))
    common_tokens = past.tokens * overlap.common_bytes // past_bytes
    known_tokens = min(prefill.prompt_tokens, past.tokens * (overlap.common_bytes + overlap.later_bytes) // past_bytes)
    lost_tokens = known_tokens - prefill.cached_tokens
    lost_before_change = common_tokens - prefill.cached_tokens
    is_held = prefill.held_bytes + NEAR_BYTES >= overlap.common_bytes
    if is_held and not (overlap.is_continued or prefill.has_checkpoints):  # the server has reused all up to the change
        lost_tokens = min(lost_tokens, known_tokens - common_tokens)
        lost_before_change = 0
    is_after_change = 2 * lost_before_change < lost_tokens
    error_tokens = 0 if overlap.is_continued or is_after_change else ESTIMATE_ERROR * common_tokens
    if lost_tokens < MIN_SAVED_TOKENS + error_tokens:
        return None

    if is_after_change and overlap.common_parts < len(outline.parts):
        part = outline.parts[overlap.common_parts]
        reason, why = CHANGED, f"the prompt changed {f'at message {part.number}' if part.number else f'in its field {part.field}'}"
    else:
        reason = _reason_before_change(overlap, owner, prefill, is_held=is_held)
        why = _WHY[reason]
    return PromptCacheMiss(reason, why, lost_tokens, lost_tokens * prefill.token_s)


def _reason_before_change(overlap: _Overlap, owner: Owner, prefill: Prefill, *, is_held: bool) -> str:
    if is_held:
        return CANNOT_RESUME if prefill.has_checkpoints else TEMPLATE
    if overlap.past.owner != owner:
        return OTHER_SETTINGS
    if prefill.saved_bytes + NEAR_BYTES >= overlap.common_bytes:
        return NOT_RESTORED
    return overlap.past.loss
