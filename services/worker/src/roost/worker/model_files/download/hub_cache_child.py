"""The process that fills the Hugging Face cache: `hub_cache_child REPOSITORY REVISION CACHE mistral|hf`.

It prints JSON lines: `done` and `total` bytes, and at a failure its `error`. huggingface_hub links the finished files into the cache's
snapshot.
"""

import os
import sys
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from huggingface_hub import hf_hub_download
from huggingface_hub.file_download import repo_folder_name
lazy from filelock import lock_descriptor

from roost.cluster.errors import message_of
from roost.cluster.models.sources import HubFile
from roost.worker.checksums import hash_file
from roost.worker.engines.command.families.hub_model import DESCRIBING_FILES, TOKENIZER_FILE
from roost.worker.model_files.download.http_download import (
    DownloadFailed,
    check_disk_space,
    emit_json,
)
from roost.worker.model_files.download.hub_client import file_metadata, hub_session, needs_library, sha256_in, top_level_files, transfer
from roost.worker.model_files.download.hub_revisions import PARTIAL
from roost.worker.model_files.download.hub_weights import weight_files

TRANSFERS: Final = 4
PROGRESS_S: Final = 0.25


@dataclass(frozen=True, slots=True)
class _Blob:
    """One file's content, which the cache names after its digest."""

    file: HubFile
    path: Path
    size_bytes: int

    @property
    def done_bytes(self) -> int:
        """The bytes that have arrived, through Roost or the library."""
        for file in (self.path, self.path.with_suffix(PARTIAL), *self.path.parent.glob(f"{self.path.name}*.incomplete")):
            with suppress(OSError):
                return file.stat().st_size
        return 0

    def download(self) -> None:
        """Download and verify the file. Raises DownloadFailed, OSError."""
        if self.path.exists() or needs_library(self.size_bytes):
            return
        unfinished = self.path.with_suffix(PARTIAL)
        with unfinished.open("ab") as lock:
            lock_descriptor(lock.fileno())  # another model or worker may be fetching the same file
            if self.path.exists():
                unfinished.unlink(missing_ok=True)
                return
            transfer(self.file, unfinished)
            unfinished.with_name(f"{unfinished.name}.version").unlink(missing_ok=True)
            sha256 = sha256_in(self.path.name)
            if unfinished.stat().st_size != self.size_bytes or (sha256 and hash_file(unfinished, _show_life) != sha256):
                unfinished.unlink()
                raise DownloadFailed(f"{self.file.path} does not match the hub's size or SHA-256; retry")
            unfinished.replace(self.path)


def _show_life() -> bool:
    emit_json(status="")
    return False


def fill_cache(repository: str, revision: str, cache: Path, *, prefers_mistral: bool) -> None:
    """Put the repository's weights and configs into `cache`. The server fetches the other small files itself."""
    model = HubFile(repository=repository, revision=revision, path="")
    link = partial(hf_hub_download, repository, revision=revision, cache_dir=cache)
    names = top_level_files(model)
    files = weight_files(names, lambda name: Path(link(name)).read_bytes(), prefers_mistral=prefers_mistral)
    folder, blobs = cache / repo_folder_name(repo_id=repository, repo_type="model") / "blobs", {}
    for name in files:
        found = file_metadata(replace(model, path=name))
        if not (found.etag and found.etag.isalnum() and found.size):
            raise DownloadFailed(f"the hub gives no digest or size for {name}")
        blobs[name] = _Blob(replace(model, path=name, revision=found.commit_hash or revision), folder / found.etag, found.size)
    folder.mkdir(parents=True, exist_ok=True)
    total = sum(blob.size_bytes for blob in blobs.values())
    emit_json(done=(done := sum(blob.done_bytes for blob in blobs.values())), total=total)
    check_disk_space(folder, total, existing_bytes=done)

    for name in {*DESCRIBING_FILES, TOKENIZER_FILE, "adapter_config.json"}.intersection(names):  # first, so that cached weights imply them
        link(name)

    def obtain(name: str) -> None:
        blobs[name].download()
        link(name)

    threads = ThreadPoolExecutor(TRANSFERS)
    pending = {threads.submit(obtain, name) for name in files}
    while pending:
        finished, pending = wait(pending, PROGRESS_S, FIRST_EXCEPTION)
        for each in finished:
            each.result()
        emit_json(done=sum(blob.done_bytes for blob in blobs.values()), total=total)


def main(repository: str, revision: str, cache: str, preferred: str) -> None:
    try:
        with hub_session(repository):
            fill_cache(repository, revision, Path(cache), prefers_mistral=preferred == "mistral")
    except Exception as error:  # noqa: BLE001 - the worker reports it
        with suppress(OSError):  # the worker has died
            emit_json(error=" ".join(message_of(error).split()))
        os._exit(1)  # without waiting for the other transfers


if __name__ == "__main__":
    main(*sys.argv[1:])
