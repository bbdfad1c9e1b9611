"""Back up and restore a database without a running coordinator."""

import asyncio
import os
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

from roost.cluster.config_entries import MODEL, ConfigEntry
from roost.cluster.errors import InvalidField
from roost.coordinator.admin.last_database import WrongDatabase, read_last
from roost.coordinator.admin.stored import kept_revocations, unchecked_keys
from roost.coordinator.admin.uploads import Uploads
from roost.coordinator.database import backup, entries
from roost.coordinator.database.connection import Database
from roost.coordinator.database.location import parse_location
from roost.infra.config.upload_folder import beside, check_replaceable, copy_upload, read_pieces, uploads_in, whole_files
from roost.infra.process.startup import CannotStart
from roost.v1.admin_pb2 import UploadedFile

OnUpload = Callable[[Sequence[UploadedFile]], None]


class OfflineAdmin:
    """Has the backup methods of `RoostClient.admin`, for the --database and --state-dir of a coordinator.

    All methods raise InvalidField or DatabaseUnavailable.
    """

    def __init__(self, location: str, state_dir: Path | None) -> None:
        self._location = location
        with _as_invalid_field():
            self.path = where if isinstance(where := parse_location(location), Path) else None
        self._folder = state_dir or (self.path and self.path.parent)
        self._uploads = Uploads(self._folder and self._folder / "uploads")

    @contextmanager
    def _database(self, *, creates: bool = False) -> Iterator[Database]:
        if not creates and self.path is not None and not self.path.is_file():
            raise InvalidField("database", f"{self.path} does not exist")
        with _as_invalid_field(), closing(Database(self._location)) as database:
            yield database

    async def back_up(self, path: Path) -> None:
        """Write a backup. An existing one is replaced only by a whole one, of the database that the coordinator last used."""
        with _as_invalid_field():  # before SQLite opens the file, since closing it here would release SQLite's locks
            await asyncio.to_thread(check_replaceable, path)
        with self._database() as database, _as_invalid_field(), tempfile.TemporaryDirectory(dir=path.parent, prefix=".roost-") as folder:
            found, last = (await database.run(entries.read_lineage))[0], read_last(self._folder)
            if not found.continues(last) and await asyncio.to_thread(path.exists):
                raise WrongDatabase(found, last, f"the coordinator of {self._folder}")
            with os.fdopen(os.open(whole := Path(folder, path.name), os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
                await database.run(partial(backup.back_up, file=file), timeout_s=None)
                file.flush()
                os.fsync(file.fileno())
            await asyncio.to_thread(whole.replace, path)

    async def back_up_uploads(self, path: Path, on_upload: OnUpload) -> tuple[str, ...]:
        """Copy the models' uploads beside the backup, and return the models whose upload is missing."""
        with self._database() as database, _as_invalid_field():
            listed = self._uploads.listed(await _models(database))
            if listed.missing and self._folder is None:
                raise InvalidField("state_dir", "is needed, because the uploaded models are in the coordinator's state folder")
            for upload in listed.uploads:
                on_upload(upload.files)
                await copy_upload(beside(path), upload.files, lambda source: read_pieces(self._uploads.find(source)[0]))
        return tuple(listed.missing)

    async def restore(self, path: Path, on_warning: Callable[[str], None], on_upload: OnUpload) -> int:
        """Replace the database's content with a backup, and return the number of its entries."""
        with _as_invalid_field(), await asyncio.to_thread(path.open, "rb") as file, self._database(creates=True) as database:
            for folder in uploads_in(beside(path)):
                if self._folder is None:
                    raise InvalidField("state_dir", f"is needed for the uploads in {beside(path)}")
                if files := whole_files(folder):
                    on_upload(files)
                    await self._uploads.receive(files, read_pieces(*(folder / each.name for each in files)))
            restored = await database.rewrite(partial(backup.restore, file=file, in_place_of=[read_last(self._folder)]))
            self._uploads.release(None, models := await _models(database))
        for warning in (
            *kept_revocations(restored.revoked_keys),
            *unchecked_keys(restored.unchecked_keys),
            *self._uploads.warnings(models),
        ):
            on_warning(warning)
        return restored.entries


async def _models(database: Database) -> list[ConfigEntry]:
    return (await database.run(partial(entries.read, known=None))).of_kind(MODEL)


@contextmanager
def _as_invalid_field() -> Iterator[None]:
    try:
        yield
    except CannotStart as error:
        raise InvalidField("database", str(error).partition(": ")[2]) from error
    except OSError as error:
        raise InvalidField("file", f"{error.filename or 'the backup'} cannot be used: {error.strerror}") from error
