"""Make space for a download by deleting what Roost has fetched and no model names, least recently used first."""

import os
import shutil
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from roost.cluster.catalogue import Catalogue
from roost.cluster.errors import RoostError
from roost.infra.telemetry.logs import get_logger
from roost.worker.model_files.download.hub_cache import HubCache
from roost.worker.model_files.download.hub_revisions import CachedRevision, recorded_revisions
from roost.worker.model_files.store.disk_space import MIN_FREE_BYTES
from roost.worker.model_files.store.inventory import last_use, lock_unused, remove_file, stored_files
from roost.worker.model_files.store.paths import ModelPaths

log = get_logger()


class _Unnamed(NamedTuple):
    used_at: float
    path: Path
    size_bytes: int
    delete: Callable[[], bool]  # returns False if it is in use


class UnnamedFiles:
    """`catalogue` returns the worker's models, and `uploads` the cluster's uploaded sources. It may have their only copies."""

    def __init__(
        self, models_dir: Path, hub_cache: HubCache, catalogue: Callable[[], Catalogue], uploads: Callable[[], Iterable[str]]
    ) -> None:
        self._models_dir = models_dir
        self._hub_cache = hub_cache
        self._catalogue = catalogue
        self._uploads = uploads

    def make_space(self, size_bytes: int) -> bool:
        """Make `size_bytes` free, and return whether anything was deleted. Delete nothing if that is too little. Blocks."""
        with suppress(OSError):  # the download reports it
            if (missing := size_bytes + MIN_FREE_BYTES - shutil.disk_usage(self._models_dir).free) <= 0:
                return False
            catalogue = self._catalogue()
            mentions = repr([(spec.command, spec.args, dict(spec.options)) for spec in catalogue])  # such as a draft model
            unnamed = sorted([*self._files(catalogue, mentions), *self._revisions(catalogue, mentions)], key=lambda each: each[:2])
            if sum(each.size_bytes for each in unnamed) < missing:
                return False
            before = missing
            for each in unnamed:
                if missing > 0 and each.delete():
                    missing -= each.size_bytes
                    log.info(
                        "model_file_removed", path=str(each.path), size_bytes=each.size_bytes, why="no model names it, and the disk is full"
                    )
            return missing < before
        return False

    def _files(self, catalogue: Catalogue, mentions: str) -> Iterator[_Unnamed]:
        paths = ModelPaths(catalogue, self._models_dir)
        named = {os.path.realpath(path) for spec in catalogue for path in paths.files_of(spec)}
        upload_folders = set()  # with an upload's projector
        for source in self._uploads():
            with suppress(RoostError):
                upload_folders.add(paths.fetched_path(source).parent)
        for file in stored_files(self._models_dir):
            is_named = os.path.realpath(file.path) in named or file.path.parent in upload_folders or file.path.name in mentions
            is_linked = file.is_complete and file.path.stat().st_nlink > 1  # to the user's Hugging Face cache, so that it frees nothing
            if not (is_named or is_linked or file.is_in_use):
                yield _Unnamed(file.used_at, file.path, file.size_bytes, partial(remove_file, self._models_dir, file.path))

    def _revisions(self, catalogue: Catalogue, mentions: str) -> Iterator[_Unnamed]:
        own = recorded_revisions(self._models_dir)
        staying = {cached for spec in catalogue if (cached := self._hub_cache.revision_of(spec)) is not None}
        mentions += repr([spec.source for spec in catalogue if self._hub_cache.revision_of(spec) is None])
        for record, cached in own.items():
            repository = cached.folder.name.removeprefix("models--").replace("--", "/")
            with lock_unused(record) as is_free:
                if not is_free or repository in mentions or cached.folder.name in mentions:
                    staying.add(cached)
        for record, cached in own.items():
            if cached not in staying and (blobs := cached.own_blobs(staying)):
                size_bytes = sum(blob.stat().st_size for blob in blobs if blob.exists())
                yield _Unnamed(last_use(record), cached.snapshot, size_bytes, partial(_delete_revision, record, cached, blobs))


def _delete_revision(record: Path, cached: CachedRevision, blobs: list[Path]) -> bool:
    with lock_unused(record) as is_free:
        if is_free:
            cached.delete(blobs)
            record.unlink()
        return is_free
