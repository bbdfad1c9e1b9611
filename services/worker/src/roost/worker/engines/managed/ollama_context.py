"""Build a test request (probe) that finds out whether a request fits Ollama's context window.

Ollama's OpenAI routes silently drop the start of a prompt that is too long, and drop old tokens when the output fills the context. Only
its native routes can reject instead. The probe is the same prompt on the native route, for 1 token. Its prefill stays in Ollama's prompt
cache, so the request itself does not repeat it.
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from roost.relay.routes import CHAT, COMPLETIONS, EMBEDDINGS
from roost.worker.engines.managed.endpoints import ControlCall

TEMPLATE_TOKENS: Final = 1024  # allowed for the chat template and a system prompt that is stored with the model
SPECIAL_TOKENS: Final = 8  # that a tokenizer adds to an embedding input

Json = Mapping[str, Any]


def may_overflow(path: str, body_bytes: int, max_tokens: int, context_tokens: int) -> bool:
    """Return whether a request might exceed the context window, assuming the worst case of 1 token per byte of its body.

    A `max_tokens` of 0 means unlimited output.
    """
    if path == EMBEDDINGS.path:
        return body_bytes + SPECIAL_TOKENS > context_tokens
    return path in (CHAT.path, COMPLETIONS.path) and body_bytes + TEMPLATE_TOKENS + (max_tokens or context_tokens) > context_tokens


def probe_for(path: str, body: Json, context_tokens: int) -> ControlCall | None:
    """Build a 1-token request for Ollama's native API that tests whether an OpenAI request fits the context window.

    Return None if no test is needed or `body` is invalid.
    """
    common = {"model": body["model"], "truncate": False}
    generation = {**common, "stream": False, "options": {"num_predict": 1}}
    with suppress(LookupError, TypeError, ValueError, AttributeError):
        if path == CHAT.path:
            return ControlCall(
                "/api/chat", {**generation, "messages": [_message(one) for one in body["messages"]], "tools": body.get("tools")}
            )
        if path == COMPLETIONS.path:
            return ControlCall("/api/generate", {**generation, "prompt": body["prompt"], "suffix": body.get("suffix") or ""})
        inputs = [body["input"]] if isinstance(body["input"], str) else body["input"]
        if long := [text for text in inputs if len(text.encode(errors="replace")) + SPECIAL_TOKENS > context_tokens]:
            return ControlCall("/api/embed", {**common, "input": long})
    return None


def _message(message: Json) -> Json:
    content = message.get("content") or ""
    parts = [{"text": content}] if isinstance(content, str) else content
    urls = [url if isinstance(url := part["image_url"], str) else url["url"] for part in parts if "image_url" in part]
    calls = [call["function"] for call in message.get("tool_calls") or ()]
    return {
        "role": message["role"],
        "content": "\n\n".join(part["text"] for part in parts if "text" in part),
        "thinking": message.get("reasoning") or "",
        "images": [url.partition(",")[2] for url in urls],
        "tool_calls": [{"function": {"name": call["name"], "arguments": json.loads(call["arguments"])}} for call in calls],
    }
