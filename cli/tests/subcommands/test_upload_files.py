"""An upload takes the files that a folder would serve together."""

import struct

import pytest
from tiny_gguf import write_tiny_gguf

from roost.cli.storage.upload_files import files_to_upload
from roost.cluster.errors import InvalidField


def write_projector(path):
    def text(value):
        return struct.pack("<Q", len(value)) + value

    fields = text(b"general.architecture") + struct.pack("<I", 8) + text(b"clip")
    path.write_bytes((b"GGUF" + struct.pack("<IQQ", 3, 0, 1) + fields).ljust(96, b"\0"))
    return path


@pytest.mark.parametrize(
    ("model", "projector", "settings", "is_taken"),
    [
        ("vision.gguf", "mmproj-vision.gguf", {}, True),
        ("vision.gguf", "mmproj-F16.gguf", {"options": {"threads": 1}}, True),
        ("Q4_K_M/vision-Q4_K_M.gguf", "mmproj-F16.gguf", {}, True),
        ("vision.gguf", "mmproj-other.gguf", {}, False),
        ("vision.gguf", "mmproj-vision.gguf", {"options": {"mmproj": ""}}, False),
        ("vision.gguf", "mmproj-vision.gguf", {"base": "another"}, False),
    ],
)
def test_the_projector_that_a_folder_would_pair_goes_along(tmp_path, model, projector, settings, is_taken):
    (tmp_path / "repo" / model).parent.mkdir(parents=True)
    files = [write_tiny_gguf(tmp_path / "repo" / model), write_projector(tmp_path / "repo" / projector)]
    assert files_to_upload(str(files[0]), settings, {}) == files[: 1 + is_taken]
    assert settings.get("options", {}).get("mmproj") == (projector if is_taken else None)


def test_a_new_file_brings_its_own_projector_and_never_drops_the_former_in_silence(tmp_path):
    model, previous = write_tiny_gguf(tmp_path / "v2.gguf"), {"options": {"mmproj": "mmproj-v1.gguf"}}
    with pytest.raises(InvalidField):
        files_to_upload(str(model), dict(previous), previous)
    projector = write_projector(tmp_path / "mmproj-v2.gguf")
    assert files_to_upload(str(model), dict(previous), previous) == [model, projector]


def test_what_a_folder_would_not_serve_is_refused(tmp_path):
    (tmp_path / "unfinished.gguf.aria2").touch()
    for path in (write_tiny_gguf(tmp_path / "unfinished.gguf"), write_projector(tmp_path / "mmproj.gguf")):
        with pytest.raises(InvalidField):
            files_to_upload(str(path), {}, {})
