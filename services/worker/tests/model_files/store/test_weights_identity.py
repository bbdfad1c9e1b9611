"""A model's identity follows its file's content."""

import os
import shutil

import pytest
from server_worker import worker_with
from tiny_gguf import write_tiny_gguf

from roost.cluster.catalogue import Catalogue
from roost.cluster.models.toml_entries import read_model
from roost.cluster.replica import Replica
from roost.infra.gguf.header import read_header
from roost.worker import checksums
from roost.worker.model_files.store import model_store
from roost.worker.model_files.store.validation import read_validated_header


def change_one_tensor(path):
    header, name = read_header(path), "blk.1.ffn_down.weight"
    with path.open("r+b") as file:
        file.seek(header.tensor_offsets[name])
        file.write(bytes(header.tensor_bytes[name]))


async def test_a_large_file_is_identified_without_hashing_all_of_it(tmp_path, monkeypatch):
    monkeypatch.setattr(model_store, "MAX_HASHED_BYTES", 0)
    monkeypatch.setattr(checksums, "hash_file", lambda *_: pytest.fail("it was hashed"))
    paths = [write_tiny_gguf(tmp_path / "a.gguf"), tmp_path / "copy.gguf", tmp_path / "tuned.gguf"]
    for path in paths[1:]:
        shutil.copy(paths[0], path)
    change_one_tensor(paths[2])
    store, spec = model_store.ModelStore(Catalogue([]), tmp_path), read_model("m", {"source": "path:a.gguf"})
    original, copy, tuned = [await store.weights_id(spec, path) for path in paths]
    assert original == copy != tuned


@pytest.mark.slow
async def test_a_new_date_restarts_no_model_but_new_content_does(tmp_path):
    pytest.importorskip("xllamacpp")
    path = write_tiny_gguf(tmp_path / "m.gguf")
    draft = write_tiny_gguf(tmp_path / "draft.gguf")
    async with worker_with(tmp_path, f'[models.m]\nsource = "path:{path}"\noptions.draft = "{draft}"') as running:
        await running.runtime.load("m")
        for seconds in (1, 2):
            os.utime(path, (seconds, seconds))
            os.utime(draft, (seconds, seconds))
            assert running.runtime.preparation.restart_cause(Replica("m")) is None
        change_one_tensor(path)
        await running.runtime.preparation.recipes.sample_files("m")
        assert running.runtime.preparation.restart_cause(Replica("m")) is not None


def test_a_file_system_that_cannot_find_holes_has_none(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(45, "Operation not supported")

    path = write_tiny_gguf(tmp_path / "m.gguf")
    monkeypatch.setattr(os, "lseek", refuse)
    assert read_validated_header(read_model("m", {"source": "path:m.gguf"}), path).vocabulary
