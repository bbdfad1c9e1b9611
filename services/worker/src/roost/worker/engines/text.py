"""Truncate generated text at stop strings, wherever the token boundaries fall. No IO."""

from collections.abc import Iterable
from dataclasses import replace

from roost.worker.engines.interface import GeneratedToken


class StopFilter:
    """Holds back tokens while their text could be the start of a stop string.

    Tokens are released in order, each with its own text. The token in which a stop string starts is truncated there, and later tokens are
    dropped. If several stop strings match, the one that ends first wins.

    Tokens that the client received before a failover are searched too, but are not released again.
    """

    def __init__(self, stops: Iterable[str]) -> None:
        self._stops = tuple(stop for stop in stops if stop)
        self._held: list[GeneratedToken] = []
        self._held_text = ""
        self._replayed = 0  # of the held tokens
        self.is_stopped = False

    def push_replayed(self, token: GeneratedToken) -> None:
        """Add a token that was sent before a failover, since a stop string may span that. Call this before any `push`."""
        self._replayed += 1
        self.push(token)

    def push(self, token: GeneratedToken) -> list[GeneratedToken]:
        """Add a token, and return the tokens that cannot be part of a stop string. The generation must end once `is_stopped` is set."""
        self._held.append(token)
        self._held_text += token.text
        start = self._first_stop()
        if start is not None:
            self.is_stopped = True
            self._held = self._cut(start)
        elif self._may_begin_a_stop():
            return []
        return self.flush()

    def flush(self) -> list[GeneratedToken]:
        """Return the tokens held back as a possible start of a stop string. Call this when the generation ends without a stop string."""
        unsent = self._held[self._replayed :]
        self._held, self._held_text, self._replayed = [], "", 0
        return unsent

    def _first_stop(self) -> int | None:
        found = [(at + len(stop), at) for stop in self._stops if (at := self._held_text.find(stop)) >= 0]
        return min(found)[1] if found else None

    def _may_begin_a_stop(self) -> bool:
        return any(self._held_text.endswith(stop[:size]) for stop in self._stops for size in range(1, len(stop)))

    def _cut(self, start: int) -> list[GeneratedToken]:
        kept: list[GeneratedToken] = []
        for token in self._held:
            if start <= 0:
                break
            kept.append(replace(token, text=token.text[:start]))
            start -= len(token.text)
        return kept
