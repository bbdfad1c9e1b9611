"""A folder of GGUF files serves as a catalogue. The files here hold only filler, so their names decide."""

import os
from pathlib import Path

import pytest

from roost.cluster.catalogue import parse_catalogue
from roost.infra import model_folder
from roost.infra.catalogue_file import ENTRIES_PER_POLL, CatalogueChanges, CatalogueFile, read_catalogue
from roost.infra.model_folder import MAX_DEPTH, find_models
from roost.infra.process.startup import CannotStart


def fill(folder, *names, size=10):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(b"x" * size)
    return folder


def read(path):
    return read_catalogue(path, "MODELS")


def reloaded(file):
    assert [file.has_changed(), file.has_changed()] == [False, True]
    found, changes = file.read()
    file.apply(found)
    return changes


def test_a_file_gets_the_entry_that_a_catalogue_would_give_it(tmp_path, monkeypatch):
    fill(tmp_path, "models/Qwen3.5 8B.Q4_K_M.gguf", "models/README.md")
    monkeypatch.chdir(tmp_path)
    written = f'[models."Qwen3.5 8B.Q4_K_M"]\nsource = "path:{tmp_path}/models/Qwen3.5 8B.Q4_K_M.gguf"\nsize = 10'
    assert list(read(Path("models"))) == list(parse_catalogue(written, ""))


def test_subfolders_are_searched_to_the_stated_depth(tmp_path):
    fill(tmp_path, "publisher/repo/a.gguf", "B.GGUF", "d/" * MAX_DEPTH + "deep.gguf", "d/" * (MAX_DEPTH + 1) + "deeper.gguf")
    assert read(tmp_path).names == ("B", "a", "deep")


def test_a_split_model_is_one_entry_with_the_size_of_all_parts(tmp_path):
    fill(tmp_path, *(f"big-0000{part}-of-00003.gguf" for part in (1, 2, 3)))
    for path in (tmp_path, tmp_path / "big-00001-of-00003.gguf"):
        (spec,) = read(path)
        assert (spec.name, spec.source, spec.size_bytes) == ("big", f"path:{tmp_path}/big-00001-of-00003.gguf", 30)


def test_hidden_unfinished_and_unusable_files_are_skipped(tmp_path):
    reported = ["half-00001-of-00002.gguf", "tail-00002-of-00002.gguf", "aria.gguf", "n" * 200 + ".gguf", os.fsdecode(b"\xff.gguf")]
    fill(tmp_path, "good.gguf", "._good.gguf", ".cache/a.gguf", "b.gguf.part", "aria.gguf.aria2", "imatrix.gguf", *reported)
    fill(tmp_path, "empty.gguf", size=0)
    os.mkfifo(tmp_path / "pipe.gguf")
    assert read(tmp_path).names == ("good",)
    assert set(map(str, find_models(tmp_path).skipped)) == {*reported, "empty.gguf"}


def test_symlinks_are_followed_once_and_keep_their_names(tmp_path):
    folder = fill(tmp_path / "models", "a.gguf")
    fill(tmp_path, "blobs/0123", size=7)
    for name, target in {"b.gguf": "../blobs/0123", "loop": ".", "broken.gguf": "gone", "self.gguf": "self.gguf"}.items():
        (folder / name).symlink_to(target)
    assert {spec.name: spec.size_bytes for spec in read(folder)} == {"a": 10, "b": 7}
    assert read(folder / "b.gguf").names == ("b",)


@pytest.mark.parametrize(
    ("models", "others"),
    [
        ({"g/gemma-Q4_K_M": "mmproj-model-f16.gguf", "g/gemma-UD-IQ2_XXS": "mmproj-model-f16.gguf", "text": ""}, ["g/mmproj-model-f16"]),
        ({"gemma-3-4b-it-Q8_0": "mmproj-gemma-3-4b-f16.gguf", "gemma-3-1b": ""}, ["mmproj-gemma-3-4b-f16"]),
        ({"v": "v.mmproj-Q8_0.gguf", "v-2": "mmproj-v-2.gguf"}, ["v.mmproj-Q8_0", "mmproj-v-2"]),
        ({"one": "", "two": ""}, ["mmproj-F16"]),
        ({"text": ""}, ["mmproj-llava"]),
        ({"r/Q4_K_M/v-Q4_K_M": "../mmproj-F16.gguf", "r/v-Q8_0/v-Q8_0": "../mmproj-F16.gguf", "other/text": ""}, ["r/mmproj-F16"]),
        ({"r/v": "mmproj/mmproj-F16.gguf"}, ["r/mmproj/mmproj-F16"]),
        ({"Q4_0/one": "", "Q8_0/two": "", "text/model": ""}, ["mmproj-F16"]),
        ({"repo/vision": "mmproj-siglip.gguf"}, ["repo/mmproj-siglip"]),
    ],
)
def test_a_projector_is_attached_to_its_model_and_never_listed(tmp_path, models, others):
    fill(tmp_path, *(f"{name}.gguf" for name in (*models, *others)))
    expected = {Path(name).name: (projector, 20 if projector else 10) for name, projector in models.items()}
    assert {spec.name: (spec.mmproj, spec.size_bytes) for spec in read(tmp_path)} == expected


def test_colliding_names_get_their_folders(tmp_path):
    fill(tmp_path, "m.gguf", "a/m.gguf", "b/c/m.gguf", "b/x.gguf", "s.gguf", "s-00001-of-00001.gguf")
    assert set(read(tmp_path).names) == {"m", "a/m", "b/c/m", "x", "s.gguf", "s-00001-of-00001.gguf"}


def test_a_single_file_is_served_with_its_projector_and_without_its_neighbours(tmp_path):
    fill(tmp_path, "a.gguf", "mmproj-a.gguf", "b.gguf")
    assert [(spec.name, spec.mmproj) for spec in read(tmp_path / "a.gguf")] == [("a", "mmproj-a.gguf")]


@pytest.mark.parametrize("name", ["", "mmproj-a.gguf", "missing.gguf"])
def test_a_path_without_a_model_is_rejected(tmp_path, name):
    fill(tmp_path, "mmproj-a.gguf", "model.safetensors")
    with pytest.raises(CannotStart, match="MODELS") as caught:
        read(tmp_path / name)
    assert str(tmp_path / name) in str(caught.value)


def test_a_folder_with_too_many_entries_is_rejected(tmp_path, monkeypatch):
    monkeypatch.setattr(model_folder, "MAX_ENTRIES", 3)
    assert read(fill(tmp_path, "a.gguf", "sub/1")).names == ("a",)
    with pytest.raises(CannotStart):
        read(fill(tmp_path, "sub/2"))


def test_added_replaced_and_removed_files_are_picked_up(tmp_path):
    file = CatalogueFile(fill(tmp_path, "a.gguf"), "MODELS")
    fill(tmp_path, "notes.txt")
    assert not any(file.has_changed() for _ in range(3))
    fill(tmp_path, "new/b.gguf")
    assert reloaded(file) == CatalogueChanges(added=("b",))
    fill(tmp_path, "a.gguf", size=11)
    assert reloaded(file) == CatalogueChanges(changed=("a",))
    (tmp_path / "a.gguf").unlink()
    (tmp_path / "new/b.gguf").unlink()
    assert reloaded(file) == CatalogueChanges(removed=("a", "b"))


def test_a_growing_file_or_a_missing_folder_causes_no_reload(tmp_path):
    folder = fill(tmp_path / "models", "a.gguf")
    file = CatalogueFile(folder, "MODELS")
    for size in range(1, 5):
        fill(folder, "b.gguf", size=size)
        assert not file.has_changed()
    folder.rename(tmp_path / "away")
    assert not any(file.has_changed() for _ in range(3))


def test_a_large_folder_is_scanned_at_fewer_polls(tmp_path):
    file = CatalogueFile(fill(tmp_path, "a.gguf", *map(str, range(ENTRIES_PER_POLL))), "MODELS")
    fill(tmp_path, "b.gguf")
    assert [file.has_changed() for _ in range(4)] == [False, False, False, True]
