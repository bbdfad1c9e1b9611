"""The folders of other programs, laid out by hand. tests/real_servers/test_own_models.py has the programs write them."""

import hashlib
import json
import os

import pytest

from roost.service.catalogue_file import CatalogueFile
from roost.service.model_folder import find_models


def write(path, content=b"GGUF"):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    return path


def in_ollama(store, place, **layers):
    listed = []
    for kind, content in layers.items():
        write(store / "blobs" / f"sha256-{(digest := hashlib.sha256(content).hexdigest())}", content)
        listed.append({"mediaType": f"application/vnd.ollama.image.{kind}", "digest": f"sha256:{digest}"})
    return write(store / "manifests" / place, json.dumps({"layers": listed}).encode())


def names(folder):
    return {spec.name: spec for spec in find_models(folder).specs}


def test_an_ollama_store_has_its_names_projectors_and_settings(tmp_path):
    params = b'{"temperature": 0.2, "num_predict": 9, "num_ctx": 4096}'
    in_ollama(tmp_path, "registry.ollama.ai/library/see/latest", model=b"GGUF1", projector=b"GGUF2")
    in_ollama(tmp_path, "registry.ollama.ai/me/pirate/v1", model=b"GGUF1", projector=b"GGUF2", params=params, system=b"Arr")
    in_ollama(tmp_path, "hf.co/o/r/Q8_0", model=b"GGUF3")
    found = names(tmp_path)
    assert found.keys() == {"see:latest", "hf.co/o/r:Q8_0"}
    assert found["see:latest"].other_names == ("see", "me/pirate:v1")
    assert (tmp_path / "blobs" / found["see:latest"].mmproj).read_bytes() == b"GGUF2"
    settings = found["see:latest"].request_for("me/pirate:v1")
    assert (settings.defaults, settings.system) == ({"temperature": 0.2, "max_tokens": 9}, "Arr")


@pytest.mark.parametrize(
    "damage", [b"", b"{", b"[]", b'{"layers": [{"mediaType": "x", "digest": "../../x"}]}', b'{"layers": null}', b"\xff"]
)
def test_a_damaged_manifest_costs_only_its_model(tmp_path, damage):
    in_ollama(tmp_path, "registry.ollama.ai/library/good/latest", model=b"GGUF1")
    write(tmp_path / "manifests/registry.ollama.ai/library/bad/7b", damage)
    assert names(tmp_path).keys() == {"good:latest"}
    assert ["bad:7b" in why for why in find_models(tmp_path).skipped.values()] == [True]


def test_what_only_ollama_can_run_points_to_adoption(tmp_path):
    in_ollama(tmp_path, "registry.ollama.ai/library/tuned/latest", model=b"GGUF1", adapter=b"GGUF2")
    assert ["--adopt" in why for why in find_models(tmp_path).skipped.values()] == [True]


def test_a_dangling_link_and_an_unreadable_folder_are_named(tmp_path, monkeypatch):
    write(tmp_path / "good.gguf"), write(tmp_path / "locked/x.gguf")
    (tmp_path / "gone.gguf").symlink_to("nowhere")
    scandir = os.scandir
    monkeypatch.setattr(os, "scandir", lambda path: scandir(path / "x.gguf" if path.name == "locked" else path))  # root can read anything
    assert names(tmp_path).keys() == {"good"}
    assert set(map(str, find_models(tmp_path).skipped)) == {"gone.gguf", "locked"}


def test_a_hub_cache_serves_the_newest_whole_file_with_a_projector_from_any_snapshot(tmp_path):
    root = tmp_path / "models--o--r-GGUF"
    for name in ("a/m-Q8_0.gguf", "a/mmproj-F16.gguf", "b/m-Q8_0.gguf", "b/m-F16-00001-of-00002.gguf"):
        write(root / "snapshots" / name)
    write(root / "snapshots/a/m-F16-00001-of-00002.gguf"), write(root / "snapshots/a/m-F16-00002-of-00002.gguf")
    write(root / "refs/main", b"b"), write(root / "blobs" / ("0" * 64))
    found = names(tmp_path)
    assert {name: spec.source.split("/")[-2] for name, spec in found.items()} == {"o/r-GGUF:Q8_0": "b", "o/r-GGUF:F16": "a"}
    assert found["o/r-GGUF:Q8_0"].mmproj == "../a/mmproj-F16.gguf"
    assert {"m-Q8_0", "hf.co/o/r-GGUF:Q8_0"} <= set(found["o/r-GGUF:Q8_0"].aliases)


def test_names_in_lm_studio_survive_a_second_quantization(tmp_path):
    folder = tmp_path / ".lmstudio/models"
    write(folder / "maker/Chat-7B-GGUF/Chat-7B-Q4_K_M.gguf")
    [before] = names(folder).values()
    write(folder / "maker/Chat-7B-GGUF/Chat-7B-Q2_K.gguf")
    after = names(folder)["chat-7b@q4_k_m"]
    assert before.name == "chat-7b"
    assert {before.name, *before.aliases} == {after.name, *after.aliases} == {"chat-7b", "chat-7b@q4_k_m", "Chat-7B-Q4_K_M"}


def test_the_cache_of_llama_cpp_is_named_by_its_manifests(tmp_path):
    write(tmp_path / "o_r_m-Q8_0.gguf"), write(tmp_path / "o_r_mmproj-F16.gguf"), write(tmp_path / "x_y_z.gguf")
    write(
        tmp_path / "manifest=o=r=Q8_0.json", b'{"ggufFile": {"rfilename": "m-Q8_0.gguf"}, "mmprojFile": {"rfilename": "mmproj-F16.gguf"}}'
    )
    write(tmp_path / "manifest=x=y=latest.json", b"{")
    assert {name: spec.mmproj for name, spec in names(tmp_path).items()} == {"o/r:Q8_0": "o_r_mmproj-F16.gguf", "x_y_z": ""}


def test_a_gguf_file_needs_no_extension(tmp_path):
    write(tmp_path / "llama-3.1-8b"), write(tmp_path / "README", b"text"), write(tmp_path / "copy.gguf.bak")
    os.mkfifo(tmp_path / "pipe")
    assert names(tmp_path).keys() == names(tmp_path / "llama-3.1-8b").keys() == {"llama-3.1-8b"}


def test_a_file_follows_its_folders_and_keeps_the_built_in_models(tmp_path):
    write(tmp_path / "one/a.gguf")
    file = CatalogueFile(write(tmp_path / "models.toml", b'folders = ["one", "two"]'), "V")
    assert {"a", "smollm2-135m"} <= set(file.catalogue.names)
    assert not file.has_changed()
    in_ollama(tmp_path / "two", "registry.ollama.ai/library/b/latest", model=b"GGUF1")
    assert [file.has_changed(), file.has_changed()] == [False, True]
    assert file.read()[1].added == ("b:latest",)


def test_two_stores_with_one_name_keep_their_other_names(tmp_path):
    for store, name in (("a", "llama"), ("b", "llama"), ("b", "mine")):
        in_ollama(tmp_path / store, f"registry.ollama.ai/library/{name}/latest", model=b"GGUF1", system=name.encode())
    catalogue = CatalogueFile(write(tmp_path / "models.toml", b'folders = ["a", "b"]'), "V").catalogue
    assert [catalogue.get(name).request_for(name).system for name in ("llama", "mine", "mine:latest")] == ["llama", "mine", "mine"]
