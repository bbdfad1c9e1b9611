"""Have a llama.cpp server count the tokens of a request's prompt."""

from typing import Any, Final, NamedTuple

from msgspec import Raw

from roost.cluster.values import table
from roost.relay.json_fields import Fields, join_object, raw
from roost.relay.routes import APPLY_TEMPLATE, CHAT, INFILL, TOKENIZE
from roost.worker.conversations.matching import common_prefix_length
from roost.worker.engines.slots.calls import SlotCalls
from roost.worker.engines.upstream.generation_body import prompts_of
from roost.worker.engines.upstream.sse import token_count

MEDIA_TOKENS: Final = 1024  # for each picture or recording, if the server cannot count them
SPECIAL_TOKENS: Final = 2  # around a prompt
INFILL_TOKENS: Final = 64  # for the marks between the parts of an infill
# A quote inside a JSON string is escaped, so a text cannot match these.
_MEDIA_KEYS: Final = (b'"image_url"', b'"input_audio"', b'"input_video"', b'"multimodal_data"')
_COUNT_PATH: Final = f"{CHAT.path}/input_tokens"


class CountedPrompt(NamedTuple):
    """The length of a request's longest prompt. `text` is a chat after its template, and `ids` are those of a prompt that is all text."""

    tokens: int
    text: str = ""
    ids: tuple[int, ...] = ()


def count_media(fields: Fields) -> int:
    """Return at least the number of pictures and recordings in a request."""
    prompt = bytes(memoryview(fields.get("messages") or fields.get("prompt") or Raw()))
    return sum(prompt.count(key + b":") + prompt.count(key + b" :") for key in _MEDIA_KEYS)


async def count_prompt(calls: SlotCalls, path: str, fields: Fields) -> CountedPrompt | None:
    """Count a request's prompt. Return None if the server rejects the request or does not answer."""
    media = count_media(fields)
    if path == CHAT.path:
        return await _count_chat(calls, fields, media)
    if path == INFILL.path:  # its JSON text has more tokens than llama.cpp makes of it
        text = b"".join(memoryview(fields[name]) for name in INFILL.prompt_fields if name in fields)
        counted = await _count_text(calls, text.decode(errors="replace"))
        return None if counted is None else CountedPrompt(counted.tokens + INFILL_TOKENS)
    longest = CountedPrompt(0)
    for prompt in sorted(prompts_of(fields), key=_size_of, reverse=True):
        if _size_of(prompt) + SPECIAL_TOKENS <= longest.tokens:
            break
        counted = await _count_text(calls, table(prompt).get("prompt_string", prompt))
        if counted is None:
            return None
        longest = max(longest, counted)
    return CountedPrompt(longest.tokens + media * MEDIA_TOKENS) if media else longest


async def common_ids(calls: SlotCalls, path: str, fields: Fields, other_fields: Fields) -> tuple[int, ...]:
    """Return the tokens that the prompts of two requests start with, but never the whole of the first. Return () on failure."""
    own = await count_prompt(calls, path, fields)
    other = await count_prompt(calls, path, other_fields)
    if own is None or other is None:
        return ()
    return own.ids[: common_prefix_length(own.ids[:-1], other.ids)]


async def _count_chat(calls: SlotCalls, fields: Fields, media: int) -> CountedPrompt | None:
    body = join_object(fields)
    text = (await calls.query(APPLY_TEMPLATE.path, body)).get("prompt")
    if not isinstance(text, str):
        return None
    if media and (tokens := token_count((await calls.query(_COUNT_PATH, body)).get("input_tokens"))) > 0:
        return CountedPrompt(tokens, text)
    counted = await _count_text(calls, text)
    if counted is None:
        return None
    return CountedPrompt(counted.tokens + media * MEDIA_TOKENS, text, () if media else counted.ids)


async def _count_text(calls: SlotCalls, content: object) -> CountedPrompt | None:
    body = join_object({"content": raw(content), "add_special": raw(True), "parse_special": raw(True)})
    ids = (await calls.query(TOKENIZE.path, body)).get("tokens")
    return CountedPrompt(len(ids), ids=tuple(ids)) if isinstance(ids, list) else None


def _size_of(prompt: Any) -> int:
    return len(raw(prompt))
