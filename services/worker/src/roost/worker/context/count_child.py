"""A process that reads a `CountQuery` from its input, and prints a lower bound on the prompt's tokens.

A model's tokenizer and chat template are foreign files, and a large tokenizer takes a second and much memory to load. So the worker
leaves both to this process.
"""

import re
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import msgspec
lazy from jinja2.sandbox import ImmutableSandboxedEnvironment
lazy from tokenizers import Tokenizer

MAX_CHARACTERS_PER_TOKEN: Final = 256  # the longest real tokens are runs of spaces
PIECE_CHARACTERS: Final = 32_768  # that are tokenized at a time, so that the count can stop at the limit
EDGE_TOKENS: Final = 8  # by which a piece may be shorter beside other text, with which its ends merge
SURE_SHARE: Final = 0.99  # of the count; a server's library may split some characters otherwise than the file says

_MARK: Final = "Zq7Mark"
_QUESTION: Final = {"role": "user", "content": "Why?"}
_ANSWER: Final = {"role": "assistant", "content": "So."}
_CALL: Final = {"id": "call00001", "type": "function", "function": {"name": "look", "arguments": {}}}
# For each role, a conversation in which it has said _MARK some turns ago.
_TRIALS: Final = {
    "system": [{"role": "system", "content": _MARK}, _QUESTION, _ANSWER, _QUESTION],
    "user": [{"role": "user", "content": _MARK}, _ANSWER, *[_QUESTION, _ANSWER] * 50, _QUESTION],
    "assistant": [_QUESTION, {"role": "assistant", "content": _MARK}, *[_QUESTION, _ANSWER] * 50, _QUESTION],
    "tool": [
        _QUESTION,
        {"role": "assistant", "content": "", "tool_calls": [_CALL]},
        {"role": "tool", "content": _MARK, "name": "look", "tool_call_id": _CALL["id"]},
        *[_ANSWER, _QUESTION] * 50,
    ],
}
_GENERATION_TAG: Final = re.compile(r"\{%-?\s*(?:end)?generation\s*-?%\}")  # marks the output for training


class CountQuery(msgspec.Struct):
    """A prompt's `texts`, each with its role. Counting stops at `limit`.

    `template` is the model's chat template, and `tokenizer` the path of its tokenizer.json. Either is "" if it is unknown.
    """

    texts: list[tuple[str, str]]
    limit: int
    template: str = ""
    tokenizer: str = ""


def least_tokens(query: CountQuery) -> int:
    """Return the tokens of those texts that the template is seen to keep."""
    dropped = {role for role in _TRIALS.keys() & {role for role, _ in query.texts} if not _keeps(query.template, role)}
    texts = [text.strip() for role, text in query.texts if role not in dropped]
    if not query.tokenizer:
        return sum(map(len, texts)) // MAX_CHARACTERS_PER_TOKEN
    tokenizer = Tokenizer.from_file(query.tokenizer).compile()
    return _count(texts, query.limit, lambda text: len(tokenizer.encode(text, add_special_tokens=False, padding=None, truncation=None).ids))


def _count(texts: Iterable[str], limit: int, tokens_of: Callable[[str], int]) -> int:
    tokens = 0
    for piece in (text[at : at + PIECE_CHARACTERS] for text in texts for at in range(0, len(text), PIECE_CHARACTERS)):
        tokens += max(0, tokens_of(piece) - EDGE_TOKENS)
        if SURE_SHARE * tokens >= limit:
            break
    return int(SURE_SHARE * tokens)


def _keeps(template: str, role: str) -> bool:
    """Return whether a template puts an earlier message of this role into the prompt."""
    environment = ImmutableSandboxedEnvironment(trim_blocks=True, lstrip_blocks=True, extensions=["jinja2.ext.loopcontrols"])
    environment.filters["tojson"] = lambda value, *_, **__: msgspec.json.encode(value).decode()  # Jinja's own takes other arguments
    values = {"add_generation_prompt": True, "bos_token": "", "eos_token": "", "strftime_now": lambda _: ""}
    with suppress(Exception):  # a template may raise anything, also for a conversation that it does not accept
        return _MARK in environment.from_string(_GENERATION_TAG.sub("", template)).render(messages=_TRIALS[role], **values)
    return False


if __name__ == "__main__":
    sys.stdout.write(str(least_tokens(msgspec.json.decode(sys.stdin.buffer.read(), type=CountQuery))))
