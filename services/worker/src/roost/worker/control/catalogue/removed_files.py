"""Delete what this worker has downloaded for a model that the coordinator has removed, also after the model's last requests."""

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from roost.cluster.catalogue import Catalogue
from roost.infra.telemetry.logs import get_logger
from roost.v1 import admin_pb2
from roost.worker.model_files.store.removal import Deleted, delete_files, files_only_of

DELETE_WAIT_S: Final = 10.0  # for a removed model to be unloaded
CHECK_S: Final = 2.0  # between tries, at first
MAX_CHECK_S: Final = 60.0
BACKOFF: Final = 1.1
_IN_USE: Final = "they are in use, and it deletes them afterwards unless it stops first"

log = get_logger()


class RemovedFiles:
    """Deletes files in `folder`. `served` returns the present catalogue."""

    def __init__(self, folder: Path, served: Callable[[], Catalogue]) -> None:
        self._folder = folder
        self._served = served
        self._tasks: set[asyncio.Task[None]] = set()

    async def delete(self, name: str, earlier: Sequence[Catalogue]) -> admin_pb2.WorkerAnswer:
        """Delete the files that only this model of the `earlier` catalogues has needed."""
        try:
            deleted = await self._delete(name, earlier, DELETE_WAIT_S)
        except OSError as error:
            return admin_pb2.WorkerAnswer(problem=f"{error.filename}: {error.strerror}")
        if not deleted.in_use:
            return admin_pb2.WorkerAnswer(freed_bytes=deleted.freed_bytes)
        task = asyncio.create_task(self._delete_when_free(name, earlier), name=f"delete the files of {name}")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return admin_pb2.WorkerAnswer(freed_bytes=deleted.freed_bytes, problem=_IN_USE)

    def close(self) -> None:
        """Leave the files that are still in use."""
        for task in self._tasks:
            task.cancel()

    async def _delete(self, name: str, earlier: Sequence[Catalogue], wait_s: float) -> Deleted:
        files: set[Path] = set()
        for before in earlier:
            files.update(await asyncio.to_thread(files_only_of, name, before, self._served(), self._folder))
        return await delete_files(sorted(files), self._folder, wait_s)

    async def _delete_when_free(self, name: str, earlier: Sequence[Catalogue]) -> None:
        """Try again until no process holds the files. Each try leaves those that a model has come to need."""
        pause_s = CHECK_S
        try:
            while True:
                deleted = await self._delete(name, earlier, 0.0)
                if deleted.freed_bytes:
                    log.info("model_files_deleted", model=name, size_bytes=deleted.freed_bytes, why="the model was removed")
                if not deleted.in_use:
                    return
                await asyncio.sleep(pause_s)
                pause_s = min(MAX_CHECK_S, pause_s * BACKOFF)
        except OSError as error:
            log.warning("model_files_not_deleted", model=name, why=str(error))
