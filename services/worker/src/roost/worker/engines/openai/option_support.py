"""Which options a server takes, as its refusals tell: some turn a request away for one that changes nothing, or call it otherwise. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from roost.cluster.errors import InvalidField, RoostError

# Each may be left out where it has that value (None: any), and the answer is the same: most only say what servers do anyway.
_SPARE: Final[Mapping[str, object]] = {
    "encoding_format": None,  # numbers are read as digits, too
    "stream_options": None,  # tokens are then counted here
    "temperature": 1.0,
    "top_p": 1.0,
}
_OTHER_NAMES: Final = {"max_tokens": "max_completion_tokens"}  # OpenAI's younger models know the second only
_TWICE: Final = ("repeat_penalty", "repetition_penalty")  # said by both names; a server that refuses one may know the other


class OptionsTaken:
    """State: the options that a server has refused by name, at one of its addresses."""

    def __init__(self) -> None:
        self._refused: set[str] = set()

    def fitted(self, body: Mapping[str, object]) -> Mapping[str, object]:
        """The same request, without what the server refuses."""
        if not self._refused:
            return body
        return {
            _OTHER_NAMES.get(name, name) if name in self._refused else name: value
            for name, value in body.items()
            if not (name in self._refused and _is_spare(name, body, self._refused))
        }

    def learn(self, body: Mapping[str, object], refusal: RoostError) -> bool:
        """Whether the server would take the same request, asked otherwise. `body` is what it was sent."""
        if not isinstance(refusal, InvalidField):
            return False
        named = {name for name in body.keys() - self._refused if re.search(rf"\b{name}\b", refusal.problem)}
        learned = {name for name in named if _is_spare(name, body, named) or _is_called_otherwise(name, refusal.problem)}
        self._refused |= learned
        return bool(learned)


def _is_spare(name: str, body: Mapping[str, object], refused: set[str]) -> bool:
    if name in _TWICE:
        return any(one in body and one not in refused for one in _TWICE)
    return name in _SPARE and _SPARE[name] in (None, body[name])


def _is_called_otherwise(name: str, problem: str) -> bool:
    """Whether the server advises the other name. That both stand there is not enough: vLLM names them where a number is too large."""
    return name in _OTHER_NAMES and re.search(rf"\buse\W+{_OTHER_NAMES[name]}\b", problem, re.IGNORECASE) is not None
