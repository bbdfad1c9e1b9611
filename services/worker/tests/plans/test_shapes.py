"""Choosing a model's context length and slots."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from roost.worker.plans.shapes import Growth, Shape, choose_shape

START = Shape(2048, 4)


def chosen(cells, *, least=START, likely=0, ample=0, limit=131_072):
    return choose_shape(least, lambda shape, _: shape.context_tokens * shape.parallel <= cells, likely=likely, ample=ample, limit=limit)


@pytest.mark.parametrize(("cells", "shape"), [(8192, START), (20_000, (4096, 4)), (10**7, (32_768, 4))])
def test_space_for_a_long_answer_never_costs_a_slot(cells, shape):
    assert chosen(cells, ample=20_000) == shape


@pytest.mark.parametrize(("likely", "shape"), [(2048, START), (3000, (4096, 2)), (6000, (8192, 1)), (50_000, (8192, 1))])
def test_a_likely_need_takes_the_memory_of_other_slots_but_no_more(likely, shape):
    assert chosen(8192, likely=likely) == shape


def test_a_certain_need_is_met_even_if_nothing_fits():
    assert chosen(8192, least=Shape(65_536, 4)) == (65_536, 1)


@pytest.mark.parametrize(("choices", "slots"), [(1, 1), (3, 3)])
def test_the_slots_for_a_requests_choices_may_take_what_a_long_prompt_may(choices, slots):
    shape = choose_shape(START, lambda _, reason: reason is Growth.LONG_PROMPTS, likely=0, ample=8192, limit=8192, choices=choices)
    assert shape == (2048, slots)


@given(st.integers(8192, 10**6), st.integers(0, 10**6), st.integers(0, 10**6), st.integers(2048, 200_000))
def test_a_shape_fits_and_stays_within_the_limit(cells, likely, ample, limit):
    shape = chosen(cells, likely=likely, ample=ample, limit=limit)
    assert 2048 <= shape.context_tokens <= limit
    assert shape.parallel >= 1
    assert shape.context_tokens * shape.parallel <= cells
