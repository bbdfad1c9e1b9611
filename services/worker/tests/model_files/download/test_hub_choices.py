"""Hub names without the hub, and choices that an earlier release saved. The hub is a stand-in; huggingface_hub is real."""

import hashlib
import json

import pytest
from stub_hub import COMMIT, stub_hub
from tiny_gguf import write_tiny_gguf

from roost.cluster.catalogue import Catalogue
from roost.cluster.models.toml_entries import read_model
from roost.worker.model_files.download.hub_access import Uninspected
from roost.worker.model_files.download.hub_names import HubNames
from roost.worker.model_files.store.model_store import ModelStore


@pytest.fixture
def hub():
    with stub_hub() as hub:
        yield hub


def resolved(folder, environment, source):
    return HubNames(folder / "store", environment).resolve(read_model("m", {"source": source}))


def in_shared_cache(folder, name, content):
    """Leave a file as huggingface_hub leaves a Xet download."""
    root, shared = folder / "hf/hub/models--o--r-GGUF", folder / "hf/hub/blobs/ab" / ("ab" * 32)
    blob, link = root / "blobs" / hashlib.sha256(content).hexdigest(), root / "snapshots" / COMMIT / name
    for each in (shared, blob, link, root / "refs/main"):
        each.parent.mkdir(parents=True, exist_ok=True)
    shared.write_bytes(content), blob.symlink_to(shared), link.symlink_to(blob), (root / "refs/main").write_text(COMMIT)


@pytest.mark.slow
@pytest.mark.parametrize("is_told", [True, False], ids=["HF_HUB_OFFLINE", "hub fails"])
def test_a_cached_model_is_chosen_and_installed_without_the_hub(hub, tmp_path, is_told):
    content = write_tiny_gguf(tmp_path / "tiny.gguf").read_bytes()
    in_shared_cache(tmp_path, "m-UD-Q4_K_XL.gguf", content)
    if is_told:  # a later download has moved `main` on
        (tmp_path / "hf/hub/models--o--r-GGUF/refs/main").write_text("2" * 40)
    hub.publish("o/r-GGUF", "m-UD-Q4_K_XL.gguf", content)
    hub.refusals = [503] * 20
    environment = hub.environment(tmp_path) | ({"HF_HUB_OFFLINE": "1"} if is_told else {})
    spec = resolved(tmp_path, environment, "hf:o/r-GGUF:Q4_K_XL")
    assert ModelStore(Catalogue([spec]), tmp_path / "store", environment=environment).prepare(spec, print).read_bytes() == content
    with pytest.raises(Uninspected, match="HF_HUB_OFFLINE" if is_told else "HF_ENDPOINT"):
        resolved(tmp_path, environment, "hf:o/r-GGUF:Q8_0")
    assert bool(hub.asked) is not is_told


def test_a_name_that_was_pulled_is_found_offline_in_another_spelling(hub, tmp_path):
    hub.publish("o/r-GGUF", "m-Q4_K_M.gguf", b"1")
    online = resolved(tmp_path, hub.environment(tmp_path), "hf:o/r-GGUF:Q4_K_M")
    assert resolved(tmp_path, hub.environment(tmp_path) | {"HF_HUB_OFFLINE": "1"}, "hf:o/r-GGUF").source == online.source


def test_a_short_rate_limit_is_waited_out(hub, tmp_path):
    hub.publish("o/r-GGUF", "m-Q4_K_M.gguf", b"1")
    hub.refusals = [429, 429]
    assert resolved(tmp_path, hub.environment(tmp_path), "hf:o/r-GGUF").source.endswith("m-Q4_K_M.gguf")


@pytest.mark.parametrize(
    ("tag", "before", "after"),
    [
        (":Q8_0", "MTP/m-Q8_0-MTP.gguf", "m-Q8_0.gguf"),
        (":Q8_0", "m-MAX-Q8_0.gguf", "m-MAX-Q8_0.gguf"),
        ("", "imatrix_x.gguf", "m-Q4_K_M.gguf"),
        ("", "m-Q8_0.gguf", "m-Q8_0.gguf"),
    ],
)
def test_a_choice_of_version_1_is_renewed_once_and_keeps_a_right_file(hub, tmp_path, tag, before, after):
    source, environment = f"hf:o/r-GGUF{tag}", hub.environment(tmp_path)
    for name, size in {"m-Q8_0": 800, "m-MAX-Q8_0": 900, "m-Q4_K_M": 500, "MTP/m-Q8_0-MTP": 40, "imatrix_x": 5, "mmproj-F16": 80}.items():
        hub.publish("o/r-GGUF", f"{name}.gguf", bytes(size))
    resolved(tmp_path, environment, source)
    [saved] = (tmp_path / "store/hub-names").iterdir()
    saved.write_text(json.dumps({"version": 1, "source": source, "file": ["Q8_0", before, "", 40]}))
    assert resolved(tmp_path, environment | {"HF_HUB_OFFLINE": "1"}, source).source.endswith(before)
    renewed = resolved(tmp_path, environment, source)
    assert (renewed.source, renewed.mmproj) == (f"hf:o/r-GGUF/{after}", "mmproj-F16.gguf")
    hub.asked.clear()
    assert (resolved(tmp_path, environment, source), hub.asked) == (renewed, [])
