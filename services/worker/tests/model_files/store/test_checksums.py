"""Large files are hashed once."""

import hashlib
import os
from pathlib import Path

import pytest

from roost.worker.checksums import HashingCancelled, cached_sha256, hash_file


@pytest.fixture
def weights(tmp_path: Path) -> Path:
    path = tmp_path / "weights.gguf"
    path.write_bytes(b"GGUF" * 100)
    return path


def never() -> bool:
    return False


def at_once() -> bool:
    return True


def test_a_file_that_was_hashed_is_not_read_again(weights: Path, tmp_path: Path) -> None:
    sha256 = hashlib.sha256(b"GGUF" * 100).hexdigest()
    assert cached_sha256(weights, tmp_path / "notes", never) == sha256
    assert cached_sha256(weights, tmp_path / "notes", at_once) == sha256


@pytest.mark.parametrize("change", ["size", "time"])
def test_a_file_that_has_changed_is_hashed_again(weights: Path, tmp_path: Path, change: str) -> None:
    before = cached_sha256(weights, tmp_path, never)
    if change == "size":
        weights.write_bytes(b"GGUF" * 101)
    else:
        weights.write_bytes(b"GGML" * 100)
        os.utime(weights, ns=(1, 1))
    assert cached_sha256(weights, tmp_path, never) != before


@pytest.mark.parametrize("written", ["", "[]", "{}", '{"sha256": 7}', "\x00"])
def test_a_corrupt_checksum_cache_causes_a_rehash(weights: Path, tmp_path: Path, written: str) -> None:
    sha256 = cached_sha256(weights, tmp_path, never)
    (note,) = tmp_path.glob("*.sha256")
    note.write_text(written)
    assert cached_sha256(weights, tmp_path, never) == sha256


def test_a_read_only_folder_causes_a_rehash_but_no_failure(weights: Path, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("no folder")
    assert cached_sha256(weights, tmp_path / "file", never) == hash_file(weights)


def test_hashing_can_be_cancelled(weights: Path) -> None:
    with pytest.raises(HashingCancelled):
        hash_file(weights, at_once)
