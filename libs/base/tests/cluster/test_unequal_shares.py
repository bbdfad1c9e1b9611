"""A model that takes different amounts of its GPUs."""

from itertools import permutations

from hypothesis import given
from hypothesis import strategies as st

from roost.cluster.memory.pools import Footprint, FreeMemory, Holding

SIZES = st.lists(st.integers(1, 9), min_size=1, max_size=4)


def holding(*sizes, cards=()):
    return Holding(sum(sizes), Footprint.of(sizes, 0, cards))


@given(SIZES, SIZES)
def test_it_gets_gpus_whenever_some_order_of_them_holds_it(cards, shares):
    free = FreeMemory(100, 100, cards)
    chosen = free.gpus_for(wanted := holding(*shares))
    assert (chosen is not None) == any(all(map(int.__le__, shares, each, strict=False)) for each in permutations(cards, len(shares)))
    if chosen is not None:
        before = sum(cards)
        free.give(wanted.on(chosen), -1)
        assert (min(free.cards) >= 0, sum(free.cards)) == (True, before - sum(shares))


def test_it_evicts_only_from_the_gpus_that_lack_their_share():
    loaded = [holding(1, cards=(0,)), holding(5, cards=(1,))]
    assert FreeMemory(100, 100, [2, 4]).eviction_for(holding(8, 2), loaded) == ((1, 0), (1,))
