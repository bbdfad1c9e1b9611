"""An upload is deleted only some days after an edit has dropped it, and a lost or interrupted one can be uploaded again."""

import asyncio
import hashlib
import json
import os
import shutil
from types import SimpleNamespace

import pytest

from roost.cluster.config_entries import ConfigEntry
from roost.cluster.errors import InvalidField
from roost.coordinator.admin.uploads import MARGIN_BYTES, Uploads
from roost.v1.admin_pb2 import UploadedFile


async def upload(uploads, content, halfway=None):
    async def pieces():
        yield content[:1]
        if halfway is not None:
            await halfway()
        yield content[1:]

    file = UploadedFile(name="a.gguf", size_bytes=len(content), sha256=hashlib.sha256(content).hexdigest())
    return await uploads.receive([file], pieces())


async def downloaded(uploads, source):
    async def write(response):
        pieces.append(response.part.piece)

    pieces = []
    await uploads.send(source, 0, write)
    return b"".join(pieces)


def stored_after_days(uploads, folder, days, models):
    for path in folder.rglob("*"):
        os.utime(path, (path.stat().st_mtime - days * 86_400,) * 2)
    uploads.prune(models)
    return {each.read_bytes() for each in folder.glob("*/a.gguf")}


async def test_only_an_upload_that_an_edit_dropped_or_none_named_is_deleted_and_only_after_its_time(tmp_path):
    uploads, contents = Uploads(tmp_path, keep_days=7), {b"used", b"dropped", b"unlisted", b"added again"}
    models = {each: ConfigEntry("model", "m", json.dumps({"source": await upload(uploads, each)})) for each in contents}
    await upload(uploads, b"never named")
    uploads.release(None, models.values())
    for each in (b"dropped", b"added again"):
        assert uploads.release(models[each], [models[b"used"]])
    assert stored_after_days(uploads, tmp_path, 6, [models[b"used"]]) == {*contents, b"never named"}
    uploads.release(None, [models[b"added again"]])
    assert stored_after_days(uploads, tmp_path, 2, []) == contents - {b"dropped"}


@pytest.mark.parametrize(
    "damage", [lambda file: file.unlink(), lambda file: file.write_bytes(b"co"), lambda file: file.write_bytes(b"CONTENT")]
)
async def test_uploading_again_repairs_a_file(tmp_path, damage):
    uploads = Uploads(tmp_path)
    source = await upload(uploads, b"content")
    damage(uploads.find(source)[0])
    with pytest.raises(InvalidField):
        await downloaded(uploads, source)
    assert await downloaded(uploads, await upload(uploads, b"content")) == b"content"


async def test_an_upload_in_progress_keeps_its_space_and_its_files_but_a_killed_one_does_not(tmp_path, monkeypatch):
    async def halfway():
        with pytest.raises(InvalidField):
            await upload(uploads, b"b" * 60)
        await asyncio.to_thread(uploads.prune, [])

    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=MARGIN_BYTES + 100))
    (killed := tmp_path / "partial-killed").mkdir()
    (killed / "a.gguf").write_bytes(b"half")
    uploads = Uploads(tmp_path)
    assert await downloaded(uploads, await upload(uploads, b"a" * 60, halfway)) == b"a" * 60
    assert not killed.exists()
    assert await upload(uploads, b"b" * 60)
