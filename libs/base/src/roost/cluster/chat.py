"""Validated chat messages and options, as an engine without an HTTP server gets them."""

import json
from dataclasses import dataclass
from typing import Final

from roost.cluster.errors import InvalidField

MAX_CHAT_BYTES: Final = 8 * 1024 * 1024  # like a prompt: half of the gRPC message limit
MAX_MESSAGES: Final = 10_000  # bounds the work of the chat template
MAX_ROLE: Final = 64


def check_messages(count: int, field: str = "messages") -> None:
    """Raise InvalidField if the message count is out of range. Call it before parsing the messages, which can be slow."""
    if not 1 <= count <= MAX_MESSAGES:
        raise InvalidField(field, f"must be 1-{MAX_MESSAGES} (got {count})")


@dataclass(frozen=True, slots=True)
class ChatMessage:
    """One chat message. Raises InvalidField.

    `more` is a JSON object with further OpenAI message fields (name, tool_calls, multi-part content), or empty. It overrides `role` and
    `content`.
    """

    role: str
    content: str = ""
    more: str = ""

    def __post_init__(self) -> None:
        if not 1 <= len(self.role) <= MAX_ROLE:
            raise InvalidField("messages.role", f"must have 1-{MAX_ROLE} characters, such as user (has {len(self.role)})")
        json_object(self.more, "messages")

    def kinds_beside_text(self) -> list[object]:
        """Return the types of the message's content parts that are not text."""
        content = self.as_object()["content"] if "content" in self.more else ""
        kinds = [part.get("type") if isinstance(part, dict) else None for part in content] if isinstance(content, list) else []
        return [kind for kind in kinds if kind != "text"]

    def as_object(self) -> dict[str, object]:
        """Return the message in OpenAI API form."""
        return {"role": self.role, "content": self.content, **json_object(self.more, "messages")}


@dataclass(frozen=True, slots=True)
class Chat:
    """A conversation to complete. Raises InvalidField.

    `options` is a JSON object of further chat API parameters (tools, response_format), or empty. Engines without a chat API reject them.
    """

    messages: tuple[ChatMessage, ...]
    options: str = ""

    def __post_init__(self) -> None:
        check_messages(len(self.messages))
        size_bytes = len(self.options) + sum(_bytes_of(message.content) + len(message.more) for message in self.messages)
        if size_bytes > MAX_CHAT_BYTES:
            raise InvalidField("messages", f"total {size_bytes} bytes; at most {MAX_CHAT_BYTES} (8 MiB) are allowed")

    @property
    def text(self) -> str:
        """The content of all messages, joined by newlines."""
        return "\n".join(message.content for message in self.messages)

    def as_objects(self) -> list[dict[str, object]]:
        """Return the messages in OpenAI API form."""
        return [message.as_object() for message in self.messages]

    def option_values(self) -> dict[str, object]:
        """Return the extra chat API parameters in `options`, such as tools, as a dict."""
        return json_object(self.options, "options")

    def refuse_all_but_text(self, engine: str) -> None:
        """Raise InvalidField if the chat has options (such as tools) or non-text content. Used by engines that have no chat API.

        A chat template would otherwise render an image as its URL.
        """
        for name in self.option_values():
            raise InvalidField(name, f"is not supported by the {engine} engine; remove it, or use a model whose server supports it")
        for at, message in enumerate(self.messages):
            for kind in message.kinds_beside_text():
                problem = f"has a part of type {kind!r:.80}; the {engine} engine supports only text, so use another model"
                raise InvalidField(f"messages[{at}].content", problem)


Prompt = str | Chat


def text_of_prompt(prompt: Prompt) -> str:
    """Return the text of a prompt or chat, without any chat template markup."""
    return prompt.text if isinstance(prompt, Chat) else prompt


def json_object(text: str, field: str) -> dict[str, object]:
    """Parse a JSON object; an empty string gives an empty dict. Raises InvalidField, which names the request field `field`."""
    if not text:
        return {}
    try:
        value = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise InvalidField(field, f"is not JSON: {error}") from None
    if not isinstance(value, dict):
        raise InvalidField(field, f"must be a JSON object (got {text[:40]!r})")
    return value


def _bytes_of(text: str) -> int:
    return len(text) if len(text) > MAX_CHAT_BYTES else len(text.encode("utf-8", "replace"))
