"""Find what a request needs of a model besides text, so that a group can skip the models that lack it. No IO."""

import re
from typing import Final

from roost.client.forwarding import Forward
from roost.cluster.chat import Chat
from roost.cluster.errors import InvalidField
from roost.relay.json_fields import split_object

# A content part of OpenAI's chats, Anthropic's messages or the Responses API. Within a string, the quotes would be escaped.
_PICTURE: Final = re.compile(rb'"type"\s*:\s*"(?:image_url|image|input_image)"')
_FILLED_LIST: Final = re.compile(rb"\[\s*\{")
_TOOL_FIELDS: Final = ("tools", "functions")


def has_pictures(prompt: Chat | Forward) -> bool:
    """Return whether any message holds a picture."""
    if isinstance(prompt, Forward):
        return _PICTURE.search(prompt.prompt_start) is not None
    return any(_PICTURE.search(message.more.encode("utf-8", "replace")) for message in prompt.messages)


def has_tools(prompt: Chat | Forward) -> bool:
    """Return whether the request offers the model at least one tool."""
    if isinstance(prompt, Chat):
        return any(map(prompt.option_values().get, _TOOL_FIELDS))
    try:
        fields = split_object(prompt.http.body)
    except InvalidField:  # a form, or tensors
        return False
    return any(_FILLED_LIST.match(memoryview(fields[name])) for name in _TOOL_FIELDS if name in fields)
