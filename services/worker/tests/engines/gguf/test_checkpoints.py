"""The estimates count as many context checkpoints as the server keeps, in host RAM."""

from dataclasses import replace

import pytest
from engine_subjects import llama_server_spec
from recipe_makers import estimate_file_memory
from tiny_gguf import write_tiny_hybrid_gguf

from roost.cluster.model_spec import COMMAND
from roost.worker.engines.command.command_line import template_of
from roost.worker.recipes.file_facts import read_gguf
from roost.worker.recipes.gpu_needs import llama_needs
from roost.worker.recipes.llama_layout import ON_ONE_GPU, device_uses

STATE = 4 * 64 * 2  # of the tiny model's recurrent block
VARIABLE = "LLAMA_ARG_CTX_CHECKPOINTS"


@pytest.fixture
def path(tmp_path):
    return write_tiny_hybrid_gguf(tmp_path / "hybrid.gguf")


def preset(path, **fields):
    return replace(llama_server_spec(path), engine=COMMAND, preset="llama.cpp", **fields)


def test_the_preset_starts_its_server_with_the_number_that_is_counted(path):
    kept = int(template_of(preset(path)).env[VARIABLE])
    assert estimate_file_memory(path, preset(path)).checkpoints == kept * STATE > 0


@pytest.mark.parametrize(
    ("fields", "count"),
    [
        ({"options": {f"env.{VARIABLE}": 8}}, 8),
        ({"args": ("--ctx-checkpoints", "0")}, 0),
        ({"args": ("-ctxcp", "5"), "options": {f"env.{VARIABLE}": "8"}}, 5),
    ],
)
def test_an_entrys_own_number_is_counted(path, fields, count):
    assert estimate_file_memory(path, preset(path, **fields)).checkpoints == count * STATE


def test_checkpoints_of_a_model_on_a_gpu_take_host_ram(path):
    specs = [preset(path, args=("--ctx-checkpoints", count), max_parallel=2) for count in ("0", "5")]
    none, five = (device_uses(llama_needs(read_gguf(path, spec), spec), ON_ONE_GPU) for spec in specs)
    assert five[0] == none[0]
    assert five[1].total - none[1].total == 2 * 5 * STATE
