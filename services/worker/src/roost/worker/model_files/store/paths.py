"""Say where each model's files are in the models folder, or will be, and whether a quantized file is out of date."""

import contextlib
import errno
import json
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.errors import RoostError
from roost.cluster.models.hub_pin import at_commit
from roost.cluster.models.sources import file_name, former_source, is_fetched, is_hub_repository
from roost.infra.files import SHARED, write_file
from roost.infra.gguf.header import shards_of
from roost.worker.checksums import (
    has_stamp,
    noted_sha256,
    origin_note,
    short_digest,
)
from roost.worker.engines.command.command_line import uses_store
from roost.worker.engines.gguf.companions import downloads_projector, projector_of
from roost.worker.model_files.store.inventory import FileLease

_UNSAFE: Final = re.compile(r"[^A-Za-z0-9._-]+")


class ModelPaths:
    """Maps a model's configuration to paths in the models folder. Changes nothing on disk."""

    def __init__(self, catalogue: Catalogue, models_dir: Path) -> None:
        self._catalogue = catalogue
        self._models_dir = models_dir

    def path_of(self, spec: ModelSpec) -> Path:
        """Return where the model's file is, or will be. Raises OSError."""
        kind, _, rest = spec.source.partition(":")
        if is_fetched(spec.source):
            return self._revision_path(spec)
        if spec.quantized_from:
            return self.quantized_path(spec, self._catalogue.get(spec.quantized_from[0]))
        return self._models_dir / expand_home(rest) if kind == "path" else self.assembled_path(rest)

    def files_of(self, spec: ModelSpec) -> list[Path]:
        """Return where the model's file and its multimodal projector are, or will be. A split file is listed by its first part."""
        if not has_files(spec):
            return []
        try:
            path = self.path_of(spec)
            return [path, *filter(None, [projector_of(spec, path) if spec.mmproj else None])]
        except OSError, RoostError:  # the load reports it
            return []

    def built_files(self, spec: ModelSpec) -> list[Path]:
        """Return the model's file and, if Roost downloads that too, its multimodal projector."""
        return self.files_of(spec)[: 2 if self.downloads_projector(spec) else 1]

    def downloads_projector(self, spec: ModelSpec) -> bool:
        """Return whether Roost downloads the model's multimodal projector."""
        return bool(spec.mmproj) and is_fetched(spec.source) and downloads_projector(spec, self.path_of(spec))

    def lease(self, specs: Sequence[ModelSpec]) -> FileLease:
        """Return a lock, not yet acquired, that protects these models' downloaded files (present or future) from disk cleanup."""
        paths = (Path(os.path.realpath(path)) for spec in specs if not is_built(spec) for path in self.files_of(spec))
        fetched = (self.built_files(spec) for spec in specs if is_built(spec))
        return FileLease({*(path for each in fetched for path in each), *(path for path in paths if has_stamp(path))})

    def assembled_path(self, package: str) -> Path:
        """Return the path of the file that is assembled from a Python package."""
        return self._models_dir / f"{package.removesuffix('-gguf')}.gguf"

    def fetched_path(self, source: str) -> Path:
        """Return the download path. Each remote directory gets its own folder, so that a model's shards keep their names."""
        return self._download_path(self._stored_source(source))

    def _revision_path(self, spec: ModelSpec) -> Path:
        """Return a download's path. If that has other content than the cluster has fixed, another model may be using it, so avoid it."""
        path, pin = self.fetched_path(spec.source), spec.hub_pin
        if pin is None or not pin.commit:
            return path
        if is_hub_repository(spec.source):
            is_other = converted_commit(path) not in ("", pin.commit)
        else:
            is_other = bool(pin.sha256) and noted_sha256(path, self._models_dir) not in ("", pin.sha256)
        own = self.fetched_path(at_commit(spec.source, pin.commit))
        return own if is_other or own.exists() else path

    def _stored_source(self, source: str) -> str:
        """Return the source that names a model's files. A corrected pin keeps the former names, unless it has been downloaded itself."""
        former = former_source(source)
        if former == source or self._download_path(source).parent.is_dir():
            return source
        return former

    def _download_path(self, source: str) -> Path:
        name = file_name(source)
        return self._models_dir / f"fetched-{short_digest(source.removesuffix(name).encode())}" / name

    def quantized_path(self, spec: ModelSpec, base: ModelSpec) -> Path:
        """Return the path of the file that is quantized from the model `base`."""
        quantization = (spec.quantized_from or ("", ""))[1]
        digest = short_digest((self._stored_source(base.source) + base.sha256).encode())
        return self._models_dir / f"{_UNSAFE.sub('_', base.name)}-{digest}.{quantization}.gguf"

    def is_outdated(self, spec: ModelSpec, target: Path) -> bool:
        """Return whether `target` was quantized from a file that has since been replaced."""
        if not (spec.quantized_from and target.exists()):
            return False
        base_spec = self._catalogue.get(spec.quantized_from[0])
        if self.is_outdated(base_spec, base := self.path_of(base_spec)):
            return True
        if not base.is_file():
            return False
        with contextlib.suppress(FileNotFoundError):  # earlier releases wrote none
            if origin_note(target).read_text() != origin_of(base_spec, base):
                return True
        return modified_ns(target) != modified_ns(base)


def has_files(spec: ModelSpec) -> bool:
    """Return whether the model has files that the store provides."""
    return spec.has_file or spec.is_gguf_adapter or uses_store(spec)


def is_built(spec: ModelSpec) -> bool:
    """Return whether Roost downloads or builds the model's file, as opposed to reading a file of the user's or needing none."""
    is_made = is_fetched(spec.source) or spec.source.startswith(("package:", "quantize:"))
    return is_made and has_files(spec)


def expand_home(raw: str) -> Path:
    """Expand `~` in a path. Raises OSError if the home directory is unknown."""
    try:
        return Path(raw.strip()).expanduser()
    except RuntimeError as error:
        raise FileNotFoundError(errno.ENOENT, str(error), raw) from error


def modified_ns(path: Path) -> int:
    """Return the file's mtime in nanoseconds. Raises OSError."""
    return path.stat().st_mtime_ns


def origin_of(base_spec: ModelSpec, base: Path) -> str:
    """Describe the version of the user's file that a model is quantized from. Roost's own files are known by their mtime alone."""
    parts = [part.stat() for part in shards_of(base)] if base_spec.source.startswith("path:") else []
    return json.dumps({"version": 1, "parts": [(part.st_size, part.st_mtime_ns, part.st_ctime_ns) for part in parts]})


def converted_commit(path: Path) -> str:
    """Return the hub's commit that a file was converted from, or "" if that is unknown, as for a copy from another worker."""
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        noted = json.loads(origin_note(path).read_bytes())
        if noted["version"] == 1 and has_stamp(path):
            return str(noted["commit"])
    return ""


def note_commit(path: Path, commit: str) -> None:
    """Record which commit the file that is about to be put at `path` was converted from. Raises OSError."""
    write_file(origin_note(path), json.dumps({"version": 1, "commit": commit}), SHARED)


def key_of(path: Path) -> str:
    """Return a downloaded file's path relative to the models folder, which is the same on every worker."""
    return f"{path.parent.name}/{path.name}"
