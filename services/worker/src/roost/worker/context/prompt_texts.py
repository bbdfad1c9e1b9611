"""Find the texts that a request's prompt is made of, in every API's form. No IO.

The result serves a lower bound on the prompt's length, so it leaves out whatever a server or a chat template may drop: reasoning, tool
definitions and calls, and a system message that is not the first.
"""

from collections.abc import Iterator
from itertools import zip_longest
from typing import Final

from roost.cluster.prefix import TOKEN_BYTES
from roost.cluster.values import Table, array, table
from roost.relay.routes import CHAT, COMPLETIONS, LLAMA_COMPLETION, MESSAGES, RESPONSES
from roost.worker.engines.upstream.request_body import UpstreamBody

LAST: Final = "last"  # in place of a role: a plain prompt or a user's last message, which no template drops
_TEXT_TYPES: Final = ("text", "input_text", "output_text")
# With these, a server cuts the prompt or takes it from elsewhere.
_OTHER_PROMPT_FIELDS: Final = ("truncate_prompt_tokens", "kv_transfer_params", "input_ids", "prompt_embeds", "chat_template")
_MAX_CONTAINERS: Final = 500_000  # of a body that is parsed, since each takes up to 100 times its bytes
_REASONING_END: Final = "</think>"

RoleText = tuple[str, str]


def takes_whole_prompt(request: UpstreamBody) -> bool:
    """Return whether a request lets its server neither shorten nor replace its prompt."""
    return not any(map(request.is_set, _OTHER_PROMPT_FIELDS)) and request.given("truncation") in (None, "disabled")


def token_ids_in(request: UpstreamBody) -> int:
    """Return the length of a completion's longest prompt that consists of token ids, or 0."""
    if request.route not in (COMPLETIONS, LLAMA_COMPLETION):
        return 0
    prompts = request.field("prompt", list[list[int]]) or [request.field("prompt", list[int]) or []]
    return max(map(len, prompts))


def texts_in(request: UpstreamBody) -> list[RoleText]:
    """Return the prompt's texts with their roles. Of several prompts, return the longest."""
    route, body = request.route, request.http.body
    if body.count(b"{") + body.count(b"[") > _MAX_CONTAINERS:
        return []
    if route in (COMPLETIONS, LLAMA_COMPLETION):
        prompts = request.field("prompt", list[str]) or [request.field("prompt", str) or ""]
        return [(LAST, max(prompts, key=len))]
    if route is CHAT:
        messages = array(request.given("messages"))
        first = table(messages[0]) if messages else {}
        system = _texts_of(first.get("content"))[:1] if first.get("role") == "system" else []  # some templates take one part
    elif route is MESSAGES:
        messages, system = array(request.given("messages")), _texts_of(request.given("system"))
    elif route is RESPONSES:
        given = request.given("input")
        messages = [{"role": "user", "content": given}] if isinstance(given, str) else array(given)
        system = _texts_of(request.given("instructions"))
    else:
        return []
    texts = [("system", text) for text in system]
    turns = [table(message) for message in messages]
    for message, following in zip_longest(turns, turns[1:]):
        texts += _turn_texts(message, following)
    return texts


def looks_longer(texts: list[RoleText], tokens: int) -> bool:
    """Return whether texts probably have this many tokens: by their bytes, or by their words and digits."""
    joined = " ".join([text for _, text in texts]).encode(errors="replace")
    if len(joined) >= TOKEN_BYTES * tokens:
        return True
    without_digits = joined.translate(None, b"0123456789")
    return len(joined) - len(without_digits) + len(without_digits.split()) >= tokens


def _turn_texts(message: Table, following: Table | None) -> Iterator[RoleText]:
    role, content = message.get("role"), message.get("content")
    blocks = [table(block) for block in array(content)]
    if role == "user":
        yield from [(LAST if following is None else "user", text) for text in _texts_of(content)]
        yield from [("tool", text) for block in blocks if block.get("type") == "tool_result" for text in _texts_of(block.get("content"))]
    elif role == "tool":
        yield from [("tool", text) for text in _texts_of(content)]
    elif message.get("type") == "function_call_output":
        yield from [("tool", text) for text in _texts_of(message.get("output"))]
    elif role == "assistant" and following is not None and following.get("role") == "user":
        # Some templates take the text beside a tool call for reasoning.
        calls_tool = message.get("tool_calls") or any(block.get("type") == "tool_use" for block in blocks)
        if not calls_tool:
            yield "assistant", "".join(_texts_of(content)).rpartition(_REASONING_END)[2]


def _texts_of(content: object) -> list[str]:
    if isinstance(content, str):
        return [content]
    parts = [table(part) for part in array(content)]
    return [text for part in parts if part.get("type") in _TEXT_TYPES and isinstance(text := part.get("text"), str)]
