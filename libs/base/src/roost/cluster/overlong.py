"""Recognize the error for a prompt that exceeds the context. Most model servers have no code for it."""

import re
from typing import Final

SERVER_SAYS_TOO_LONG: Final = re.compile(
    r"context (length|size|window)|(prompt|input|messages?)\b[^.]{0,40} too (long|large)|too many (input )?tokens|maximum model length",
    re.IGNORECASE,
)
_PROMPT_FIELDS: Final = ("prompt", "messages", "input")


def is_overlong(field: str, problem: str) -> bool:
    """Return whether a worker's InvalidField is about the prompt's length. Workers send it without a reason of its own."""
    if problem.startswith("the server returned"):
        return SERVER_SAYS_TOO_LONG.search(problem) is not None
    return field in _PROMPT_FIELDS and "context" in problem
