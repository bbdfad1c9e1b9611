"""Measure whether an embedder's or reranker's work on the CPU costs more than swapping it with a larger model on the GPUs would."""

from dataclasses import dataclass
from typing import Final

SWAP_MULTIPLE: Final = 2.0  # a GPU still takes part of the time, and the swap also empties the larger model's KV cache


@dataclass(slots=True)
class _Work:
    """An encoder's seconds of work on the CPU, measured or estimated. A round lasts until another model's request runs on a GPU."""

    token_s: float = 0.0  # in its last request on the CPU
    round_s: float = 0.0
    earlier_rounds_s: tuple[float, float] = (0.0, 0.0)
    round: int = 0


class EncoderWork:
    """The encoders' work, by round. `last_on_gpus` is the other model that used the GPUs last, or ""."""

    def __init__(self) -> None:
        self.last_on_gpus = ""
        self._work: dict[str, _Work] = {}
        self._round = 0

    def record_other(self, name: str) -> None:
        """Record a request for a model on the GPUs that is not an encoder."""
        self.last_on_gpus = name
        self._round += 1

    def record(self, name: str, seconds: float, tokens: int, *, is_on_cpu: bool) -> None:
        """Count the time that an encoder's request has run, or would have run on the CPU."""
        work = self._current(name)
        tokens = max(1, tokens)
        if is_on_cpu:
            work.token_s = seconds / tokens
        work.round_s += work.token_s * tokens

    def is_worth_a_swap(self, name: str, swap_s: float) -> bool:
        """Return whether the encoder's work in this round, or in each of the last 2, is several times as long as a swap."""
        work = self._current(name)
        return max(work.round_s, min(work.earlier_rounds_s)) > SWAP_MULTIPLE * swap_s

    def forget(self, name: str) -> None:
        """Drop what is known of a model that was removed or changed."""
        self._work.pop(name, None)

    def _current(self, name: str) -> _Work:
        work = self._work.setdefault(name, _Work(round=self._round))
        if work.round != self._round and work.round_s:
            work.earlier_rounds_s = (work.earlier_rounds_s[1], work.round_s)
            work.round_s = 0.0
        work.round = self._round
        return work
