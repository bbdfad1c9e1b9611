"""Derive an independent random generator for each purpose from one seed, so that changing one use does not affect the others."""

import random


def rng_for(seed: int, purpose: str) -> random.Random:
    """Return a generator that gives the same numbers for the same seed and purpose, in every process and on every machine."""
    return random.Random(f"{seed}/{purpose}")  # noqa: S311  # must be reproducible
