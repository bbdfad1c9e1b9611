"""Derive each token's sampling seed from the generation's seed and the token index, so that a resume needs no sampler state."""

from typing import Final

UNSEEDED: Final = 2**32 - 1  # llama.cpp treats this value as "pick a random seed"
_MASK: Final = 2**64 - 1


def token_seed(seed: int, index: int) -> int:
    """Return a well-mixed 32-bit seed for token `index`, never UNSEEDED.

    Uses the SplitMix64 finaliser (Steele, Lea and Flood, "Fast splittable pseudorandom number generators", OOPSLA 2014).
    """
    mixed = ((seed << 32 | (index & 0xFFFFFFFF)) + 0x9E3779B97F4A7C15) & _MASK
    mixed = ((mixed ^ mixed >> 30) * 0xBF58476D1CE4E5B9) & _MASK
    mixed = ((mixed ^ mixed >> 27) * 0x94D049BB133111EB) & _MASK
    return ((mixed ^ mixed >> 31) >> 32) % UNSEEDED
