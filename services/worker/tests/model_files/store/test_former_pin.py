"""The built-in model's files stay in use although its pinned commit has changed."""

from dataclasses import replace

import pytest

from roost.cluster.models.builtin_models import builtin_catalogue
from roost.cluster.models.sources import hub_file
from roost.worker.checksums import short_digest
from roost.worker.control.model_sizes import identity_of
from roost.worker.model_files.store.paths import ModelPaths

MODEL = builtin_catalogue().get("smollm2-135m-instruct")
FORMER = replace(MODEL, source="hf:HuggingFaceTB/SmolLM2-135M-Instruct@77663ec67627ba28c6aff765817cb5530629a65d")


@pytest.mark.parametrize(
    ("name", "file"),
    [
        ("smollm2-135m-instruct", "fetched-ffe0f0c229ce/SmolLM2-135M-Instruct.gguf"),
        ("smollm2-135m", "fetched-ffe0f0c229ce/SmolLM2-135M-Instruct.gguf"),
        ("smollm2-135m-q4_0", "smollm2-135m-ffe0f0c229ce.Q4_0.gguf"),
    ],
)
def test_a_file_is_where_release_0_4_0_put_it(tmp_path, name, file):
    assert ModelPaths(builtin_catalogue(), tmp_path).path_of(builtin_catalogue().get(name)) == tmp_path / file


def test_an_earlier_download_of_the_new_commit_is_used_too(tmp_path):
    folder = tmp_path / f"fetched-{short_digest(MODEL.source.encode())}"
    folder.mkdir()
    assert ModelPaths(builtin_catalogue(), tmp_path).path_of(MODEL).parent == folder


def test_both_pins_download_the_public_commit_and_share_their_measurements():
    assert {hub_file(each.source).revision for each in (MODEL, FORMER)} == {"12fd25f77366fa6b3b4b768ec3050bf629380bac"}
    assert identity_of(MODEL) == identity_of(FORMER)
