"""Random helpers for the protocol. The generator is passed in, so that a run is reproducible from its seed."""

from collections.abc import MutableSequence, Sequence

from roost.cluster.rng import Rng


def shuffle[T](items: MutableSequence[T], rng: Rng) -> None:
    """Shuffle `items` in place (Fisher-Yates)."""
    for i in range(len(items) - 1, 0, -1):
        j = rng.randrange(i + 1)
        items[i], items[j] = items[j], items[i]


def sample[T](items: Sequence[T], count: int, rng: Rng) -> list[T]:
    """Return up to `count` items, sampled without replacement, in random order."""
    if count >= len(items):
        chosen = list(items)
        shuffle(chosen, rng)
        return chosen
    picked: dict[int, T] = {}
    while len(picked) < count:  # `count` is small, so few draws repeat
        i = rng.randrange(len(items))
        picked.setdefault(i, items[i])
    return list(picked.values())


def jittered(interval_s: float, rng: Rng, share: float = 0.1) -> float:
    """Return `interval_s` varied randomly by up to ±`share`, so that nodes started together do not act in lockstep."""
    return interval_s * (1.0 - share + 2.0 * share * rng.random())
