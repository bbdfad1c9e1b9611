"""Answer what the models folder holds for each model, and give engines their GGUF files, installing them first if needed."""

import asyncio
import contextlib
import hashlib
import logging
import os
import re
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.errors import ModelLoadFailed, RoostError
from roost.cluster.model_spec import LLAMA_SERVER
from roost.cluster.models.sources import file_name, hub_source, is_fetched
from roost.cluster.sizes import format_size
from roost.infra.gguf.header import BadGguf, shards_of
from roost.worker.checksums import (
    cached_sha256,
    is_stamped,
    stamp_of,
)
from roost.worker.engines.gguf.companions import draft_of
from roost.worker.model_files.download.hub_names import HubNames
from roost.worker.model_files.fetch_job import STALL_S, FetchJob, Report
from roost.worker.model_files.store.confinement import check_confined
from roost.worker.model_files.store.disk_space import DiskSpace
from roost.worker.model_files.store.installer import FileInstaller
from roost.worker.model_files.store.inventory import FileLease
from roost.worker.model_files.store.packages import AllowedPackages
from roost.worker.model_files.store.paths import ModelPaths, expand_home, has_files, key_of
from roost.worker.model_files.store.validation import FileValidator, file_error
from roost.worker.weights_sample import sample_digest

MAX_HASHED_BYTES: Final = 300_000_000  # of a file whose load waits for its checksum; that takes about 1 s
_LOG: Final = logging.getLogger(__name__)
_PART_NUMBER: Final = re.compile(r"-\d{5}-of-\d{5}$")


class ModelStore:
    """The folder of GGUF files. The blocking methods are thread-safe; the async ones run them in a thread."""

    def __init__(
        self,
        catalogue: Catalogue,
        models_dir: Path,
        *,
        packages: AllowedPackages | None = None,
        environment: Mapping[str, str] | None = None,
        budget_bytes: int = 0,
        stall_s: float = STALL_S,
    ) -> None:
        """Create a store. `packages` lists the Python packages that may run code to write weights (None: only the built-in package).

        `environment` supplies proxies, the Hub endpoint and its token (None: the process environment). `budget_bytes` limits
        the size of the fetched files (0: no limit). A fetch fails after `stall_s` without progress.
        """
        self._packages = AllowedPackages() if packages is None else packages
        self._catalogue = catalogue
        self._models_dir = models_dir
        self._stall_s = stall_s
        self._validator = FileValidator()
        self._paths = ModelPaths(catalogue, models_dir)
        self._space = DiskSpace(models_dir, budget_bytes)
        environment = os.environ if environment is None else environment
        self._installer = FileInstaller(catalogue, models_dir, self._space, self._validator, self._packages, environment)

    async def file_of(self, spec: ModelSpec, report: Report = _LOG.info) -> Path:
        """Return the model's file, preparing it first if needed. Raises ModelLoadFailed. Cancellation stops the preparation."""
        cancelled = threading.Event()
        try:
            return await asyncio.to_thread(self.prepare, spec, report, cancelled)
        finally:
            cancelled.set()

    async def check(self, spec: ModelSpec) -> None:
        """Raise ModelLoadFailed if the file is known to be unobtainable or incomplete. Downloads and builds nothing."""
        await asyncio.to_thread(self.check_blocking, spec)

    def lacks_package(self, spec: ModelSpec) -> bool:
        """Return whether the model's file must come from a package that is missing or not allowed."""
        if spec.source.startswith("package:"):
            try:
                self._packages.check(spec, spec.source.removeprefix("package:"))
            except ModelLoadFailed:
                return True
        return False

    def check_blocking(self, spec: ModelSpec) -> None:
        """Raise ModelLoadFailed if the model's file is known to be unobtainable or incomplete. Blocks, but downloads nothing."""
        kind, _, rest = spec.source.partition(":")
        try:
            if kind == "path":
                check_confined(spec, path := self._models_dir / expand_home(rest))
                self._validator.check_model(spec, path)
            elif kind == "quantize":
                self.check_blocking(self._catalogue.get((spec.quantized_from or ("", ""))[0]))
            elif is_fetched(spec.source):
                path = self._paths.fetched_path(spec.source)
                if path.is_file():
                    self._validator.check_model(spec, path)
            elif kind == "package" and not self._paths.assembled_path(rest).is_file():
                self._packages.check(spec, rest)
            if spec.mmproj and not self._paths.downloads_projector(spec):
                self._validator.check_projector(spec, self._paths.path_of(spec))
            if "draft" in spec.options and (existing := self.existing_file(spec)) and (draft := draft_of(spec, self._paths.path_of(spec))):
                self._validator.check_draft(spec, draft, existing)
        except OSError as error:
            raise file_error(spec, error, self._models_dir) from error

    def existing_file(self, spec: ModelSpec) -> Path | None:
        """Return the model's file if it is on disk, else None. Before quantization, this may be the unquantized file. Raises OSError."""
        path = self._paths.path_of(spec)
        if path.is_file():
            return path
        return self.existing_file(self._catalogue.get(spec.quantized_from[0])) if spec.quantized_from and spec.size_bytes else None

    def files_of(self, spec: ModelSpec) -> list[Path]:
        """Return where the model's file and its multimodal projector are, or will be. A split file is listed by its first part."""
        return self._paths.files_of(spec)

    def origins_of(self, spec: ModelSpec) -> list[Path]:
        """Return the files or folders that determine the model's output. For a quantized model, those are its base model's."""
        files = self._paths.files_of(spec)
        if files and spec.quantized_from:
            return [*self.origins_of(self._catalogue.get(spec.quantized_from[0])), *files[1:]]
        return [part for path in files for part in shards_of(path)]

    def size_on_disk(self, spec: ModelSpec) -> int | None:
        """Return the bytes on disk of a model that Roost downloads or builds, or None if its files are not all there yet."""
        try:
            path = self._paths.path_of(spec)
            others = [*shards_of(path)[1:], *self._paths.built_files(spec)[1:]]
            if not is_stamped(path, stamp_of(path), spec.sha256) or not all(is_stamped(each, stamp_of(each), "") for each in others):
                return None
            return None if self._paths.is_outdated(spec, path) else sum(each.stat().st_size for each in (path, *others))
        except OSError, RoostError:
            return None

    def downloads_of(self, specs: Iterable[ModelSpec]) -> dict[str, Path]:
        """Return the files that these models download, keyed by path relative to the models folder, which is the same on every worker."""
        firsts = [path for spec in specs if is_fetched(spec.source) for path in self._paths.built_files(spec)]
        return {key_of(part): part for first in firsts for part in shards_of(first)}

    def keep_named_files(self, specs: Iterable[ModelSpec], *, adds: bool = False) -> None:
        """Protect from disk cleanup the files that these models reference by local path, since they could not be downloaded again."""
        if self._space.budget_bytes:
            self._space.kept = self.named_files(specs).union(self._space.kept if adds else ())

    def named_files(self, specs: Iterable[ModelSpec]) -> frozenset[Path]:
        """Return the resolved paths of the files that these models' configurations reference by local path rather than by URL."""
        named = (
            self._paths.files_of(spec)[not spec.source.startswith("path:") :] for spec in specs if not self._paths.downloads_projector(spec)
        )
        return frozenset(Path(os.path.realpath(path)) for paths in named for path in paths)

    def lease(self, specs: Sequence[ModelSpec]) -> FileLease:
        """Return a lock, not yet acquired, that protects these models' downloaded files (present or future) from disk cleanup."""
        return self._paths.lease(specs)

    def make_space_with(self, make_space: Callable[[int], bool]) -> None:
        """Have a download that lacks disk space call `make_space` with the bytes that it needs."""
        self._space.make_space = make_space

    def trim(self) -> None:
        """Remove least recently used files that are not in use, until the fetched files are within the disk budget."""
        with contextlib.suppress(OSError):  # the next fetch reports it
            self._space.evict_for(0)

    async def sha256_of(self, spec: ModelSpec, path: Path) -> str:
        """Return the file's SHA-256: the value in the model's configuration, or else a computed hash, cached by size and mtime.

        Raises ModelLoadFailed. Cancellation stops the hashing.
        """
        try:
            return spec.sha256 or await self.recorded_sha256(path)  # the catalogue's value is already verified
        except OSError as error:
            raise file_error(spec, error, path) from error

    async def weights_id(self, spec: ModelSpec, path: Path) -> str:
        """Return what identifies a GGUF model's content on every worker: a small file's SHA-256, or else a digest of samples.

        Raises ModelLoadFailed.
        """

        def read_samples() -> tuple[list[str], int]:
            draft = draft_of(spec, path)
            for other in (*self._paths.files_of(spec)[1:], *(shards_of(draft) if draft else ())):  # so that a new date is no change
                with contextlib.suppress(BadGguf, OSError):
                    sample_digest(other)
            return [sample_digest(part) for part in shards_of(path)], sum(part.stat().st_size for part in shards_of(path))

        try:
            samples, size_bytes = await asyncio.to_thread(read_samples)
        except (BadGguf, OSError) as error:
            raise ModelLoadFailed(spec.name, f"{path}: {error}") from error
        if size_bytes <= MAX_HASHED_BYTES:
            return await self.sha256_of(spec, path)
        return hashlib.sha256("".join(samples).encode()).hexdigest()

    async def recorded_sha256(self, path: Path) -> str:
        """Return the SHA-256 that was recorded when the file was fetched, or else hash the file. Raises OSError."""
        cancelled = threading.Event()
        try:
            return await asyncio.to_thread(cached_sha256, path, self._models_dir, cancelled.is_set)
        finally:
            cancelled.set()

    def new_job(self, spec: ModelSpec, report: Report) -> FetchJob:
        """Create the object that tracks progress and cancellation for one `fetch` of a model's files. `report` gets progress messages."""
        files = sum(len(shards_of(path)) for path in self._paths.built_files(spec))
        expected_bytes = spec.size_bytes if spec.has_file else 0
        return FetchJob(spec.name, report, stall_s=self._stall_s, expected_bytes=expected_bytes, files=max(1, files))

    def prepare(self, spec: ModelSpec, report: Report, cancelled: threading.Event | None = None) -> Path:
        """Download or build the model's file if needed, verify it and return its path. `report` gets progress. Raises ModelLoadFailed."""
        job = self.new_job(spec, report)
        job.cancelled = cancelled or job.cancelled
        return self.fetch(spec, job)

    def fetch(self, spec: ModelSpec, job: FetchJob) -> Path:
        """Download or build the model's file if needed and verify it, recording progress in `job`. Raises ModelLoadFailed, Cancelled."""
        return self._installer.install(spec, job)


def prepare_models(
    catalogue: Catalogue, names: Iterable[str], models_dir: Path, report: Report, packages: AllowedPackages | None = None
) -> None:
    """Download or build the files of the named models, or of all locally run models if `names` is empty. Blocking.

    A name may also be a download URL; a suggested models.toml entry for it is then passed to `report`. Raises UnknownModel, or
    ModelLoadFailed for the first model that fails.
    """
    hub = HubNames(models_dir, os.environ)
    sources = [(name, name if name in catalogue.all_names else hub_source(name) or name) for name in names]
    named = [hub(_spec_for_source(source) if is_fetched(source) else catalogue.get(name)) for name, source in sources]
    store = ModelStore(catalogue := catalogue.changed(hub), models_dir, packages=packages)
    asked_as = {spec.source: source for spec, (_, source) in zip(named, sources, strict=True)}
    for spec in named or [spec for spec in catalogue if has_files(spec)]:
        if not has_files(spec):
            report(f"{spec.name}: nothing to prepare for the {spec.engine} engine")
            continue
        path = store.prepare(spec, report)
        size = sum(part.stat().st_size for part in shards_of(path))
        report(f"{spec.name}: ready, {format_size(size)}, {path}")
        if spec.name not in catalogue and asked_as[spec.source] != spec.source:  # a hub name
            report(f"to serve it: roost serve {asked_as[spec.source]}")
        elif spec.name not in catalogue:
            if spec.source.startswith("hf:") and not spec.mmproj:
                report(f"to serve it alone: roost serve {spec.source}")
            more = f'\noptions.mmproj = "{spec.mmproj}"' if spec.mmproj else ""
            report(f'to serve it, add to your models.toml:\n\n[models."{spec.name}"]\nsource = "{spec.source}"\nsize = {size}{more}')


def _spec_for_source(source: str) -> ModelSpec:
    """Build a catalogue entry for a download source, named after its file. Raises InvalidField."""
    return ModelSpec(_PART_NUMBER.sub("", file_name(source).removesuffix(".gguf")), LLAMA_SERVER, source)
