"""Keep the model files that operators upload, and stream them to workers.

An upload is a folder that is named after the hash of its MANIFEST, which lists each file's name, size and SHA-256.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import re
import shutil
import tempfile
import time
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, Final

from roost.cluster.errors import InvalidField, NotServedHere
from roost.cluster.models.sources import UPLOAD
from roost.cluster.sizes import format_size
from roost.service.files import PRIVATE_FOLDER, make_folder, replace_private
from roost.service.rpc.streams import Write
from roost.v1.admin_pb2 import DownloadFileResponse, UploadedFile
from roost.v1.worker_pb2 import CopyFileResponse, FileHeader

MANIFEST: Final = ".manifest"
PIECE_BYTES: Final = 512 * 1024
MAX_FILES: Final = 1000
KEEP_UNUSED_S: Final = 3600.0  # between an upload and the entry that names it
SPARE_BYTES: Final = 200_000_000  # of the disk, which the database may share


class Uploads:
    """The uploaded files in `folder`, which is None if the coordinator has nowhere to keep them."""

    def __init__(self, folder: Path | None) -> None:
        self._folder = folder

    def _root(self) -> Path:
        if self._folder is None:
            raise NotServedHere("this coordinator has no folder for uploads", "start it with --database and --state-dir")
        return self._folder

    async def receive(self, files: Sequence[UploadedFile], pieces: AsyncIterator[bytes]) -> str:
        """Store the files, and return the first one's source, or "" if they are not stored and no piece comes. Raises InvalidField."""
        root, manifest = self._root(), _manifest(files)
        folder = root / hashlib.sha256(manifest).hexdigest()[:32]
        source = f"upload:{folder.name}/{files[0].name}"
        with suppress(FileNotFoundError):
            os.utime(folder)
            return source
        if not (piece := await anext(pieces, b"")):
            return ""
        try:
            make_folder(root, PRIVATE_FOLDER)
            if (needed := sum(file.size_bytes for file in files)) > (free := shutil.disk_usage(root).free) - SPARE_BYTES:
                raise InvalidField("files", f"have {format_size(needed)}, but the coordinator's {root} has only {format_size(free)} free")
            with tempfile.TemporaryDirectory(dir=root, prefix="partial-", ignore_cleanup_errors=True) as staging:
                for file in files:
                    await _receive_file(Path(staging, file.name), file, piece, pieces)
                    piece = b""
                await asyncio.to_thread(replace_private, Path(staging, MANIFEST), manifest)
                if not folder.exists():  # another caller may have been faster
                    await asyncio.to_thread(os.rename, staging, folder)
        except OSError as error:
            raise InvalidField("files", f"cannot be stored in the coordinator's {root}: {error.strerror}") from error
        return source

    def find(self, source: str) -> tuple[Path, FileHeader]:
        """Return an uploaded file and its description. Raises InvalidField."""
        if (found := UPLOAD.fullmatch(source)) is not None and self._folder is not None:
            with suppress(OSError, ValueError, LookupError):
                folder = self._folder / found["id"]
                size_bytes, sha256 = json.loads((folder / MANIFEST).read_bytes())["files"][found["name"]]
                return folder / found["name"], FileHeader(size_bytes=size_bytes, sha256=sha256)
        raise InvalidField("source", f"{source[:300]} is not on this coordinator; upload the file again")

    async def send(self, source: str, offset: int, write: Write[DownloadFileResponse]) -> None:
        """Stream an uploaded file from `offset` on. Raises InvalidField."""
        path, header = self.find(source)
        header.offset = offset if offset <= header.size_bytes else 0
        try:
            with await asyncio.to_thread(path.open, "rb") as file:
                await write(DownloadFileResponse(part=CopyFileResponse(header=header)))
                file.seek(header.offset)
                while piece := await asyncio.to_thread(file.read, PIECE_BYTES):
                    await write(DownloadFileResponse(part=CopyFileResponse(piece=piece)))
        except OSError as error:
            raise InvalidField("source", f"{source} cannot be read on the coordinator: {error.strerror}") from error

    def prune(self, sources: Iterable[str], dropped: str) -> None:
        """Delete the uploads that none of the entries' `sources` names: that of the source `dropped` now, others after an hour. Blocks."""
        used = {found["id"] for source in sources if (found := UPLOAD.fullmatch(source))}
        with suppress(OSError, NotServedHere):
            for folder in self._root().iterdir():
                touched_at = max(each.stat().st_mtime for each in (folder, *folder.iterdir()))
                is_due = dropped.startswith(f"upload:{folder.name}/") or touched_at < time.time() - KEEP_UNUSED_S
                if is_due and folder.name not in used and re.fullmatch(r"[0-9a-f]{32}|partial-\w+", folder.name):
                    shutil.rmtree(folder)


def _manifest(files: Sequence[UploadedFile]) -> bytes:
    if not 0 < len(files) <= MAX_FILES or len({file.name for file in files}) < len(files):
        raise InvalidField("files", f"must list 1-{MAX_FILES} files with different names, in the first message")
    for file in files:
        if not (UPLOAD.fullmatch(f"upload:{'0' * 32}/{file.name}") and file.size_bytes and re.fullmatch(r"[0-9a-f]{64}", file.sha256)):
            raise InvalidField("files", f"{file.name[:80]!r} needs a name of A-Z a-z 0-9 . _ + - with an extension, content and a SHA-256")
    return json.dumps({"version": 1, "files": {file.name: (file.size_bytes, file.sha256) for file in files}}).encode()


async def _receive_file(path: Path, wanted: UploadedFile, piece: bytes, pieces: AsyncIterator[bytes]) -> None:
    digest, left = hashlib.sha256(), wanted.size_bytes

    def append(file: IO[bytes], piece: bytes) -> None:
        digest.update(piece)
        file.write(piece)

    with await asyncio.to_thread(path.open, "wb") as file:
        while left > 0 and (piece := piece or await anext(pieces, b"")):
            await asyncio.to_thread(append, file, piece)
            left, piece = left - len(piece), b""
        if left or digest.hexdigest() != wanted.sha256:
            raise InvalidField("files", f"{wanted.name} did not arrive with its stated size and SHA-256; was it changed meanwhile?")
        file.flush()
        await asyncio.to_thread(os.fsync, file.fileno())
