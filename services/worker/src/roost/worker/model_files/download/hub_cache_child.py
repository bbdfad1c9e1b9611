"""The process that fills the Hugging Face cache: `hub_cache_child REPOSITORY REVISION CACHE mistral|hf`.

It prints JSON lines: `done` and `total` bytes, and at a failure its `error`. Roost does the transfers, because huggingface_hub cannot
resume after its process exits. The library then links the finished files into the cache's snapshot.
"""

from __future__ import annotations

import fcntl
import os
import re
import sys
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from huggingface_hub import HfApi, constants, get_hf_file_metadata, get_session, hf_hub_download, hf_hub_url
from huggingface_hub.errors import GatedRepoError
from huggingface_hub.file_download import repo_folder_name
from huggingface_hub.utils import build_hf_headers  # type: ignore[attr-defined]  # it is public by the library's documents

from roost.cluster.errors import message_of
from roost.worker.checksums import hash_file
from roost.worker.model_files.download.http_download import (
    DownloadFailed,
    check_disk_space,
    download_client,
    emit_json,
    fetch_file,
    request_hooks,
)
from roost.worker.model_files.download.hub_weights import CONFIGS, weight_files

TRANSFERS: Final = 4
PROGRESS_S: Final = 0.25
_PARTIAL: Final = ".roost-partial"


@dataclass(frozen=True, slots=True)
class _Blob:
    """One file's content, which the cache names after its digest."""

    url: str
    path: Path
    size_bytes: int

    @property
    def done_bytes(self) -> int:
        """The bytes that have arrived, through Roost or the library."""
        for file in (self.path, self.path.with_suffix(_PARTIAL), *self.path.parent.glob(f"{self.path.name}*.incomplete")):
            with suppress(OSError):
                return file.stat().st_size
        return 0

    def download(self) -> None:
        """Download and verify the file. Raises DownloadFailed, OSError."""
        if self.path.exists() or self.size_bytes > constants.MAX_HTTP_DOWNLOAD_SIZE:  # the hub serves those only through its library
            return
        unfinished = self.path.with_suffix(_PARTIAL)
        with unfinished.open("ab") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # another model or worker may be fetching the same file
            if self.path.exists():
                unfinished.unlink(missing_ok=True)
                return
            with download_client(self.url, constants.HF_HUB_DOWNLOAD_TIMEOUT, build_hf_headers()) as client:
                fetch_file(client, self.url, unfinished)
            unfinished.with_name(f"{unfinished.name}.version").unlink(missing_ok=True)
            is_sha256 = re.fullmatch(r"[0-9a-f]{64}", self.path.name)
            if unfinished.stat().st_size != self.size_bytes or (is_sha256 and hash_file(unfinished, _show_life) != self.path.name):
                unfinished.unlink()
                raise DownloadFailed(f"{self.url} does not match the hub's size or SHA-256; retry")
            unfinished.replace(self.path)


def _show_life() -> bool:
    emit_json(status="")
    return False


def fill_cache(repository: str, revision: str, cache: Path, *, prefers_mistral: bool) -> None:
    """Put the repository's weights and configs into `cache`. The server fetches the other small files itself."""
    get_session().event_hooks["request"] += request_hooks(constants.ENDPOINT)  # for the library's own transfers
    link = partial(hf_hub_download, repository, revision=revision, cache_dir=cache)
    names = [entry.path for entry in HfApi().list_repo_tree(repository, revision=revision)]
    files = weight_files(names, lambda name: Path(link(name)).read_bytes(), prefers_mistral=prefers_mistral)
    folder, blobs = cache / repo_folder_name(repo_id=repository, repo_type="model") / "blobs", {}
    for name in files:
        found = get_hf_file_metadata(hf_hub_url(repository, name, revision=revision))
        if not (found.etag and found.etag.isalnum() and found.size):
            raise DownloadFailed(f"the hub gives no digest or size for {name}")
        blobs[name] = _Blob(hf_hub_url(repository, name, revision=found.commit_hash or revision), folder / found.etag, found.size)
    folder.mkdir(parents=True, exist_ok=True)
    total = sum(blob.size_bytes for blob in blobs.values())
    emit_json(done=(done := sum(blob.done_bytes for blob in blobs.values())), total=total)
    check_disk_space(folder, total, existing_bytes=done)

    for name in set(CONFIGS).intersection(names):  # first, so that cached weights imply them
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
        fill_cache(repository, revision, Path(cache), prefers_mistral=preferred == "mistral")
    except Exception as error:  # noqa: BLE001 - the worker reports it
        fix = "; accept the repository's terms on the hub, and set HF_TOKEN" if isinstance(error, GatedRepoError) else ""
        with suppress(OSError):  # the worker has died
            emit_json(error=" ".join(message_of(error).split()) + fix)
        os._exit(1)  # without waiting for the other transfers


if __name__ == "__main__":
    main(*sys.argv[1:])
