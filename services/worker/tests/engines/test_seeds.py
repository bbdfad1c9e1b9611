"""Per-token seeds."""

from hypothesis import given
from hypothesis import strategies as st

from roost.worker.engines.seeds import UNSEEDED, token_seed

SEEDS = st.integers(0, 2**32 - 1)


@given(SEEDS, st.integers(0, 2**31))
def test_a_token_seed_depends_on_seed_and_index_and_is_valid_for_llama_cpp(seed: int, index: int) -> None:
    assert token_seed(seed, index) == token_seed(seed, index)
    assert 0 <= token_seed(seed, index) < UNSEEDED


@given(SEEDS)
def test_token_seeds_within_a_generation_rarely_collide(seed: int) -> None:
    """With 32 bits, 1 in 8,600 generations of 1,000 tokens has a collision. That is harmless: the distributions differ."""
    assert len({token_seed(seed, index) for index in range(1000)}) >= 997


def test_neighbouring_seeds_share_no_draws() -> None:
    seeds = [token_seed(seed, index) for seed in range(50) for index in range(50)]
    assert len(set(seeds)) == len(seeds)
    assert 0.45 < sum(seed >> 31 for seed in seeds) / len(seeds) < 0.55
