"""Keep the model list and the recently used workers in a file, so that a gateway that restarts without a scheduler still serves."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec

from roost.cluster.errors import InvalidField
from roost.flow.known_workers import KnownWorker
from roost.gateway.models.directory import DirectoryEntry, ModelDirectory
from roost.gateway.router.router import Router
from roost.infra.files import PRIVATE_FOLDER, make_folder, replace_file
from roost.infra.telemetry.logs import get_logger

HEADER: Final = b"roost routes 1\n"  # _Routes follows, as JSON
SAVE_S: Final = 0.5  # between checks for a change


class _Routes(msgspec.Struct):
    models: tuple[DirectoryEntry, ...] = ()
    workers: tuple[KnownWorker, ...] = ()


class SavedRoutes:
    """Fills a new client and directory from the file in `folder`, and writes their changes back."""

    def __init__(self, folder: Path, client: Router, directory: ModelDirectory) -> None:
        self._file, self._client, self._directory = folder / "routes", client, directory
        self._saved = _Routes()
        with suppress(OSError, msgspec.DecodeError, UnicodeDecodeError, InvalidField):  # a scheduler knows all of it
            if (content := self._file.read_bytes()).startswith(HEADER):
                self._saved = msgspec.json.decode(content[len(HEADER) :], type=_Routes)
                directory.restore(self._saved.models)
                client.add_known_workers(self._saved.workers)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Save changes during the block, and at its end."""
        task = asyncio.create_task(self._keep_saving(), name="saving routes")
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait({task})
            await self._save()

    async def _keep_saving(self) -> None:
        while True:
            await asyncio.sleep(SAVE_S)
            await self._save()

    async def _save(self) -> None:
        routes = _Routes(self._directory.listed, tuple(sorted(self._client.known_workers())))
        if routes != self._saved:
            try:
                await asyncio.to_thread(self._write, routes)
            except OSError as error:  # the keys' snapshot fails too, with a warning
                get_logger().debug("routes_not_saved", why=str(error))
            self._saved = routes

    def _write(self, routes: _Routes) -> None:
        make_folder(self._file.parent, PRIVATE_FOLDER)
        replace_file(self._file, HEADER + msgspec.json.encode(routes))
