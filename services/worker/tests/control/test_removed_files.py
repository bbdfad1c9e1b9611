"""The files of a removed model that still has requests are deleted after those, unless a model needs them by then."""

from unittest.mock import AsyncMock

import pytest
from hang_timeout import HANG_TIMEOUT_S
from server_worker import eventually
from structlog.testing import capture_logs

from roost.cluster.catalogue import Catalogue, parse_catalogue
from roost.worker.control.catalogue import removed_files
from roost.worker.model_files.store.removal import Deleted


def catalogue_of(name):
    return parse_catalogue(f'[models.{name}]\nsource = "hf:org/m-GGUF/m.gguf"\n', "models.toml")


@pytest.mark.parametrize("added", ["", "m", "twin"])
async def test_files_are_deleted_when_the_requests_have_ended_unless_a_model_needs_them(tmp_path, monkeypatch, added):
    asked, deleted, served, retired = [], [], [Catalogue(())], {"another name of the file"}

    async def delete_files(files, *_):
        asked.append(files)
        if len(asked) == 3:
            served.append(catalogue_of(added) if added else served[-1])
            retired.clear()
        elif not retired:
            deleted.append(files)
            return Deleted(0, [])
        return Deleted(0, files)

    monkeypatch.setattr(removed_files, "delete_files", delete_files)
    monkeypatch.setattr(removed_files, "CHECK_S", 0)
    monkeypatch.setattr(removed_files, "DELETE_WAIT_S", HANG_TIMEOUT_S)
    files = removed_files.RemovedFiles(tmp_path, lambda: served[-1], lambda: bool(retired))
    assert (await files.delete("m", [catalogue_of("m")])).problem
    await eventually(lambda: deleted)
    assert (bool(asked[0]), deleted) == (True, [[] if added else asked[0]])


async def test_a_file_that_another_process_keeps_is_logged(tmp_path, monkeypatch):
    retired = [False, True]
    monkeypatch.setattr(removed_files, "delete_files", AsyncMock(return_value=Deleted(0, [tmp_path / "m.gguf"])))
    monkeypatch.setattr(removed_files, "DELETE_WAIT_S", 0.0)
    files = removed_files.RemovedFiles(tmp_path, lambda: Catalogue(()), retired.pop)
    with capture_logs() as logs:
        await files.delete("m", [catalogue_of("m")])
        await eventually(lambda: [line for line in logs if line["event"] == "model_files_not_deleted"])
