"""The files of a removed model that are still in use are deleted afterwards, unless a model needs them by then."""

from unittest.mock import AsyncMock

import pytest
from server_worker import eventually
from structlog.testing import capture_logs

from roost.cluster.catalogue import Catalogue, parse_catalogue
from roost.worker.control.catalogue import removed_files
from roost.worker.model_files.store.removal import Deleted


def catalogue_of(name):
    return parse_catalogue(f'[models.{name}]\nsource = "hf:org/m-GGUF/m.gguf"\n', "models.toml")


@pytest.mark.parametrize("added", ["", "m", "twin"])
async def test_files_are_deleted_once_they_are_free_unless_a_model_needs_them(tmp_path, monkeypatch, added):
    asked, deleted, served = [], [], [Catalogue(())]

    async def delete_files(files, *_):
        asked.append(files)
        if len(asked) == 3:
            served.append(catalogue_of(added) if added else served[-1])
        elif len(asked) > 3:
            deleted.append(files)
            return Deleted(0, [])
        return Deleted(0, files)

    monkeypatch.setattr(removed_files, "delete_files", delete_files)
    monkeypatch.setattr(removed_files, "CHECK_S", 0)
    monkeypatch.setattr(removed_files, "DELETE_WAIT_S", 0.0)  # they are held for longer than the command waits
    files = removed_files.RemovedFiles(tmp_path, lambda: served[-1])
    assert (await files.delete("m", [catalogue_of("m")])).problem
    await eventually(lambda: deleted)
    assert (bool(asked[0]), deleted) == (True, [[] if added else asked[0]])


@pytest.mark.parametrize(("outcome", "event"), [(Deleted(7, []), "model_files_deleted"), (PermissionError(), "model_files_not_deleted")])
async def test_the_outcome_of_a_late_deletion_is_logged(tmp_path, monkeypatch, outcome, event):
    monkeypatch.setattr(removed_files, "delete_files", AsyncMock(side_effect=[Deleted(0, [tmp_path / "m.gguf"]), outcome]))
    files = removed_files.RemovedFiles(tmp_path, lambda: Catalogue(()))
    with capture_logs() as logs:
        await files.delete("m", [catalogue_of("m")])
        await eventually(lambda: [line for line in logs if line["event"] == event])
