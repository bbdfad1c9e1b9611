"""Download from the Hugging Face Hub: a single file, or the files needed to convert a model to GGUF.

Config files come first, so that no weights are downloaded for an unsupported model. A file in the user's Hugging Face cache is hard-linked
or copied instead, and that cache is never changed.
"""

import itertools
import os
import re
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from httpx2 import TransportError
from huggingface_hub import hf_hub_download, try_to_load_from_cache
from huggingface_hub.errors import HfHubHTTPError, OfflineModeIsEnabled
from huggingface_hub.file_download import HfFileMetadata

from roost.cluster.models.sources import HubFile
from roost.cluster.values import Table, table
from roost.worker.checksums import hash_file, short_digest
from roost.worker.model_files.convert.llama_shape import llama_shape
from roost.worker.model_files.convert.model_config import UnsupportedModel, parse_json_object
from roost.worker.model_files.convert.pre_tokenizer import pre_tokenizer
from roost.worker.model_files.download.cached_files import cached_files
from roost.worker.model_files.download.http_download import (
    check_disk_space,
    emit_json,
)
from roost.worker.model_files.download.hub_client import file_metadata, hub_session, metadata_or_none, needs_library, sha256_in, transfer

Fetched = tuple[Path, str]  # the path and its sha256, or "" if the Hub has none

_WEIGHTS: Final = "model.safetensors"
_PART: Final = re.compile(r"[\w.-]+\.safetensors")
_Q8_SIZE_RATIO: Final = 17 / 32  # size of Q8_0 relative to 16-bit weights


def from_hub(file: HubFile, folder: Path) -> list[Fetched]:
    """Download one Hub file, or a whole model if `file` has no path. Raises DownloadFailed, OSError, ValueError."""
    with hub_session(file.repository):
        if not file.path:
            return _download_model(file, folder)
        try:
            metadata = file_metadata(file)
        except (TransportError, OfflineModeIsEnabled, HfHubHTTPError) as error:
            is_refusal = isinstance(error, HfHubHTTPError) and not error.response.is_server_error
            if is_refusal or (cached := _cached(file, file.revision) or _cached_earlier(file)) is None:
                raise
            return [(_link(cached, folder / cached.name), sha256_in(_blob_name(cached)))]
        emit_json(size=metadata.size or 0)
        return [_download(file, metadata, folder)]


def _download_model(model: HubFile, folder: Path) -> list[Fetched]:
    """Download a model's files from a single commit. Raises Hub errors, or UnsupportedModel before any weights are fetched."""
    config = metadata_or_none(replace(model, path="config.json"))
    model = replace(model, revision=config.commit_hash or model.revision) if config else model
    described = [
        _download_required(model, "config.json", folder, llama_shape),
        _download_required(model, "tokenizer.json", folder, pre_tokenizer),
        *filter(None, (_download_optional(model, name, folder) for name in ("tokenizer_config.json", "chat_template.jinja"))),
    ]
    whole = metadata_or_none(replace(model, path=_WEIGHTS))
    weights = {_WEIGHTS: whole} if whole else {part: file_metadata(replace(model, path=part)) for part in _shard_names(model, folder)}
    size_bytes = sum(metadata.size or 0 for metadata in weights.values())
    emit_json(size=size_bytes + sum(path.stat().st_size for path, _ in described))
    existing_bytes = sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())
    check_disk_space(folder, round(size_bytes * (1 + _Q8_SIZE_RATIO)), existing_bytes=existing_bytes)
    return [*described, *(_download(replace(model, path=name), metadata, folder) for name, metadata in weights.items())]


def _download_required(model: HubFile, name: str, folder: Path, check: Callable[[Table], object]) -> Fetched:
    """Download a required JSON file and validate it with `check`. Raises UnsupportedModel if it is missing or invalid."""
    fetched = _download_optional(model, name, folder)
    if fetched is None:
        raise UnsupportedModel(f"has no {name}, which a safetensors model needs")
    check(parse_json_object(fetched[0].read_text("utf-8"), name))
    return fetched


def _download_optional(model: HubFile, name: str, folder: Path) -> Fetched | None:
    file = replace(model, path=name)
    metadata = metadata_or_none(file)
    return _download(file, metadata, folder) if metadata else None


def _shard_names(model: HubFile, folder: Path) -> list[str]:
    """Return the names of the weight shards, from the safetensors index. Raises UnsupportedModel if the index is invalid."""
    names: set[object] = set()
    _download_required(model, f"{_WEIGHTS}.index.json", folder, lambda index: names.update(table(index.get("weight_map")).values()))
    parts = [name for name in names if isinstance(name, str) and _PART.fullmatch(name)]
    if not parts or len(parts) < len(names):
        raise UnsupportedModel(f"has a {_WEIGHTS}.index.json that does not list valid safetensors files")
    return sorted(parts)


def _download(file: HubFile, metadata: HfFileMetadata, folder: Path) -> Fetched:
    """Download one file into a per-commit folder, so that partial files of different commits never mix."""
    commit = metadata.commit_hash or file.revision
    into = folder / short_digest(commit.encode())
    into.mkdir(exist_ok=True)
    path = into / file.path.rpartition("/")[2]
    sha256 = sha256_in(metadata.etag or "")
    if (cached := _cached(file, commit) or _cached(file, file.revision, sha256 or "-")) and _is_intact(cached, metadata.size, sha256):
        return _link(cached, path), sha256
    if path.exists() and path.stat().st_nlink > 1:  # never write through a link into the user's cache
        path.unlink()
    if needs_library(metadata.size or 0):
        path = Path(hf_hub_download(file.repository, file.path, revision=commit, local_dir=into))
    else:
        transfer(replace(file, revision=commit), path)
    return path, sha256


def _cached(file: HubFile, revision: str, blob: str = "") -> Path | None:
    """Return the file's path in the user's Hugging Face cache, or None if it is absent. `blob` is an optional content hash to require."""
    found = try_to_load_from_cache(file.repository, file.path, revision=revision)
    return Path(found) if isinstance(found, str) and blob in ("", _blob_name(Path(found))) else None


def _cached_earlier(file: HubFile) -> Path | None:
    """Return a GGUF file that the cache has only from an earlier commit."""
    with suppress(OSError, ValueError):
        return cached_files(file, os.environ)[1].get(file.path)
    return None


def _blob_name(cached: Path) -> str:
    """Return the name of a cached file's blob, which is its digest. The blob may be a link in turn, to a file named by another hash."""
    return cached.readlink().name if cached.is_symlink() else ""


def _is_intact(cached: Path, size_bytes: int | None, sha256: str) -> bool:
    blocks = itertools.count()

    def show_progress() -> bool:
        if next(blocks) % 100 == 0:
            emit_json(status="")
        return False

    return size_bytes in (None, cached.stat().st_size) and (not sha256 or hash_file(cached, show_progress) == sha256)


def _link(cached: Path, path: Path) -> Path:
    """Hard-link the file `cached` to `path`, or copy it if `path` is on another file system."""
    emit_json(status=f"using {cached}")
    path.unlink(missing_ok=True)
    try:
        os.link(cached.resolve(), path)
    except OSError:
        check_disk_space(path.parent, cached.stat().st_size)
        shutil.copyfile(cached, path)
    return path
