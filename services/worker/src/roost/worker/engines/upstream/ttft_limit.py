"""Decide how long a server may be silent before a request tries another worker. No IO.

A long prefill, a model load or a queue looks like a hang. The limit therefore follows the server's recent TTFTs, or the prompt's length
until a TTFT has been measured.
"""

from typing import Final

from roost.flow.config import SILENCE_S

MIN_LIMIT_S: Final = 1.0  # lower bound; a busy machine can pause this long
SUSPECTED_S: Final = 0.5  # for a server that has already stalled other requests
CHARACTER_S: Final = 0.004  # prefill time per character on the slowest usable machines
LONG_PREFILL_S: Final = 180.0  # what a long prompt may take even on a server that has been fast, perhaps only thanks to its prefix cache
OVERHEAD_CHARACTERS: Final = 1_000  # the fixed part of a TTFT, in prompt characters
TTFT_MULTIPLE: Final = 10  # the limit as a multiple of the recent TTFT
DECAY: Final = 0.9  # share of the slowest TTFT that remains after each new sample
STALLED_TTFT_WEIGHT: Final = 1.5 / TTFT_MULTIPLE  # weight of a TTFT that included a stall: the next limit is 1.5 times that TTFT
STALL_BACKOFF: Final = 4  # the limit grows by this factor after each stall of a request


class TtftLimit:
    """Decides how long to wait for a server's first token, from its recent TTFT per prompt character.

    Until a TTFT has been measured, the timeout is `silence_s` plus an allowance per character.
    """

    def __init__(self, silence_s: float = SILENCE_S) -> None:
        self._silence_s = silence_s
        self._character_s = 0.0

    def record_ttft(self, characters: int, took_s: float) -> None:
        """Record the TTFT, in seconds, of a prompt with this many characters."""
        self._character_s = max(DECAY * self._character_s, took_s / (OVERHEAD_CHARACTERS + characters))

    def ttft_limit_s(self, characters: int, *, is_suspected: bool = False) -> float:
        """Return the TTFT timeout in seconds for a prompt of this many characters.

        Set `is_suspected` if other requests to the server have already stalled. The timeout is then fixed at SUSPECTED_S.
        """
        if is_suspected:
            return SUSPECTED_S
        if not self._character_s:
            return self._silence_s + CHARACTER_S * characters
        return max(MIN_LIMIT_S, TTFT_MULTIPLE * self._character_s * (OVERHEAD_CHARACTERS + characters))

    def prefill_limit_s(self, characters: int) -> float:
        """Return how long the prefill of a prompt with this many characters may silence the whole server. A short prompt gets 0."""
        if characters <= OVERHEAD_CHARACTERS:
            return 0.0
        slowest_s = min(LONG_PREFILL_S, CHARACTER_S * (characters - OVERHEAD_CHARACTERS))
        return max(slowest_s, self.ttft_limit_s(characters))

    @staticmethod
    def token_gap_limit_s(ttft_s: float) -> float:
        """Return the stall timeout between tokens. It scales with the response's TTFT, since no token takes more work than the first."""
        return max(SILENCE_S, TTFT_MULTIPLE * ttft_s)

    def __repr__(self) -> str:
        return f"<TtftLimit {self._character_s * OVERHEAD_CHARACTERS:.3f} s for a short prompt>"
