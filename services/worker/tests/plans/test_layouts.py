"""How many GPUs and layers a model gets."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from roost.cluster.memory.pools import Footprint
from roost.worker.plans.layouts import ALL_LAYERS, GpuSpace, LayerSizes, LlamaNeeds, llama_footprint, llama_layout, server_gpus

CONTEXT = 50
# 10 blocks of 80 bytes with 20 of KV cache each. With the context, each GPU has 80 bytes of overhead.
NEEDS = LlamaNeeds(
    weights=900, input=40, kv_cache=200, blocks=10, compute=30, projector=0, process=7, read_layers=lambda: LayerSizes([80] * 10, 60)
)


def layout(capacities, gpus=None, layers=None, **space):
    def footprint_of(count, offloaded):
        return llama_footprint(NEEDS, count, offloaded, CONTEXT)

    return llama_layout(footprint_of, NEEDS.blocks, GpuSpace(capacities, CONTEXT, **space), gpus, layers)


@pytest.mark.parametrize(
    ("gpus", "layers", "footprint"),
    [
        (1, ALL_LAYERS, Footprint(1, 1180, 47)),
        (1, 1, Footprint(1, 140, 1047)),  # the output layer goes first
        (1, 4, Footprint(1, 440, 747)),
        (2, ALL_LAYERS, Footprint(2, 680, 47)),  # 6 of 11 layers
        (1, 0, Footprint(0, 0, 1107)),
    ],
)
def test_a_footprint_counts_the_fullest_gpu_and_what_stays_on_the_host(gpus, layers, footprint):
    assert llama_footprint(NEEDS, gpus, layers, CONTEXT) == footprint


def test_a_correction_does_not_apply_to_the_context_or_the_host():
    assert llama_footprint(NEEDS, 1, ALL_LAYERS, CONTEXT, factor=2) == Footprint(1, 2310, 47)


def test_a_model_that_fits_one_gpu_is_planned_without_reading_its_tensors():
    assert llama_footprint(replace(NEEDS, read_layers=pytest.fail), 1, ALL_LAYERS, CONTEXT).gpus == 1


@pytest.mark.parametrize(
    ("capacities", "gpus", "layers"),
    [
        ([1180, 1180], 1, ALL_LAYERS),
        ([1179, 680, 680], 2, ALL_LAYERS),
        ([500, 500, 500], 3, ALL_LAYERS),
        ([440], 1, 4),
        ([439], 1, 3),
        ([480, 480], 2, 8),
        ([1000, 200], 1, 9),  # an even split would be bound by the small card
        ([139], 0, 0),
        ([0, 0], 0, 0),
    ],
)
def test_a_model_takes_the_fewest_gpus_that_hold_it_or_else_the_most_layers(capacities, gpus, layers):
    chosen = layout(capacities)
    assert (chosen.footprint.gpus, chosen.layers) == (gpus, layers)


def test_stated_gpus_are_kept_even_if_fewer_would_do_or_none_has_space():
    assert layout([2000] * 4, gpus=3).footprint.gpus == 3
    assert layout([480] * 4, gpus=1).layers == 4
    assert layout([10, 10], gpus=2).footprint == Footprint(2, 680, 47)
    assert layout([2000], gpus=2).footprint.gpus == 2


def test_stated_layers_are_kept_and_tried_if_only_the_guessed_context_does_not_fit():
    assert layout([2000], layers=4).footprint.gpu_bytes == 440
    assert layout([400], layers=4).footprint.gpu_bytes == 400
    assert layout([380], layers=4).footprint.gpu_bytes == 440


def test_gpus_that_cannot_work_together_get_whole_models_only():
    assert layout([700, 700], can_split=False).footprint.gpus == 1
    assert server_gpus(1000, GpuSpace([700, 700], CONTEXT, can_split=False), can_split=True) == 1


@given(st.lists(st.integers(0, 1500), min_size=1, max_size=8))
def test_an_automatic_layout_always_fits_and_counts_every_block(capacities):
    capacities.sort(reverse=True)
    footprint = layout(capacities).footprint
    assert all(footprint.gpu_bytes <= capacity for capacity in capacities[: footprint.gpus])
    assert footprint.gpus * (footprint.gpu_bytes - CONTEXT) + footprint.host_bytes >= NEEDS.weights + NEEDS.kv_cache


@pytest.mark.parametrize(
    ("size", "cards", "can_split", "gpus"),
    [(950, 4, True, 1), (951, 4, True, 2), (2000, 4, True, 4), (2000, 3, True, 2), (2000, 4, False, 1), (0, 4, True, 1)],
)
def test_a_server_gets_the_fewest_gpus_that_are_a_power_of_2(size, cards, can_split, gpus):
    assert server_gpus(size, GpuSpace([1000] * cards, CONTEXT), can_split=can_split) == gpus
