"""A command that the user wrote out, as one imported from llama-swap, gets the GPUs that its own flags need."""

import shlex
from types import SimpleNamespace

import pytest

from roost.cluster.model_spec import ModelSpec
from roost.worker.recipes.facts import Facts
from roost.worker.recipes.gpu_placement import place_on_gpus, uses_gpu
from roost.worker.recipes.layouts import GpuSpace


def intended(command, size, **keys):
    """Return the footprint on 3 GPUs that each hold 95 bytes of weights, or None on the CPU."""
    card = SimpleNamespace(total_bytes=100, context_bytes=5, margin_bytes=0, is_mig=False)
    space = GpuSpace.of([card] * 3, runs_builtin=True)
    spec = ModelSpec("m", "command", "", command=(*shlex.split(command), "{port}"), **keys)
    return place_on_gpus(spec, Facts(), space, size, 0, is_whole=False).footprint if uses_gpu(spec, space) else None


@pytest.mark.parametrize(
    ("command", "size", "gpus", "host_bytes"),
    [
        ("llama-server", 50, 1, 0),
        ("llama-server", 150, 2, 0),
        ("llama-server", 250, 3, 0),
        ("llama-server -hf org/model", 0, 3, 0),
        ("server --tensor-split 1,1", 150, 2, 0),
        ("server -ts 3/1", 50, 2, 0),
        ("server -ts 1,1,1,1", 50, 3, 0),
        ("server -sm row", 50, 3, 0),
        ("llama-server --device CUDA1", 50, 2, 0),
        ("server -sm none -mg 2", 50, 3, 0),
        ("server -sm none --n-cpu-moe 20", 150, 1, 55),
        ("server --cpu-moe", 400, 3, 115),
        ("server -ngl 10", 400, 3, 115),
        ("bash -c 'source x.sh && exec server --tensor-split=1,1'", 0, 2, 0),
        ("vllm serve --tensor-parallel-size 2", 0, 2, 0),
        ("vllm serve --pipeline_parallel_size=3", 50, 3, 0),
        ("vllm serve --cpu-offload-gb 10", 150, 1, 55),
        ("server", 50, 1, 0),
    ],
)
def test_a_command_that_splits_or_spills_fits(command, size, gpus, host_bytes):
    footprint = intended(command, size)
    assert (footprint.gpus, footprint.host_bytes) == (gpus, host_bytes)
    assert footprint.gpu_bytes <= 100


def test_variables_count_as_flags_and_the_entrys_gpus_win():
    assert intended("server", 50, options={"env.LLAMA_ARG_TENSOR_SPLIT": "1,1"}).gpus == 2
    assert intended("server -sm row", 50, gpus=2).gpus == 2


def test_a_command_without_gpu_layers_runs_on_the_cpu():
    assert intended("llama-server -ngl 0", 150) is None


def test_a_server_that_cannot_spill_needs_its_whole_size():
    assert intended("server", 150).gpu_bytes > 100
