"""The rival that keeps every model loaded, in a layout that is chosen with hindsight."""

from collections import Counter
from typing import Final

from gpus.lru import Fixed
from gpus.traffic import Score, Traffic

PEAK_S: Final = 300.0
MAX_ROUNDS: Final = 12
ENOUGH_PERCENT: Final = 99.0
NO_LAYOUT: Final = Score(0.0, 0.0, 0)


def best_static(traffic: Traffic, count: int, *, is_dedicated: bool = False) -> Score:
    """Search for the best layout on `count` GPUs. Each round gives a replica to the model that has fared worst.

    With `is_dedicated`, no two servers share a GPU.
    """
    sizes = [traffic.card_bytes if is_dedicated else each.size_bytes for each in traffic.models]
    peaks = _peak_work(traffic)
    replicas = [1] * len(sizes)
    best = NO_LAYOUT
    for _ in range(MAX_ROUNDS):
        work = [peak / each for peak, each in zip(peaks, replicas, strict=True)]
        servers = sorted([model for model, each in enumerate(replicas) for _ in range(each)], key=lambda model: -work[model])
        attempts = (_pack(servers, sizes, work, [traffic.card_bytes] * count, spread) for spread in (len(servers), count, count // 2, 2, 0))
        if (cards := next(filter(None, attempts), None)) is None:
            break
        result = Fixed(traffic, [_with_spare_memory(card, sizes, work, traffic.card_bytes) for card in cards]).run()
        best = max(best, result)
        replicas[result.worst_model] += 1
        if best.good >= ENOUGH_PERCENT:
            break
    return best


def _peak_work(traffic: Traffic) -> list[float]:
    """Return the seconds of work in each model's busiest minutes."""
    servers = [each.server for each in traffic.models]
    work: list[Counter[float]] = [Counter() for _ in servers]
    for ask in traffic.asks:
        work[ask.model][ask.at_s // PEAK_S] += round(1000 * servers[ask.model].lone_s(ask.prompt_tokens, 0, ask.output_tokens))
    return [max(each.values()) / 1000 + 1e-6 for each in work]


def _pack(servers: list[int], sizes: list[int], work: list[float], free: list[int], spread: int) -> list[list[int]] | None:
    """Return the models on each GPU, or None if they do not fit. The `spread` busiest go to the idlest GPUs, and the rest fit tightly."""
    cards: list[list[int]] = [[] for _ in free]
    first = min(spread, len(free))
    for at, model in enumerate([*servers[:first], *sorted(servers[first:], key=lambda model: -sizes[model])]):
        fitting = [card for card, models in enumerate(cards) if model not in models and free[card] >= sizes[model]]
        if not fitting:
            return None
        busy = [sum([work[each] for each in models]) for models in cards]
        card = min(fitting, key=busy.__getitem__ if at < spread else free.__getitem__)
        cards[card].append(model)
        free[card] -= sizes[model]
    return cards


def _with_spare_memory(models: list[int], sizes: list[int], work: list[float], card_bytes: int) -> list[tuple[int, int]]:
    """Divide what is left of a GPU among its servers, by their work."""
    spare_bytes = card_bytes - sum([sizes[each] for each in models])
    total = sum([work[each] for each in models])
    return [(each, sizes[each] + int(spare_bytes * work[each] / total)) for each in models]
