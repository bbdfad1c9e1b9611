"""How a model is divided among GPUs and RAM."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from roost.worker.recipes.layouts import GpuSpace, pipeline_stages, server_gpus
from roost.worker.recipes.llama_layout import ON_HOST, ON_ONE_GPU, DeviceUse, Layer, LlamaNeeds, Placement, device_uses, place

HOST = DeviceUse(False, 40, 0, 7)
NOTHING = DeviceUse(True, 0)
# 10 blocks of 80 bytes with 20 of KV cache each, and an output layer of 60. Each GPU has 30 bytes of buffers.
DENSE = LlamaNeeds(900, 200, 30, NOTHING, HOST, lambda: [Layer(80, 20)] * 10 + [Layer(60)])
# The same, but 60 of a block's 80 bytes are in 2 expert tensors.
MOE = replace(DENSE, read_layers=lambda: [*(Layer(20, 20, {f"{at}.up": 30, f"{at}.down": 30}) for at in range(10)), Layer(60)])


def placed(needs, *limits, layers=None):
    return place(needs, limits, range(1, len(limits) + 1), layers)


@pytest.mark.parametrize(
    ("needs", "placement", "totals"),
    [
        (DENSE, ON_ONE_GPU, [1130, 47]),
        (DENSE, Placement((1,)), [90, 1047]),  # the output layer goes first
        (DENSE, Placement((7, 4)), [730, 390, 47]),
        (DENSE, ON_HOST, [1107]),
        (MOE, Placement((11,), ("0.up", "0.down", "1.up")), [1000, 137]),
        (replace(DENSE, attached=DeviceUse(True, 5, 4, 3)), Placement((7, 4)), [742, 390, 47]),
    ],
)
def test_each_device_counts_what_it_holds(needs, placement, totals):
    assert [use.total for use in device_uses(needs, placement)] == totals


def test_a_model_that_fits_one_gpu_is_planned_without_reading_its_tensors():
    assert placed(replace(DENSE, read_layers=pytest.fail), 1130, 1130) == ON_ONE_GPU


@pytest.mark.parametrize(
    ("limits", "split"),
    [
        ([1090, 1090], (11,)),
        ([1089, 1089, 1089], (5, 6)),
        ([450, 450, 450], (4, 3, 4)),
        ([930, 330], (8, 3)),
        ([1030, 100], (10, 1)),
        ([390], (4,)),
        ([389], (3,)),
        ([430, 230], (4, 2)),
        ([430, 50], (4,)),
        ([89], ()),
        ([0, -5], ()),
    ],
)
def test_a_model_takes_the_fewest_gpus_that_hold_it_in_proportion_or_else_the_most_layers(limits, split):
    assert placed(DENSE, *limits) == Placement(split)


@pytest.mark.parametrize(
    ("limits", "layers", "in_ram"), [([1089], 11, 1), ([790], 11, 10), ([490], 11, 20), ([489], 10, 17), ([600, 250], 11, 10)]
)
def test_experts_leave_the_gpus_before_any_attention_does(limits, layers, in_ram):
    placement = placed(MOE, *limits)
    assert (sum(placement.split), len(placement.host_experts)) == (layers, in_ram)


def test_stated_layers_keep_their_experts_or_do_not_fit():
    assert placed(MOE, 2000, layers=4) == Placement((4,))
    assert placed(MOE, 1000, layers=99) == ON_HOST


def test_a_stated_number_of_gpus_is_kept_even_if_fewer_would_do():
    assert len(place(DENSE, [2000] * 4, [3]).split) == 3
    assert place(DENSE, [2000], [2]) == ON_HOST


@given(st.sampled_from([DENSE, MOE]), st.lists(st.integers(0, 1500), min_size=1, max_size=8))
def test_a_placement_fits_counts_every_byte_and_holds_no_less_than_the_largest_gpu_alone(needs, limits):
    limits.sort(reverse=True)
    *gpus, host = uses = device_uses(needs, placement := placed(needs, *limits))
    assert all(use.total <= limit for use, limit in zip(gpus, limits, strict=False))
    assert sum(use.weights + use.kv_cache for use in uses) == 1100 + 40 * (placement == ON_ONE_GPU)
    assert host.kv_cache <= device_uses(needs, placed(needs, limits[0]))[-1].kv_cache


@pytest.mark.parametrize(
    ("size", "cards", "can_split", "gpus"),
    [(950, 4, True, 1), (951, 4, True, 2), (2000, 4, True, 4), (2000, 3, True, 2), (2000, 4, False, 1), (0, 4, True, 1)],
)
def test_a_server_gets_the_fewest_gpus_that_are_a_power_of_2(size, cards, can_split, gpus):
    assert server_gpus(size, GpuSpace([1000] * cards, 50), can_split=can_split) == gpus


@pytest.mark.parametrize(
    ("size", "cards", "gpus"),
    [(2000, [1000] * 3, 3), (2000, [1000] * 4, 4), (4500, [1000] * 7, 5), (9000, [1000] * 3, 3), (2000, [1000, 1000, 500], 2)],
)
def test_a_pipeline_uses_the_gpus_that_no_power_of_2_can(size, cards, gpus):
    assert server_gpus(size, GpuSpace(cards, 50), can_split=True, can_pipeline=True) == gpus


@pytest.mark.parametrize(
    ("gpus", "heads", "kv_heads", "is_stated", "stages"),
    [(4, 64, 8, False, 1), (3, 64, 8, True, 3), (6, 64, 8, False, 3), (8, 28, 4, False, 2), (3, 24, 8, True, 3), (3, 12, 12, True, 1)],
)
def test_each_stage_of_a_pipeline_divides_the_attention_heads(gpus, heads, kv_heads, is_stated, stages):
    assert pipeline_stages(gpus, heads, kv_heads, is_stated=is_stated) == stages


def test_gpus_that_cannot_work_together_get_whole_models_only():
    assert server_gpus(1000, GpuSpace([700, 700], 50, can_split=False), can_split=True) == 1
