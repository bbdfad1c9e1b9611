"""Rearrange a conversation's system text, so that every chat template accepts it and the prompt's prefix stays cacheable. No IO.

Many templates take one system message, at the top. System text before the first turn is merged into that message. Later system text becomes
user text where it stands: moving it to the top would change the prefix of the whole conversation each time a client adds some.
"""

import re
from itertools import takewhile
from typing import Any, Final

import msgspec
from msgspec import Raw, Struct

from roost.cluster.errors import InvalidField
from roost.relay.json_fields import Fields, join_object, raw, repaired, split_object, value_of

SYSTEM_ROLES: Final = ("system", "developer")
MAX_JSON_OBJECTS: Final = 500_000  # of a body that is rearranged; a parsed object takes up to 100 times its bytes
_BILLING: Final = "x-anthropic-billing-header:"  # Claude Code starts its system prompt with this line, which has a hash of the request
_BILLING_LINE: Final = re.compile(rf"^[ \t]*{_BILLING}.*\n*", re.MULTILINE)
_SYSTEM_TURN: Final = re.compile(rb'"role"\s*:\s*"system"')

_Message = dict[str, Any]


def with_one_system_message(messages: list[_Message]) -> list[_Message]:
    """Return OpenAI chat messages of which only the first may be a system message, and in which no user message follows another."""
    turns = [message for message in messages if message["role"] not in SYSTEM_ROLES or message["content"]] or messages
    leading = list(takewhile(lambda message: message["role"] in SYSTEM_ROLES, turns))
    runs = [leading] if leading else []  # each becomes one message
    late: list[_Message] = []  # waits for the end of the tool results, which must directly follow their calls
    for message in turns[len(leading) :]:
        if message["role"] in SYSTEM_ROLES:
            late.append(message)
        elif message["role"] == "user":
            _add_user_text(runs, [*late, message])
            late = []
        else:
            if late and message["role"] != "tool":
                _add_user_text(runs, late)
                late = []
            runs.append([message])
    if late:
        _add_user_text(runs, late)
    merged = []
    for run in runs:
        role = run[0]["role"]
        if run is leading:
            role = "system"
        elif role in SYSTEM_ROLES:
            role = "user"
        merged.append(_merged(run, role))
    return merged


def _add_user_text(runs: list[list[_Message]], messages: list[_Message]) -> None:
    """Add messages to the user's turn at the end of `runs`, or as a new one. Some templates require roles to alternate."""
    if runs and runs[-1][-1]["role"] == "user":
        runs[-1] += messages
    else:
        runs.append(messages)


def _merged(run: list[_Message], role: str) -> _Message:
    merged = {**run[0], "role": role}
    return merged if len(run) == 1 else {**merged, "content": _joined([message["content"] for message in run])}


def _joined(contents: list[Any]) -> Any:
    if all(isinstance(content, str) for content in contents):
        return "\n\n".join(contents)
    return [part for content in contents for part in ([{"type": "text", "text": content}] if isinstance(content, str) else content)]


class _AnthropicTurn(Struct, gc=False):
    role: str
    content: str | list[Fields]


def with_plain_system_prompt(body: bytes) -> bytes:
    """Return an Anthropic Messages request without `system` turns and without Claude Code's billing line.

    A body that has neither, or is invalid, is returned unchanged.
    """
    has_system_turn = _SYSTEM_TURN.search(body) is not None
    if not (has_system_turn or _BILLING.encode() in body) or body.count(b"{") > MAX_JSON_OBJECTS:
        return body
    try:
        fields = split_object(repaired(body))
        system = _system_blocks(msgspec.json.decode(fields.get("system", b"null"), type=str | list[Fields] | None) or [])
        if has_system_turn:
            leading, turns = _without_system_turns(msgspec.json.decode(fields["messages"], type=list[_AnthropicTurn]))
            system, fields["messages"] = system + leading, raw(turns)
    except InvalidField, KeyError, msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return body
    fields.pop("system", None)
    return join_object({**fields, "system": raw(system)} if system else fields)


def _without_system_turns(turns: list[_AnthropicTurn]) -> tuple[list[Fields], list[_AnthropicTurn]]:
    """Return the blocks of the system turns that precede all others, and the other turns with later system text in the user's turn."""
    leading: list[Fields] = []
    runs: list[list[_AnthropicTurn]] = []  # each becomes one turn
    for turn in turns:
        if turn.role == "system":
            blocks = _system_blocks(turn.content)
            if not (runs and blocks):
                leading += blocks
                continue
            turn = _AnthropicTurn("user", blocks)  # noqa: PLW2901
        if runs and runs[-1][0].role == turn.role == "user":
            runs[-1].append(turn)
        else:
            runs.append([turn])
    return leading, [run[0] if len(run) == 1 else _user_turn(run) for run in runs]


def _user_turn(turns: list[_AnthropicTurn]) -> _AnthropicTurn:
    blocks = [block for turn in turns for block in _blocks(turn.content)]
    return _AnthropicTurn("user", sorted(blocks, key=lambda block: value_of(block, "type", str) != "tool_result"))  # results come first


def _system_blocks(content: str | list[Fields]) -> list[Fields]:
    kept = []
    for block in _blocks(content):
        if (text := value_of(block, "text", str)) is None:
            kept.append(block)
        elif text := _BILLING_LINE.sub("", text):
            kept.append({**block, "text": raw(text)})
    return kept


def _blocks(content: str | list[Fields]) -> list[Fields]:
    return [{"type": Raw(b'"text"'), "text": raw(content)}] if isinstance(content, str) else content
