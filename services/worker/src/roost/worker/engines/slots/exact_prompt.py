"""Make the prompt of a continued chat the text that the model has generated.

llama.cpp renders a begun message by rules of its own. It always opens a block of reasoning, also in a response that had none, and for
some templates it doubles the reasoning's last newline. No field of a request prevents the first. So a chat template that knows of
reasoning gets a hook, through which the worker can end the prompt itself. Without the variable, the hook changes nothing.
"""

import re
from typing import Final

from msgspec import Raw

from roost.infra.gguf.header import CHAT_TEMPLATE, Header
from roost.relay.json_fields import Fields, join_object, raw, value_of
from roost.relay.routes import APPLY_TEMPLATE
from roost.worker.engines.slots.calls import SlotCalls
from roost.worker.engines.upstream.continuation import begun_message, continue_chat, without_continuation
from roost.worker.engines.upstream.segments import SegmentedResponse

_VARIABLE: Final = "roost_continued"
_REASONING: Final = re.compile("think|channel", re.IGNORECASE)
# A continuation is rendered without `add_generation_prompt`. What that flag adds is shown only to llama.cpp's parser.
_BEFORE: Final = (
    "{% if roost_continued is defined %}"
    "{% set roost_is_for_parser = add_generation_prompt is defined and add_generation_prompt %}{% set add_generation_prompt = true %}"
    "{% endif %}"
)
_AFTER: Final = (
    "{% if roost_continued is defined %}"
    "{{ roost_continued.text }}{% if roost_is_for_parser %}{{ roost_continued.parsed }}{% endif %}"
    "{% endif %}"
)


def with_hook(template: str) -> str:
    """Return a chat template with the hook, or "" if it needs none or whitespace at its ends would change."""
    body = template.removesuffix("\n")  # as Jinja does
    if body.rstrip().endswith(("-%}", "-}}")):
        body = body.rstrip()
    if not _REASONING.search(body) or body != body.strip():
        return ""
    return _BEFORE + body + _AFTER


def hooked_file_template(header: Header) -> str:
    """Return the template to use instead of a file's own, or "". llama.cpp would then ignore a second one that the file has for tools."""
    if f"{CHAT_TEMPLATE}.tool_use" in header.metadata:
        return ""
    return with_hook(str(header.metadata.get(CHAT_TEMPLATE, "")))


async def exact_fields(calls: SlotCalls, response: SegmentedResponse) -> Fields | None:
    """Return the fields with which a chat goes on from what it has generated, or None if llama.cpp's own way is the best."""
    content, reasoning = response.sent_text
    fields = response.request.fields
    if response.is_failover:
        fields, earlier = without_continuation(fields)
        content = earlier + content
    if not content or begun_message(fields) is not None:
        return None
    own_prompt = await _render(calls, _continued(fields, content, reasoning))
    if reasoning:
        is_doubled = reasoning.endswith("\n") and f"{reasoning}\n" in own_prompt[-2 * (len(reasoning) + len(content)) - 256 :]
        return _continued(fields, content, reasoning[:-1]) if is_doubled else None
    if not (response.began_with_text or response.is_failover):  # the model has generated tags before it
        return None
    first_prompt = await _render(calls, fields)
    exact_prompt = first_prompt + content
    if own_prompt == exact_prompt or (response.is_failover and not await _begins_with_text(calls, fields, first_prompt)):
        return None
    hooked = _continued(fields, "", "")
    history = await _render(calls, hooked)
    hooked = _with_argument(hooked, _VARIABLE, {"text": content, "parsed": own_prompt.removeprefix(history)})
    return hooked if own_prompt.startswith(history) and await _render(calls, hooked) == exact_prompt else None


async def _begins_with_text(calls: SlotCalls, fields: Fields, first_prompt: str) -> bool:
    """Return whether a model's text follows a chat's prompt without a tag. After a failover, only the template can tell.

    It must write a finished answer that way. And reasoning must not be turned on, since the model would have begun with an empty block.
    """
    turn = [{"role": "assistant", "content": _VARIABLE}, {"role": "user", "content": "Thanks"}]
    later = {**fields, "messages": raw([*(value_of(fields, "messages", list[Raw]) or ()), *turn])}
    if not (await _render(calls, later)).startswith(first_prompt + _VARIABLE):
        return False
    return await _render(calls, _with_argument(fields, "enable_thinking", value=False)) == first_prompt


def _with_argument(fields: Fields, name: str, value: object) -> Fields:
    arguments = value_of(fields, "chat_template_kwargs", dict) or {}
    return {**fields, "chat_template_kwargs": raw({**arguments, name: value})}


def _continued(fields: Fields, content: str, reasoning: str) -> Fields:
    continued = dict(fields)
    continue_chat(continued, content, reasoning)
    return continued


async def _render(calls: SlotCalls, fields: Fields) -> str:
    return str((await calls.query(APPLY_TEMPLATE.path, join_object(fields))).get("prompt", ""))
