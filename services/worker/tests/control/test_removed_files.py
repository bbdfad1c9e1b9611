"""The files of a removed model that still has requests are deleted after those, unless a model needs them by then."""

import asyncio

import pytest
from server_worker import eventually

from roost.cluster.catalogue import Catalogue, parse_catalogue
from roost.worker.control.catalogue import removed_files
from roost.worker.model_files.store.removal import Deleted


def catalogue_of(name):
    return parse_catalogue(f'[models.{name}]\nsource = "hf:org/m-GGUF/m.gguf"\n', "models.toml")


@pytest.mark.parametrize("added", ["", "m", "twin"])
async def test_files_are_judged_again_when_the_requests_have_ended(tmp_path, monkeypatch, added):
    asked, served, retired = [], [Catalogue(())], {"m"}

    async def delete_files(files, *_):
        asked.append(files)
        return Deleted(0, files if retired else [])

    monkeypatch.setattr(removed_files, "delete_files", delete_files)
    monkeypatch.setattr(removed_files, "CHECK_S", 0)
    files = removed_files.RemovedFiles(tmp_path, lambda: served[-1], retired.__contains__)
    assert (await files.delete("m", [catalogue_of("m")])).problem
    await asyncio.sleep(0.01)
    [in_use] = asked
    if added:
        served.append(catalogue_of(added))
    retired.clear()
    await eventually(lambda: len(asked) == 2)
    assert (bool(in_use), asked[1]) == (True, [] if added else in_use)
