"""Roost's quantizer writes the same file as llama.cpp's own."""

import filecmp
import subprocess
from pathlib import Path

import pytest
from engine_subjects import needs_xllamacpp
from hang_timeout import HANG_TIMEOUT_S
from installed_servers import FOLDER
from tiny_gguf import write_tiny_gguf

from roost.cluster.models.builtin_models import builtin_catalogue
from roost.cluster.models.sources import QUANTIZATIONS
from roost.worker.model_files.quantize.quantize_child import quantize_file
from roost.worker.model_files.store.model_store import ModelStore

PROGRAMS = FOLDER / "llama-server/bin"
pytestmark = [pytest.mark.slow, needs_xllamacpp, pytest.mark.skipif(not PROGRAMS.exists(), reason="llama.cpp is not installed")]


def run(program, *words):
    subprocess.run([PROGRAMS / program, *words], check=True, capture_output=True, timeout=HANG_TIMEOUT_S)


def check_alike(source, quantization, folder):
    quantize_file(source, folder / "ours.gguf", quantization, 2)
    run("llama-quantize", "--allow-requantize", source, folder / "theirs.gguf", quantization, "2")
    assert filecmp.cmp(folder / "ours.gguf", folder / "theirs.gguf", shallow=False)


@pytest.mark.parametrize("quantization", QUANTIZATIONS)
def test_each_quantization(tmp_path, quantization):
    check_alike(write_tiny_gguf(tmp_path / "tiny.gguf", blocks=8), quantization, tmp_path)


def test_a_model_in_several_files_becomes_one(tmp_path):
    run("llama-gguf-split", "--split-max-tensors", "30", write_tiny_gguf(tmp_path / "tiny.gguf", blocks=8), tmp_path / "part")
    check_alike(tmp_path / "part-00001-of-00003.gguf", "Q4_K_M", tmp_path)


@pytest.mark.theory
@pytest.mark.sweep(0)
def test_a_real_models_k_quants(tmp_path):
    builtin = builtin_catalogue()
    file = ModelStore(builtin, Path("~/.cache/roost/models").expanduser()).prepare(builtin.get("smollm2-135m"), print)
    check_alike(file, "Q5_K_M", tmp_path)
