"""Bounds that callers and servers keep alike."""

from __future__ import annotations

from typing import Final

MAX_PROMPT_BYTES: Final = 8 * 1024 * 1024  # half of what a gRPC message may hold
GENERATION_ID_BYTES: Final = 16
MAX_STATE_BYTES: Final = 512 * 1024 * 1024  # of one generation that goes on elsewhere: 4,000 tokens of an 8-billion-parameter model
MAX_WAITED_S: Final = 86_400.0  # a day: no caller waits that long, and every request is at the highest priority long before
MAX_SIDECARS: Final = 64  # that are learned of, to be asked when no coordinator answers; more would not make it more likely that one does
# Attempts in which a request that waits may be handed on. In a burst several go for the same free slot again: with one, who lost twice
# waited for a whole answer beside idle workers.
HAND_ON_ATTEMPTS: Final = range(1, 5)  # not 0: a caller that does not count them could go round for ever
