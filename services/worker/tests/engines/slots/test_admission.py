"""How much of a shared KV cache a request gets."""

from hypothesis import given
from hypothesis import strategies as st

from roost.worker.engines.slots.admission import CacheClaim, CacheState, admit
from roost.worker.engines.upstream.slots import Allowance, Shortage

CACHE = CacheState(capacity=65_536, context=65_536)


def test_a_high_limit_leaves_most_of_the_cache_to_others():
    allowance = admit(CacheClaim(25_000, max_tokens=32_000, may_grow=True), CACHE)
    assert not allowance.is_last
    assert 1000 < allowance.max_tokens <= 8192


def test_a_limit_that_fits_is_left_as_it_is():
    assert admit(CacheClaim(100, max_tokens=200, may_grow=True), CACHE) == Allowance(300, 0, is_last=True)


def test_four_callers_without_limits_run_together_in_a_small_cache():
    cache = CacheState(4096, 4096)
    for _ in range(4):
        cache = cache._replace(reserved=cache.reserved + admit(CacheClaim(40, may_grow=True), cache).cells)
    assert cache.reserved <= 4096


def test_a_request_keeps_idle_conversations_that_leave_it_enough():
    assert admit(CacheClaim(100, may_grow=True), CACHE._replace(idle=60_000)).cells <= 65_536 - 60_000


def test_a_prompt_near_the_end_of_the_cache_asks_for_a_larger_one_and_else_runs_to_the_end():
    assert admit(CacheClaim(65_500, may_grow=True), CACHE).all_tokens == 0
    assert admit(CacheClaim(65_500), CACHE) == Allowance(65_536, 36, is_last=True)


@st.composite
def situations(draw):
    context = draw(st.integers(256, 70_000))
    capacity = context * draw(st.integers(1, 3))
    reserved = draw(st.just(0) | st.integers(0, capacity))
    cache = CacheState(capacity, context, reserved, draw(st.integers(0, capacity - reserved)))
    generated = draw(st.just(0) | st.integers(0, context))
    prompts, choices = draw(st.sampled_from([(1, 1), (1, 1), (1, 4), (4, 1)]))
    limits = st.just(0) | st.integers(1, 100_000)
    lost = draw(st.integers(0, generated))
    return CacheClaim(draw(st.integers(1, context)), draw(limits), generated, lost, prompts, prompts * choices, draw(st.booleans())), cache


@given(situations())
def test_an_allowance_fits_and_makes_progress_and_only_the_limit_or_the_context_ends_a_response(situation):
    claim, cache = situation
    result = admit(claim, cache)
    if isinstance(result, Shortage):
        assert cache.reserved if result.all_tokens else claim.may_grow
        return
    assert cache.reserved + result.cells <= cache.capacity
    space = min(cache.context - claim.prompt_tokens, claim.output_in(cache.capacity))
    if space <= 0:
        return
    tokens = result.max_tokens or claim.max_tokens
    assert claim.cells_for(tokens) == result.cells
    if result.is_last:
        assert tokens == claim.max_tokens or (tokens == space and not claim.may_grow)
    else:
        assert tokens > claim.lost_tokens
