"""Truncate generated text at stop strings, wherever the token boundaries fall. No IO."""

from collections.abc import Iterable
from dataclasses import replace

from roost.worker.engines.interface import GeneratedToken


class StopFilter:
    """Holds back tokens while their text could be the start of a stop string.

    Tokens are released in order, each with its own text. The token in which a stop string starts is truncated there, and later tokens are
    dropped. If several stop strings match, the one that ends first wins.
    """

    def __init__(self, stops: Iterable[str]) -> None:
        self._stops = tuple(stop for stop in stops if stop)
        self._held: list[GeneratedToken] = []
        self._held_text = ""
        self.is_stopped = False

    def push(self, token: GeneratedToken) -> list[GeneratedToken]:
        """Add a token, and return the tokens that cannot be part of a stop string. The generation must end once `is_stopped` is set."""
        if not self._stops:
            return [token]
        self._held.append(token)
        self._held_text += token.text
        start = self._first_stop()
        if start is not None:
            self.is_stopped = True
            return self._cut(start)
        if self._may_begin_a_stop():
            return []
        return self.flush()

    def flush(self) -> list[GeneratedToken]:
        """Return the tokens held back as a possible start of a stop string. Call this when the generation ends without a stop string."""
        held, self._held, self._held_text = self._held, [], ""
        return held

    def _first_stop(self) -> int | None:
        found = [(at + len(stop), at) for stop in self._stops if (at := self._held_text.find(stop)) >= 0]
        return min(found)[1] if found else None

    def _may_begin_a_stop(self) -> bool:
        return any(self._held_text.endswith(stop[:size]) for stop in self._stops for size in range(1, len(stop)))

    def _cut(self, start: int) -> list[GeneratedToken]:
        kept: list[GeneratedToken] = []
        for token in self.flush():
            if start <= 0:
                break
            kept.append(replace(token, text=token.text[:start]))
            start -= len(token.text)
        return kept


class TokenEmitter:
    """Cuts a stream of generated tokens at the first stop string, even if that string spans a failover.

    Tokens that the client received before the failover are searched too, but are not sent again.
    """

    def __init__(self, stops: Iterable[str]) -> None:
        self._filter = StopFilter(stops)
        self._replayed = 0

    @property
    def is_stopped(self) -> bool:
        return self._filter.is_stopped

    def push_replayed(self, token: GeneratedToken) -> None:
        """Record a token that was sent before a failover, so that a stop string spanning the failover is still detected.

        The token is not sent again. Call this before any `push`.
        """
        self._replayed += 1
        self._skip_replayed(self._filter.push(token))

    def push(self, token: GeneratedToken) -> list[GeneratedToken]:
        """Check a new token for stop strings, and return the tokens that are now safe to send to the client.

        Tokens that the client received before a failover are left out.
        """
        return self._skip_replayed(self._filter.push(token))

    def flush(self) -> list[GeneratedToken]:
        """At the end of a generation, return the unsent tokens that were buffered because they might have begun a stop string."""
        return self._skip_replayed(self._filter.flush())

    def _skip_replayed(self, tokens: list[GeneratedToken]) -> list[GeneratedToken]:
        skipped = min(self._replayed, len(tokens))
        self._replayed -= skipped
        return tokens[skipped:]
