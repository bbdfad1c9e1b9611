"""Find the start of a prompt that other requests share, or are likely to. No IO.

Agents start several conversations with one long system prompt, often at the same time. Such a prefix is computed and saved on its own.
"""

import re
from collections.abc import Iterable
from typing import Final

import msgspec

from roost.relay.json_fields import Fields
from roost.worker.conversations.matching import LONG_PREFILL_BYTES, NEAR_BYTES, Conversation, common_prefix_length

_MARK: Final = b"~~"
_MAX_STEPS: Final = 16  # back from a place inside an escape or a character, where a mark would break the JSON text
_CHANCE_BYTES: Final = 128  # with which two messages may begin alike by chance
_ANSWER: Final = re.compile(rb'"role"\s*:\s*"assistant"')  # a quote inside a JSON string is escaped, so no text can match this
_REST_OF_STRING: Final = re.compile(rb'(?:[^"\\]++|\\.)*+')
_TEXT_START: Final = re.compile(rb'"(?:content|text)"\s*:\s*"')


def shared_prefix_length(prompt: Conversation, fields: Fields, waiting: Iterable[Conversation], earlier: Iterable[Conversation]) -> int:
    """Return the bytes of the prompt's text to save as a shared prefix, or 0.

    That is what it shares with the `waiting` requests. For a chat's first request, it is at least the part before an `earlier`
    conversation differs from it, or else all but its last message. One that differs only at its end counts as continued.
    """
    text = prompt.text
    length = max((common_prefix_length(text, each.text) for each in waiting if each.owner == prompt.owner), default=0)
    if "messages" in fields and _ANSWER.search(text) is None:
        shared = [(common_prefix_length(text, each.text), each) for each in earlier if each.owner == prompt.owner]
        parting = max((common for common, each in shared if each.is_prefix or common < len(each.text) - NEAR_BYTES), default=0)
        length = max(length, parting if parting >= LONG_PREFILL_BYTES else _last_message_start(text, fields))
    length = _within_text(text, length)
    return length if length >= LONG_PREFILL_BYTES else 0


def _within_text(text: bytes, length: int) -> int:
    """Go back to the end of the last message text. A mark in a field after it, such as the role, would change its whole message.

    A few bytes of that text are left out, since the next request may not share them, and would then need a prefix of its own.
    """
    starts = [found.end() for found in _TEXT_START.finditer(text, 0, length)]
    string = _REST_OF_STRING.match(text, starts[-1]) if starts else None
    if string is None:
        return length
    end = min(length, string.end())
    return starts[-1] if end == length and end - starts[-1] < _CHANCE_BYTES else end


def _last_message_start(text: bytes, fields: Fields) -> int:
    try:
        messages = msgspec.json.decode(fields["messages"], type=list[msgspec.Raw])
    except ValueError, RecursionError:
        return 0
    found = _TEXT_START.search(text, max(0, text.rfind(bytes(messages[-1])))) if messages else None
    return 0 if found is None else found.end()


def differing_at(fields: Fields, names: Iterable[str], offset: int) -> tuple[Fields, int] | None:
    """Return a request that differs from this one at or just before `offset` in the text of its prompt fields `names`, and that place.

    The tokens that the two have in common are then those of the text before it. Return None if no string is there.
    """
    start = 0
    for name in [name for name in names if name in fields]:
        value = bytes(fields[name])
        if offset > start + len(value):
            start += len(value)
            continue
        for at in range(offset - start, max(0, offset - start - _MAX_STEPS), -1):
            marked = value[:at] + _MARK + value[at:]
            try:
                msgspec.json.decode(marked)
            except ValueError, RecursionError:
                continue
            return {**fields, name: msgspec.Raw(marked)}, start + at
        break
    return None
