"""A process that reads a `CountQuery` from its input, and prints a lower bound on the prompt's tokens.

A model's tokenizer and chat template are foreign files, and a large tokenizer takes a second and much memory to load. So the worker
leaves both to this process.
"""

import re
import resource
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Final

import msgspec
lazy from jinja2.sandbox import ImmutableSandboxedEnvironment
lazy from tokenizers import Tokenizer

MAX_CPU_S: Final = 10
MAX_MEMORY_BYTES: Final = 2 * 2**30
MAX_CHARACTERS_PER_TOKEN: Final = 256  # the longest real tokens are runs of spaces
PIECE_CHARACTERS: Final = 32_768  # that are tokenized at a time, so that the count can stop at the limit
EDGE_TOKENS: Final = 8  # by which a piece may be shorter beside other text, with which its ends merge
SURE_SHARE: Final = 0.99  # of the count; a server's library may split some characters otherwise than the file says

_QUESTION: Final = {"role": "user", "content": "Why?"}
_ANSWER: Final = {"role": "assistant", "content": "So."}
_CALL: Final = {"id": "call00001", "type": "function", "function": {"name": "look", "arguments": {}}}
# For each role, the messages before and after one that it has said many turns ago.
_TRIALS: Final[dict[str, tuple[list[object], list[object]]]] = {
    "system": ([], [_QUESTION, _ANSWER, _QUESTION]),
    "user": ([], [_ANSWER, *[_QUESTION, _ANSWER] * 50, _QUESTION]),
    "assistant": ([_QUESTION], [*[_QUESTION, _ANSWER] * 50, _QUESTION]),
    "tool": ([_QUESTION, {"role": "assistant", "content": "", "tool_calls": [_CALL]}], [_ANSWER, _QUESTION] * 50),
}
_TOOL_FIELDS: Final = {"name": "look", "tool_call_id": _CALL["id"]}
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
    by_role: dict[str, list[str]] = {}
    for role, text in query.texts:
        by_role.setdefault(role, []).append(text.strip())
    texts = [text for role, said in by_role.items() for text in _kept(query.template, role, said)]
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


def _kept(template: str, role: str, texts: list[str]) -> list[str]:
    """Return those of a role's texts that a template puts whole into the prompt. It may drop the role, its reasoning or a long end."""
    if role not in _TRIALS:
        return texts
    before, after = _TRIALS[role]
    message = {"role": role, "content": "\n".join(texts), **(_TOOL_FIELDS if role == "tool" else {})}
    prompt = _rendered(template, [*before, message, *after])
    kept, start = [], 0
    for text in texts:
        for form in (text, _as_json(text)[1:-1]):
            if (found := prompt.find(form, start)) >= 0:
                kept.append(text)
                start = found + len(form)
                break
    return kept


def _rendered(template: str, messages: Sequence[object]) -> str:
    environment = ImmutableSandboxedEnvironment(trim_blocks=True, lstrip_blocks=True, extensions=["jinja2.ext.loopcontrols"])
    environment.filters["tojson"] = lambda value, *_, **__: _as_json(value)  # Jinja's own takes other arguments
    values = {"add_generation_prompt": True, "bos_token": "", "eos_token": "", "strftime_now": lambda _: ""}
    with suppress(Exception):  # a template may raise anything, also for a conversation that it does not accept
        return environment.from_string(_GENERATION_TAG.sub("", template)).render(messages=messages, **values)
    return ""


def _as_json(value: object) -> str:
    return msgspec.json.encode(value).decode()


if __name__ == "__main__":
    # Jinja's sandbox bounds neither loops nor the size of a string. macOS refuses a limit on memory.
    for kind, most in ((resource.RLIMIT_CPU, MAX_CPU_S), (resource.RLIMIT_DATA, MAX_MEMORY_BYTES)):
        with suppress(ValueError, OSError):
            resource.setrlimit(kind, (most, most))
    sys.stdout.write(str(least_tokens(msgspec.json.decode(sys.stdin.buffer.read(), type=CountQuery))))
