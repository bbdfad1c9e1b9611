"""Learn from a server's errors which request options it rejects, and omit or rename those that do not affect the output. No IO.

One client's bad request must change nothing for the others. An error can quote any word that a client has sent, so a rejection is
remembered only if the error named no other option and the retry succeeded. It then applies only to the value that was rejected.
"""

import re
from collections import deque
from collections.abc import Mapping
from typing import Final

MAX_REMEMBERED: Final = 64  # per route; the oldest is forgotten first
MAX_VALUE_CHARACTERS: Final = 200
# Each option can be omitted without changing the output if it has this value (None: any value).
_DISPENSABLE: Final[Mapping[str, object]] = {
    "encoding_format": None,  # float arrays are accepted too
    "stream_options": None,  # Roost then counts the tokens itself
    "temperature": 1.0,
    "top_p": 1.0,
}
_OTHER_NAMES: Final = {"max_tokens": "max_completion_tokens"}  # newer OpenAI models accept only the second name
_SYNONYMS: Final = ("repeat_penalty", "repetition_penalty")  # both are sent; a server that rejects one may accept the other
_WORDS: Final = {"stream_options": "stream_options|include_usage"}  # by which an error may name an option
_LEARNABLE: Final = frozenset({*_DISPENSABLE, *_OTHER_NAMES, *_SYNONYMS})


class RejectedOptions:
    """The options that one route of a model server is known to reject."""

    def __init__(self) -> None:
        self._known: deque[tuple[str, str]] = deque(maxlen=MAX_REMEMBERED)

    def names_in(self, options: Mapping[str, object]) -> set[str]:
        """Return the names of the `options` that the server rejects."""
        return {name for name in options.keys() & _LEARNABLE if _key(name, options) in self._known} if self._known else set()

    def remember(self, name: str, options: Mapping[str, object]) -> None:
        """Record that the server rejects the option `name` with the value that it has in `options`."""
        if (key := _key(name, options)) not in self._known and len(key[1]) <= MAX_VALUE_CHARACTERS:
            self._known.append(key)


class OptionTrial:
    """One request's attempts to find which of its `options` the server accepts. Call `succeeded` once it has accepted the request."""

    def __init__(self, rejected: RejectedOptions, options: Mapping[str, object]) -> None:
        self._rejected = rejected
        self._options = options
        self._avoided = rejected.names_in(options)
        self._unconfirmed: list[str] = []

    @property
    def options(self) -> Mapping[str, object]:
        """The options for the next attempt."""
        if not (avoided := self._avoided):
            return self._options
        return {
            _OTHER_NAMES.get(name, name) if name in avoided else name: value
            for name, value in self._options.items()
            if not (name in avoided and _is_dispensable(name, self._options, avoided))
        }

    def should_retry(self, problem: str) -> bool:
        """Take the message with which the server called the request invalid. Return whether `options` has changed because of it."""
        sent = self.options
        named = {name for name in (sent.keys() & _LEARNABLE) - self._avoided if re.search(rf"\b({_WORDS.get(name, name)})\b", problem)}
        blamed = {name for name in named if _is_dispensable(name, sent, named) or _recommends_other_name(name, problem)}
        self._avoided |= blamed
        if len(blamed) == 1:
            self._unconfirmed += blamed
        return bool(blamed)

    def succeeded(self) -> None:
        """Remember the rejections that the success confirms, so that later requests avoid them."""
        while self._unconfirmed:
            self._rejected.remember(self._unconfirmed.pop(), self._options)


def _key(name: str, options: Mapping[str, object]) -> tuple[str, str]:
    return name, "" if name in _OTHER_NAMES else repr(options[name])  # a new name keeps the value, so it suits any


def _is_dispensable(name: str, body: Mapping[str, object], rejected: set[str]) -> bool:
    if name in _SYNONYMS:
        return any(one in body and one not in rejected for one in _SYNONYMS)
    return name in _DISPENSABLE and _DISPENSABLE[name] in (None, body[name])


def _recommends_other_name(name: str, problem: str) -> bool:
    """Return whether the server's error says to rename the option `name`, such as max_tokens to max_completion_tokens."""
    # vLLM's range errors mention both names without recommending either.
    return name in _OTHER_NAMES and re.search(rf"\buse\W+{_OTHER_NAMES[name]}\b", problem, re.IGNORECASE) is not None
