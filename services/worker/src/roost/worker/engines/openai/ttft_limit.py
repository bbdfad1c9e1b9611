"""How long a server may say nothing to a request before others may serve it sooner. Pure.

A server that reads a long prompt, loads a model or has others before is as silent as one that hangs. So it is judged by its own first
words, and as long as it has said none, by the length of the prompt.
"""

from __future__ import annotations

from typing import Final

from roost.flow.config import SILENCE_S

LEAST_S: Final = 1.0  # whatever was learned: a busy machine stands still for as long
SUSPECTED_S: Final = 0.5  # of a server that owes others their first words already
CHARACTER_S: Final = 0.004  # for each character of a prompt, on the slowest machines that serve people
OVERHEAD: Final = 1_000  # characters whose reading takes as long as all else before a first word
LATER: Final = 10  # times what it took lately
KEPT: Final = 0.9  # of the slowest, with each first word since
STOOD_STILL: Final = 1.5 / LATER  # what a first word counts for that came after others were asked: next time half as long again is enough
LONGER: Final = 4  # times, before the same silence counts once more


class TtftLimit:
    """State: what first words took lately, for each character of the prompt; 0.0 before there was one.

    `silence_s`, as of a worker, is for a server of which nothing is known.
    """

    def __init__(self, silence_s: float = SILENCE_S) -> None:
        self._silence_s = silence_s
        self._character_s = 0.0

    def first_word(self, characters: int, took_s: float) -> None:
        """One came after so many seconds, to a prompt of so many characters."""
        self._character_s = max(KEPT * self._character_s, took_s / (OVERHEAD + characters))

    def until_first_word_s(self, characters: int, *, is_suspected: bool = False) -> float:
        """For a prompt of so many characters. `is_suspected`: the server owes others their first words for too long already."""
        if is_suspected:
            return SUSPECTED_S
        if not self._character_s:
            return self._silence_s + CHARACTER_S * characters
        return max(LEAST_S, LATER * self._character_s * (OVERHEAD + characters))

    @staticmethod
    def between_words_s(first_word_s: float) -> float:
        """In an answer whose first word took so long: no later one takes more work."""
        return max(SILENCE_S, LATER * first_word_s)

    def __repr__(self) -> str:
        return f"<FirstWords {self._character_s * OVERHEAD:.3f} s for a short prompt>"
