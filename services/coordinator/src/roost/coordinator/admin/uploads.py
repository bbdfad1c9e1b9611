"""Keep the model files that operators upload, and stream them to workers.

Only an upload with an UNUSED mark is ever deleted. It has one from its arrival until a model names it, and again once an edit drops it. So
a restore or a wrong database, which merely does not list an upload, cannot cost it.
"""

import asyncio
import hashlib
import os
import shutil
import tempfile
import threading
import time
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, Final

from roost.cluster.config_entries import ConfigEntry
from roost.cluster.errors import InvalidField, NotServedHere
from roost.cluster.models.sources import UPLOAD
from roost.cluster.sizes import format_size
from roost.infra.catalogue_file import truncate_names
from roost.infra.config.upload_folder import MANIFEST, PIECE_BYTES, manifest_of, upload_id, uploads_in, whole_files
from roost.infra.files import PRIVATE_FOLDER, locked, make_folder, replace_file
from roost.infra.rpc.streams import Write
from roost.infra.telemetry.logs import get_logger
from roost.infra.times import DAY_S
from roost.v1.admin_pb2 import DownloadFileResponse, ListUploadsResponse, UploadedFile
from roost.v1.worker_pb2 import CopyFileResponse, FileHeader

UNUSED: Final = ".unused"  # an empty file, whose time says since when
IN_PROGRESS: Final = ".lock"  # held while a partial folder is written
KEEP_DAYS: Final = 7.0
MARGIN_BYTES: Final = 200_000_000  # of the disk, which the database may share


class Uploads:
    """The uploaded files in `folder`, which is None if the coordinator has nowhere to keep them."""

    def __init__(self, folder: Path | None, keep_days: float = KEEP_DAYS) -> None:
        self._folder = folder
        self._keep_days = keep_days
        self._expected_bytes: dict[object, int] = {}  # of each upload in progress
        self._changing = threading.Lock()

    def _root(self) -> Path:
        if self._folder is None:
            raise NotServedHere("this coordinator has no folder for uploads", "start it with --database and --state-dir")
        return self._folder

    async def receive(self, files: Sequence[UploadedFile], pieces: AsyncIterator[bytes]) -> str:
        """Store the files, and return the first one's source, or "" if they are not stored and no piece comes. Raises InvalidField."""
        root = self._root()
        folder = root / upload_id(files)
        source, this = f"upload:{folder.name}/{files[0].name}", object()
        if await asyncio.to_thread(self._renew, folder):
            return source
        if not (piece := await anext(pieces, b"")):
            return ""
        try:
            await asyncio.to_thread(self._remove_partial)
            make_folder(root, PRIVATE_FOLDER)
            self._reserve(this, sum(file.size_bytes for file in files))
            with (
                tempfile.TemporaryDirectory(dir=root, prefix="partial-", ignore_cleanup_errors=True) as staging,
                locked(Path(staging, IN_PROGRESS)),
            ):
                for file in files:
                    await self._receive_file(this, Path(staging, file.name), file, piece, pieces)
                    piece = b""
                await asyncio.to_thread(self._keep, Path(staging), folder, files)
        except OSError as error:
            raise InvalidField("files", f"cannot be stored in the coordinator's {root}: {error.strerror}") from error
        finally:
            self._expected_bytes.pop(this, None)
        return source

    def _renew(self, folder: Path) -> bool:
        """Return whether an upload is stored, and if so keep it for the whole time again."""
        with self._changing, suppress(OSError):
            os.utime(folder / UNUSED)
        return bool(whole_files(folder))

    def _reserve(self, upload: object, size_bytes: int) -> None:
        root, expected = self._root(), sum(self._expected_bytes.values())
        if size_bytes > (free := max(0, shutil.disk_usage(root).free - MARGIN_BYTES - expected)):
            others = " beside the uploads in progress" if expected else ""
            fix = f"free some space; no model needs a folder there that has a file {UNUSED}"
            raise InvalidField("files", f"have {format_size(size_bytes)}, but {root} has room for {format_size(free)}{others}; {fix}")
        self._expected_bytes[upload] = size_bytes

    async def _receive_file(self, upload: object, path: Path, wanted: UploadedFile, piece: bytes, pieces: AsyncIterator[bytes]) -> None:
        digest, left = hashlib.sha256(), wanted.size_bytes

        def append(file: IO[bytes], piece: bytes) -> None:
            digest.update(piece)
            file.write(piece)

        with await asyncio.to_thread(path.open, "wb") as file:
            while left > 0 and (piece := piece or await anext(pieces, b"")):
                await asyncio.to_thread(append, file, piece)
                self._expected_bytes[upload] -= len(piece)
                left, piece = left - len(piece), b""
            if left or digest.hexdigest() != wanted.sha256:
                raise InvalidField("files", f"{wanted.name} did not arrive with its stated size and SHA-256; was it changed meanwhile?")
            file.flush()
            await asyncio.to_thread(os.fsync, file.fileno())

    def _keep(self, staging: Path, folder: Path, files: Sequence[UploadedFile]) -> None:
        replace_file(staging / MANIFEST, manifest_of(files))
        with self._changing:
            if folder.exists():  # it has lost a file, or another caller was faster
                for name in (*(file.name for file in files), MANIFEST):
                    (staging / name).replace(folder / name)
            else:
                (staging / UNUSED).touch()
                staging.rename(folder)
                (folder / IN_PROGRESS).unlink()  # any earlier, `_remove_partial` could take a new lock and delete the files

    def find(self, source: str) -> tuple[Path, FileHeader]:
        """Return an uploaded file and its description. Blocks. Raises InvalidField."""
        if (found := UPLOAD.fullmatch(source)) is not None and self._folder is not None:
            for file in whole_files(folder := self._folder / found["id"]):
                if file.name == found["name"]:
                    return folder / file.name, FileHeader(size_bytes=file.size_bytes, sha256=file.sha256)
        raise InvalidField("source", f"{source[:300]} is not on this coordinator; upload the file again")

    async def send(self, source: str, offset: int, write: Write[DownloadFileResponse]) -> None:
        """Stream an uploaded file from `offset` on. A damaged one is set aside, so that an upload replaces it. Raises InvalidField."""
        path, header = await asyncio.to_thread(self.find, source)
        header.offset = offset if offset <= header.size_bytes else 0
        digest = hashlib.sha256()

        def read(file: IO[bytes]) -> bytes:
            digest.update(piece := file.read(PIECE_BYTES))
            return piece

        try:
            with await asyncio.to_thread(path.open, "rb") as file:
                await write(DownloadFileResponse(part=CopyFileResponse(header=header)))
                file.seek(header.offset)
                piece = await asyncio.to_thread(read, file)
                while following := await asyncio.to_thread(read, file):  # the reader may leave as soon as it has the last piece
                    await write(DownloadFileResponse(part=CopyFileResponse(piece=piece)))
                    piece = following
            if not header.offset and digest.hexdigest() != header.sha256:
                await asyncio.to_thread(path.replace, path.with_name(f".{path.name}.damaged"))
                raise InvalidField("source", f"{source} is damaged on the coordinator; upload the file again")
            if piece:
                await write(DownloadFileResponse(part=CopyFileResponse(piece=piece)))
        except OSError as error:
            raise InvalidField("source", f"{source} cannot be read on the coordinator: {error.strerror}") from error

    def listed(self, models: Iterable[ConfigEntry]) -> ListUploadsResponse:
        """Return the uploads that these models name, and the models whose upload is missing. Blocks."""
        response = ListUploadsResponse()
        for name, users in _users_by_upload(models).items():
            if self._folder is not None and (files := whole_files(self._folder / name)):
                response.uploads.add(files=files)
            else:
                response.missing.extend(users)
        return response

    def warnings(self, models: Iterable[ConfigEntry]) -> list[str]:
        """Return a warning if any of these models lacks its upload. Blocks."""
        if not (missing := self.listed(models).missing):
            return []
        fix = "Upload each again with `roost models set NAME source=FILE`, or restore a backup that has its FILE.uploads folder beside it."
        return [f"The coordinator lacks the uploaded files of {', '.join(truncate_names(sorted(missing)))}. {fix}"]

    def release(self, dropped: ConfigEntry | None, models: Iterable[ConfigEntry]) -> list[str]:
        """Update the marks after an edit that replaced or removed a model, and return what the operator should know. Blocks."""
        if self._folder is None:
            return []
        used, notes = _users_by_upload(models), []
        with self._changing:
            for name in used:
                with suppress(OSError):
                    (self._folder / name / UNUSED).unlink()
            for name in _users_by_upload([] if dropped is None else [dropped]).keys() - used.keys():
                with suppress(OSError):
                    (self._folder / name / UNUSED).touch()
                    notes.append(f"No model uses the upload in {self._folder / name} now. It is deleted in {self._keep_days:g} days.")
        return notes

    def prune(self, models: Iterable[ConfigEntry]) -> None:
        """Delete what an interrupted upload has left, and the marked uploads that have had their time. Blocks."""
        if self._folder is None:
            return
        self._remove_partial()
        used = _users_by_upload(models)
        for folder in uploads_in(self._folder):
            with self._changing, suppress(OSError):
                if folder.name in used:
                    (folder / UNUSED).unlink()
                elif (folder / UNUSED).stat().st_mtime < time.time() - self._keep_days * DAY_S:
                    shutil.rmtree(folder)
                    get_logger().info("upload_deleted", folder=str(folder))

    def _remove_partial(self) -> None:
        for folder in self._root().glob("partial-*"):
            with suppress(OSError):
                if any(each.name != IN_PROGRESS for each in folder.iterdir()):  # else its writer may be about to take the lock
                    with locked(folder / IN_PROGRESS):
                        shutil.rmtree(folder)


def _users_by_upload(models: Iterable[ConfigEntry]) -> dict[str, list[str]]:
    users: dict[str, list[str]] = {}
    for model in models:
        if "upload:" in model.settings_json and (found := UPLOAD.fullmatch(str(model.settings.get("source")))):
            users.setdefault(found["id"], []).append(model.name)
    return users
