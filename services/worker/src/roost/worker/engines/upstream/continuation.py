"""Rewrite a request so that a server continues the output so far: after a failover, or after a pause on this worker. No IO."""

from typing import Any

import msgspec
from msgspec import Raw

from roost.relay.json_fields import Fields, raw, value_of


def continue_chat(fields: Fields, content: str, reasoning: str = "") -> None:
    """End a chat with the assistant's message so far. If the request had begun that message, the output is added to it."""
    messages: list[Any] = list(value_of(fields, "messages", list[Raw]) or ())
    message = begun_message(fields)
    if message is None:
        message = {"role": "assistant"}
    else:
        messages.pop()
    message["content"] = (message.get("content") or "") + content
    if reasoning:
        message["reasoning_content"] = (message.get("reasoning_content") or "") + reasoning
    fields["messages"] = raw([*messages, message])
    fields["continue_final_message"] = raw(True)
    fields["add_generation_prompt"] = raw(False)


def without_continuation(fields: Fields) -> tuple[Fields, str]:
    """Undo `continue_chat` for a chat that had not begun the assistant's message. Return the chat, and the text that it had."""
    earlier = begun_message(fields) or {}
    first = {name: value for name, value in fields.items() if name not in ("continue_final_message", "add_generation_prompt")}
    first["messages"] = raw((value_of(fields, "messages", list[Raw]) or [])[:-1])
    return first, str(earlier.get("content", ""))


def begun_message(fields: Fields) -> dict[str, Any] | None:
    """Return a chat's last message if it is the assistant's."""
    messages = value_of(fields, "messages", list[Raw])
    last = value_of({"last": messages[-1]}, "last", dict) if messages else None
    return last if last and last.get("role") == "assistant" else None


def continue_prompt(fields: Fields, text: str) -> None:
    """Append the output so far to a prompt that is one text."""
    fields["prompt"] = raw(msgspec.json.decode(fields["prompt"], type=str) + text)
