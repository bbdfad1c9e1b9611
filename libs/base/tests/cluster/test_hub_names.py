import json
from pathlib import Path

import pytest

from roost.cluster.errors import InvalidField
from roost.cluster.models.hub_choice import choose, quantizations
from roost.cluster.models.sources import hub_file, needs_file_choice
from roost.cluster.models.toml_entries import read_model

FILES = [
    *("README.md", "imatrix.gguf", "mmproj-F16.gguf", "mmproj-F32.gguf", "mtp-m-Q4_K_M.gguf"),
    *("m-IQ4_XS.gguf", "m-Q4_K_M.gguf", "m-Q8_0.gguf", "m-UD-Q4_K_XL.gguf"),
    *("BF16/m-BF16-00001-of-00002.gguf", "BF16/m-BF16-00002-of-00002.gguf"),
]


def chosen(tag, files=FILES):
    return choose(hub_file(f"hf:o/r{tag}"), quantizations({name: 20 if "F32" in name else 10 for name in files}))


@pytest.mark.parametrize(
    ("written", "source"),
    [
        *[(f"{prefix}o/r:Q4_K_M", "hf:o/r:Q4_K_M") for prefix in ("", "hf:", "hf.co/", "huggingface.co/", "https://huggingface.co/")],
        ("o/r-GGUF", "hf:o/r-GGUF"),
        ("https://huggingface.co/o/r/", "hf:o/r"),
        ("https://huggingface.co/o/r/tree/main", "hf:o/r"),
        ("o/r@v2:q8_0", "hf:o/r@v2:q8_0"),
        ("hf.co/o/r/blob/main/f.gguf", "hf:o/r@main/f.gguf"),
        ("models/chat.gguf", "path:models/chat.gguf"),
        ("https://huggingface.co/o/r/blob/main/f.gguf", "https://huggingface.co/o/r/resolve/main/f.gguf"),
    ],
)
def test_a_name_is_read_as_people_write_it(written, source):
    assert read_model("m", {"source": written}).source == source


def test_original_weights_need_no_file_list():
    assert [needs_file_choice(f"hf:{name}") for name in ("gguf-org/r", "o/r-GGUF/f.gguf", "o/r-GGUF", "o/r:latest")] == [0, 0, 1, 1]


@pytest.mark.parametrize(
    ("tag", "path"),
    [
        *[(tag, "m-Q4_K_M.gguf") for tag in ("", ":latest", ":q4_k_m", ":m-Q4_K_M.gguf")],
        (":Q4_K_XL", "m-UD-Q4_K_XL.gguf"),
        (":UD-Q4_K_XL", "m-UD-Q4_K_XL.gguf"),
        (":BF16", "BF16/m-BF16-00001-of-00002.gguf"),
    ],
)
def test_a_tag_selects_its_file_and_the_smallest_projector(tag, path):
    assert chosen(tag)[1:] == (path, "mmproj-F16.gguf", 30 if "BF16" in path else 20)


def test_without_a_tag_the_order_is_that_of_llama_cpp():
    assert chosen("", ["a-Q2_K.gguf", "a-Q8_0.gguf"]).tag == "Q8_0"
    assert chosen("", ["a-Q2_K.gguf", "a-Q6_K.gguf"]).tag == "Q2_K"


@pytest.mark.parametrize("tag", [":Q4_K", ":F16", ":Q5_0"])
def test_a_missing_quantization_is_an_error_that_lists_the_others(tag):
    with pytest.raises(InvalidField, match="IQ4_XS, Q4_K_M"):
        chosen(tag)


# File names of real repositories, as public projects have saved them; many lists are partial. The right choices are model-labelled.
REPOSITORIES = json.loads(Path(__file__).with_name("hub_repositories.json").read_text())


@pytest.mark.parametrize("repository", REPOSITORIES)
def test_each_tag_of_a_real_repository_gives_its_model_and_projector(repository):
    files = REPOSITORIES[repository]["files"]
    for has_sizes in {False, None not in files.values()}:  # without them, the names alone must decide
        offered = quantizations({path: size if has_sizes else 10**9 for path, size in files.items()})
        for tag, (path, projectors) in REPOSITORIES[repository]["tags"].items():
            found = choose(hub_file(f"hf:{repository}:{tag or 'latest'}"), offered)
            assert found.path == path
            assert found.projector in (projectors or [""])


@pytest.mark.parametrize(
    "stranger",
    ["imatrix_maker.gguf", "m-MXFP4_MOE.gguf", "m-NVFP4.gguf", "MTP/m-Q8_0-MTP.gguf", "a-LoRA-Q8_0.gguf", "a-Q8_0.gguf", "Compact.gguf"],
)
def test_one_more_file_changes_nothing_for_its_neighbours(stranger):
    files = {"m-Q4_K_M.gguf": 5000, "m-Q8_0.gguf": 8000, "mmproj-F16.gguf": 800}
    assert set(quantizations(files)) <= set(quantizations(files | {stranger: 400}))


def test_a_draft_head_is_not_offered_but_a_whole_model_with_one_is():
    files = {"m-Q2_K.gguf": 3000, "m-MTP-IQ1_S.gguf": 2000, "m-BF16.gguf": 16_000, "MTP/m-F16-MTP.gguf": 900}
    assert {each.tag for each in quantizations(files)} == {"Q2_K", "IQ1_S", "BF16"}


def test_each_of_a_repositorys_models_gets_only_its_own_projector():
    files = ["a/x-Q8_0.gguf", "a/mmproj-F16.gguf", "b/y-Q4_0.gguf", "z-Q2_K.gguf", "mmproj-z.gguf"]
    assert [chosen(tag, files).projector for tag in (":Q8_0", ":Q4_0", ":Q2_K")] == ["a/mmproj-F16.gguf", "", "mmproj-z.gguf"]


def test_a_word_of_the_models_own_name_marks_no_companion():
    sizes = {
        "med-assistant.gguf": 1607,
        "med-assistant-Q4_K_M.gguf": 492,
        "med-assistant-Q8_0.gguf": 854,
        "med-assistant-draft-Q4_0.gguf": 20,
    }
    assert {each.tag for each in quantizations(sizes)} == {"med-assistant", "Q4_K_M", "Q8_0"}
