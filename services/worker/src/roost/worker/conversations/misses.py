"""Say why a request had to compute tokens that the worker had computed before. No IO, and no text is kept.

A prompt is remembered as checksums of each of its parts, which are its messages and fields such as `tools`. The earlier prompt that has
the most of a new one shows what a perfect cache would have had, and where the two differ.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

import msgspec

from roost.cluster.prefix import MIN_SAVED_TOKENS
from roost.cluster.worker_state import PromptCacheMiss
from roost.relay.json_fields import Fields, with_short_media
from roost.worker.conversations.matching import NEAR_BYTES, Conversation, Owner, common_prefix_length

MAX_PROMPTS: Final = 128
MAX_PARTS: Final = 2048  # of a prompt; its further messages count as one part
BLOCK_BYTES: Final = 1024
CHANGE_SHARE: Final = 0.25  # of the lost tokens lie after a change that is named as the cause; it often causes the rest too
ESTIMATE_ERROR: Final = 0.1  # of a number of tokens that was estimated from bytes

CHANGED: Final = "changed"
EXPIRED: Final = "expired"
EVICTED: Final = "evicted"
NOT_SAVED: Final = "not_saved"
NOT_RESTORED: Final = "not_restored"
OTHER_SETTINGS: Final = "other_settings"
CANNOT_RESUME: Final = "cannot_resume"
DRAFT: Final = "draft"
TEMPLATE: Final = "template"
_WHY: Final = {
    EXPIRED: "the conversation's saved copy had expired",
    EVICTED: "the conversation's saved copy had been evicted for newer ones",
    NOT_SAVED: "the conversation had no saved copy, and no slot could be reused",
    NOT_RESTORED: "the conversation's saved copy was damaged, too slow to read, or did not fit beside the running requests",
    OTHER_SETTINGS: "the conversation was computed with other weights, settings or another adapter",
    CANNOT_RESUME: "a sliding-window or hybrid model resumes only at a checkpoint, and had none there",
    DRAFT: "the end of a restored conversation is computed again for speculative decoding",
    TEMPLATE: "the chat template rendered the earlier messages differently",
}


class PromptPart(NamedTuple):
    """A message, with its `number` from 1, or a whole field. It has a checksum for each whole block, counted from either end."""

    field: str
    number: int
    size: int
    checksum: int
    first_blocks: tuple[int, ...]
    last_blocks: tuple[int, ...]
    has_media: bool = False  # its field does, so sizes say little about tokens


class Prefill(NamedTuple):
    """How a request's prefill went. `held_bytes` of its text were in its slot, and a saved copy had `saved_bytes`.

    `history_count` is that of the history when it began. `draft_tokens` were computed again on purpose.
    """

    history_count: int
    held_bytes: int
    saved_bytes: int
    has_checkpoints: bool
    draft_tokens: int = 0
    prompt_tokens: int = 0
    cached_tokens: int = 0
    token_s: float = 0.0


@dataclass(eq=False, slots=True)
class _PastPrompt:
    number: int
    owner: Owner
    checksum: int  # of its whole text
    parts: tuple[PromptPart, ...]
    tokens: int
    loss: str = NOT_SAVED  # the reason to give if no cache has it


class _Overlap(NamedTuple):
    """What a prompt has of an earlier one: its first `common_bytes`, up to a change in its part `changed`, and `later_bytes` after that."""

    past: _PastPrompt
    changed: PromptPart | None
    common_bytes: int
    later_bytes: int = 0
    is_continued: bool = False


def parts_of(fields: Fields, names: Iterable[str]) -> tuple[PromptPart, ...]:
    """Divide the prompt in a request's fields `names` into its parts."""
    parts: list[PromptPart] = []
    for name in names:
        if name not in fields:
            continue
        whole = bytes(fields[name])
        value = with_short_media(whole)
        numbered = enumerate(_messages_in(value), 1) if name == "messages" else [(0, value)]
        parts += [_part_of(name, number, text)._replace(has_media=len(value) < len(whole)) for number, text in numbered]
    return tuple(parts)


def _part_of(field: str, number: int, text: bytes) -> PromptPart:
    first_blocks = [hash(text[end - BLOCK_BYTES : end]) for end in range(BLOCK_BYTES, len(text), BLOCK_BYTES)]
    last_blocks = [hash(text[end - BLOCK_BYTES : end]) for end in range(len(text), BLOCK_BYTES, -BLOCK_BYTES)]
    return PromptPart(field, number, len(text), hash(text), tuple(first_blocks), tuple(last_blocks))


def _messages_in(value: bytes) -> list[bytes]:
    try:
        messages = [bytes(each) for each in msgspec.json.decode(value, type=list[msgspec.Raw])]
    except ValueError, RecursionError:
        return [value]
    if len(messages) > MAX_PARTS:
        return [*messages[:MAX_PARTS], b",".join(messages[MAX_PARTS:])]
    return messages


class PromptHistory:
    """The last prompts of a worker's conversations. Each is compared only with those of its own model and tenant."""

    def __init__(self) -> None:
        self.count = 0  # of all prompts so far
        self._prompts: list[_PastPrompt] = []  # oldest first

    def record(self, prompt: Conversation, parts: tuple[PromptPart, ...], prefill: Prefill) -> PromptCacheMiss | None:
        """Remember a prompt that has been computed. Return why it was not as cached as it could have been, or None if it was."""
        owner = prompt.owner
        own = [past for past in self._prompts if (past.owner.model, past.owner.tenant) == (owner.model, owner.tenant)]
        overlaps = [_overlap(past, parts) for past in reversed(own) if past.number < prefill.history_count]
        best = max(overlaps, key=lambda each: (each.common_bytes + each.later_bytes, each.common_bytes), default=None)
        continued = {each.past for each in overlaps if each.is_continued and each.past.owner == owner}
        kept = [past for past in self._prompts if past not in continued]
        latest = _PastPrompt(self.count, owner, hash(prompt.text), parts, prefill.prompt_tokens)
        self._prompts = [*kept[1 - MAX_PROMPTS :], latest]
        self.count += 1
        return None if best is None else _miss(best, owner, prefill)

    def record_loss(self, conversation: Conversation, reason: str) -> None:
        """Record why a conversation's saved copy has gone."""
        checksum = hash(conversation.text)
        for past in self._prompts:
            if past.checksum == checksum and past.owner == conversation.owner:
                past.loss = reason


def _overlap(past: _PastPrompt, parts: tuple[PromptPart, ...]) -> _Overlap:
    common = common_prefix_length([part.checksum for part in past.parts], [part.checksum for part in parts])
    common_bytes = sum(part.size for part in parts[:common])
    if common in (len(past.parts), len(parts)):
        return _Overlap(past, None, common_bytes, is_continued=common == len(past.parts))
    before, changed = past.parts[common], parts[common]
    first_blocks = common_prefix_length(before.first_blocks, changed.first_blocks)
    is_completion = before is past.parts[-1] and not before.number
    if is_completion and 0 < first_blocks == len(before.first_blocks):  # its text grows in its only part
        return _Overlap(past, None, common_bytes + before.size, is_continued=True)

    last_blocks = common_prefix_length(before.last_blocks, changed.last_blocks)
    start_bytes = first_blocks * BLOCK_BYTES
    end_bytes = min(last_blocks * BLOCK_BYTES, min(before.size, changed.size) - start_bytes)
    unchanged = {part.checksum: part.size for part in past.parts[common:]}
    if changed.checksum in unchanged:  # it has only moved, because an earlier part was removed
        end_bytes = unchanged.pop(changed.checksum) - start_bytes
    later_bytes = sum(unchanged.pop(part.checksum, 0) for part in parts[common + 1 :])
    return _Overlap(past, changed, common_bytes + start_bytes, end_bytes + later_bytes)


def _miss(overlap: _Overlap, owner: Owner, prefill: Prefill) -> PromptCacheMiss | None:
    past = overlap.past
    past_bytes = max(1, sum(part.size for part in past.parts))
    common_tokens = past.tokens * overlap.common_bytes // past_bytes
    known_tokens = min(prefill.prompt_tokens, past.tokens * (overlap.common_bytes + overlap.later_bytes) // past_bytes)
    lost_tokens = known_tokens - prefill.cached_tokens
    lost_before_change = common_tokens - prefill.cached_tokens
    is_held = prefill.held_bytes + NEAR_BYTES >= overlap.common_bytes
    may_have_gone_back = prefill.has_checkpoints and not any(part.has_media for part in past.parts)  # with media, that cannot be told
    if is_held and not (overlap.is_continued or may_have_gone_back):  # the server has reused all up to the change
        lost_tokens = min(lost_tokens, known_tokens - common_tokens)
        lost_before_change = 0
    is_after_change = lost_tokens - lost_before_change > CHANGE_SHARE * lost_tokens
    error_tokens = 0 if overlap.is_continued or is_after_change else ESTIMATE_ERROR * common_tokens
    if lost_tokens < MIN_SAVED_TOKENS + error_tokens:
        return None

    if is_after_change and (part := overlap.changed) is not None:
        reason = CHANGED
        why = f"the prompt changed at message {part.number}" if part.number else f"the {part.field} changed"
    elif lost_tokens <= prefill.draft_tokens + MIN_SAVED_TOKENS and prefill.draft_tokens:
        reason, why = DRAFT, _WHY[DRAFT]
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
