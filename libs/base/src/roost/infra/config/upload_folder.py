"""The layout of a folder of uploaded models, on a coordinator and beside a backup.

An upload is a folder that is named after the hash of its MANIFEST, which lists each file's name, size and SHA-256.
"""

import asyncio
import gzip
import hashlib
import json
import os
import re
import tempfile
import zlib
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.models.sources import UPLOAD
from roost.infra.files import PRIVATE_FOLDER, make_folder, replace_file
from roost.v1.admin_pb2 import UploadedFile

MANIFEST: Final = ".manifest"
MAX_FILES: Final = 1000
PIECE_BYTES: Final = 512 * 1024
_BACKUP_START: Final = b'{"format": "roost-backup"'


def manifest_of(files: Sequence[UploadedFile]) -> bytes:
    """Return the content of an upload's MANIFEST. Raises InvalidField."""
    if not 0 < len(files) <= MAX_FILES or len({file.name for file in files}) < len(files):
        raise InvalidField("files", f"must list 1-{MAX_FILES} files with different names, in the first message")
    for file in files:
        if not (UPLOAD.fullmatch(f"upload:{'0' * 32}/{file.name}") and file.size_bytes and re.fullmatch(r"[0-9a-f]{64}", file.sha256)):
            raise InvalidField("files", f"{file.name[:80]!r} needs a name of A-Z a-z 0-9 . _ + - with an extension, content and a SHA-256")
    return json.dumps({"version": 1, "files": {file.name: (file.size_bytes, file.sha256) for file in files}}).encode()


def upload_id(files: Sequence[UploadedFile]) -> str:
    """Return the name of an upload's folder. Raises InvalidField."""
    return hashlib.sha256(manifest_of(files)).hexdigest()[:32]


def whole_files(folder: Path) -> list[UploadedFile]:
    """Return an upload's files, or [] unless all are there with their sizes. Blocks."""
    try:
        listed = json.loads((folder / MANIFEST).read_bytes())["files"]
        files = [UploadedFile(name=name, size_bytes=size_bytes, sha256=sha256) for name, (size_bytes, sha256) in listed.items()]
        is_whole = upload_id(files) == folder.name and all((folder / file.name).stat().st_size == file.size_bytes for file in files)
    except OSError, ValueError, LookupError, TypeError, AttributeError, InvalidField:
        return []
    return files if is_whole else []


def uploads_in(root: Path) -> list[Path]:
    """Return the folders of the uploads in `root`, whole or not. Blocks."""
    return sorted(root.glob("[0-9a-f]" * 32))


def beside(backup: Path) -> Path:
    """Return the folder for a backup's uploads."""
    return backup.with_name(f"{backup.name}.uploads")


def check_replaceable(backup: Path) -> None:
    """Raise InvalidField if writing a backup would destroy another kind of file, such as the database. Blocks. Also raises OSError."""
    if not backup.is_file() or not backup.stat().st_size:
        return
    with suppress(gzip.BadGzipFile, EOFError, zlib.error), gzip.open(backup) as content:
        if content.read(len(_BACKUP_START)) == _BACKUP_START:
            return
    raise InvalidField("file", f"{backup} exists and is not a Roost backup, so it is not replaced; choose another name")


async def read_pieces(*paths: Path) -> AsyncIterator[bytes]:
    """Yield the content of files. No piece spans two. Raises OSError."""
    for path in paths:
        with await asyncio.to_thread(path.open, "rb") as file:
            while piece := await asyncio.to_thread(file.read, PIECE_BYTES):
                yield piece


async def copy_upload(root: Path, files: Sequence[UploadedFile], read: Callable[[str], AsyncIterator[bytes]]) -> None:
    """Copy an upload into `root`, unless it is there. `read` yields the content of a source. Raises InvalidField or OSError."""
    folder = root / upload_id(files)
    if await asyncio.to_thread(whole_files, folder):
        return
    for each in (root, folder):
        make_folder(each, PRIVATE_FOLDER)
    for wanted in files:
        with tempfile.TemporaryDirectory(dir=folder, prefix=".partial-") as staging:
            digest, partial = hashlib.sha256(), Path(staging, wanted.name)
            with await asyncio.to_thread(partial.open, "wb") as file:
                async for piece in read(f"upload:{folder.name}/{wanted.name}"):
                    digest.update(piece)
                    await asyncio.to_thread(file.write, piece)
                file.flush()
                await asyncio.to_thread(os.fsync, file.fileno())
            if digest.hexdigest() != wanted.sha256:
                raise InvalidField("uploads", f"{folder.name}/{wanted.name} is damaged, so it was not copied")
            await asyncio.to_thread(partial.replace, folder / wanted.name)
    await asyncio.to_thread(replace_file, folder / MANIFEST, manifest_of(files))
