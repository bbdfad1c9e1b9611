"""Read the model catalogue from a file or a folder of GGUF files, and reload it when that changes."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Final

from roost.cluster.catalogue import MAX_CATALOGUE_CHARACTERS, MAX_MODELS, Catalogue, CatalogueError, ModelSpec, parse_catalogue
from roost.cluster.config_entries import ConfigEntry
from roost.cluster.encodings import decoded
from roost.cluster.errors import InvalidField
from roost.cluster.models.builtin_models import builtin_catalogue
from roost.cluster.models.distribution import Overlay, overlay
from roost.service.files import Version, version_of
from roost.service.model_folder import MAX_DEPTH, MAX_ENTRIES, FolderListing, find_models, is_model_path, list_files
from roost.service.process.startup import CannotStart

MAX_CATALOGUE_BYTES: Final = 4 * MAX_CATALOGUE_CHARACTERS  # guards against a path that points at a device or a model file
ENTRIES_PER_POLL: Final = 500  # a folder with more entries is scanned at only some polls, which bounds the average cost


@dataclass(frozen=True, slots=True)
class CatalogueChanges:
    """The names of the models that a reload of the model catalogue (models.toml) added, removed or changed."""

    added: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()
    changed: tuple[str, ...] = ()
    has_changed_groups: bool = False

    def __bool__(self) -> bool:
        return bool(self.added or self.removed or self.changed or self.has_changed_groups)


class CatalogueFile:
    """Holds the last valid model list read from models.toml or a model folder, and detects changes. An invalid edit is ignored.

    `catalogue` is the active list, and `own` the file's part of it. `refusals` says why each distributed model that it lacks is left out.
    """

    def __init__(
        self,
        path: Path | None,
        variable: str,
        *,
        default: Callable[[], Catalogue] = builtin_catalogue,
        worker: str = "",
        check: Callable[[Catalogue, ModelSpec], tuple[str, ...]] | None = None,
    ) -> None:
        """Read the model list or, without a path, call `default` once to get it. With `worker`, leave out the models for other workers.

        A worker's `check` gets `own` and a distributed model, and raises InvalidField or returns the folders that the model is confined to.
        Raises CannotStart with a message that names `variable`, the setting that gave the path.
        """
        self._check = check
        self.refusals: Mapping[str, InvalidField] = {}
        self._adopted: Sequence[ModelSpec] = ()
        self._distributed: Sequence[ConfigEntry] = ()
        self._has_additions = False  # adopted or distributed models have changed since the last read
        self._default = cache(default)
        self._worker = worker
        self._path = path
        self._variable = variable
        self._polls_to_skip = 0
        self._version = self._seen = self._current_version()
        self._is_pipe = path is not None and path.expanduser().is_fifo()
        self.own = self._default() if path is None else read_catalogue(path, variable)
        self.catalogue = self._merged()

    def has_changed(self) -> bool:
        """Return whether the file has changed since the last read, and has been stable since the previous call.

        A missing file is assumed to be in the middle of being replaced.
        """
        if self._polls_to_skip:
            self._polls_to_skip -= 1
            return self._has_additions
        seen, self._seen = self._seen, self._current_version()
        return self._has_additions or (self._seen == seen and seen not in (None, self._version))

    def adopt(self, specs: Sequence[ModelSpec]) -> None:
        """Add models that were discovered on external model servers. They appear in the next `read()`; the file wins a name conflict."""
        self._adopted, self._has_additions = specs, True

    def distribute(self, entries: Sequence[ConfigEntry]) -> None:
        """Set the models and groups from the coordinator. They appear in the next `read()`; the file wins."""
        self._distributed, self._has_additions = entries, True

    @property
    def is_builtin(self) -> bool:
        """Whether the process serves the default models: it has no file, or one that only says how to start servers."""
        return self._path is None or bool(self.own.presets and not self.own.tables)

    def overlay(self, entries: Sequence[ConfigEntry]) -> Overlay:
        """Return this process's models with `entries`, without applying them."""
        own = self.own
        if self.is_builtin and own.presets:
            own = Catalogue(self._default())
            own.presets = self.own.presets
        if self._adopted:
            own, own.presets = _with_adopted(own, self._adopted), own.presets
        check = None if self._check is None else partial(self._check, self.own)
        return overlay(own, entries, is_builtin=self.is_builtin and len(self._default()) > 0, check=check)

    def _merged(self) -> Catalogue:
        found, refusals = self.overlay(self._distributed)
        elsewhere = {spec.name for spec in found if self._worker and not spec.may_run_on(self._worker)}
        self.refusals = refusals | {name: InvalidField("workers", "does not list this worker") for name in elsewhere}
        if not elsewhere:
            return found
        return Catalogue((spec for spec in found if elsewhere.isdisjoint((spec.name, *(spec.quantized_from or ())[:1]))), found.groups)

    def _current_version(self) -> Version | FolderListing | None:
        if self._path is None:
            return None
        path = self._path.expanduser()
        if not is_model_path(path):
            return version_of(path)
        try:
            listing = list_files(path)
        except OSError as error:
            self._polls_to_skip = MAX_ENTRIES // ENTRIES_PER_POLL if error.errno == errno.E2BIG else 0
            return None
        self._polls_to_skip = listing.entries // ENTRIES_PER_POLL
        return listing

    def read(self) -> tuple[Catalogue, CatalogueChanges]:
        """Read the model list and compare it with the active one, without applying the changes. Raises CannotStart."""
        is_for_additions, self._has_additions = self._has_additions, False
        if not (is_for_additions or self._path is None):
            self.own = self._read_file()
        found = self._merged()
        return found, changes_between(self.catalogue, found)

    def _read_file(self) -> Catalogue:
        if self._is_pipe:
            raise CannotStart(f"{self._path} is a pipe, which can be read only once; use a regular file to enable reloading")
        self._version = self._current_version()
        if isinstance(self._version, Version) and self._version.size_bytes == 0:
            raise CannotStart(f"{self._path} is empty (is the disk full?); to serve no models, put a comment in the file")
        return read_catalogue(self._path, self._variable, may_be_empty=True)

    def apply(self, found: Catalogue) -> None:
        """Make `found` the active model list."""
        self.catalogue = found


def _with_adopted(written: Catalogue, adopted: Iterable[ModelSpec]) -> Catalogue:
    """Add models discovered on running model servers (`adopted`) to the configured ones, skipping duplicates, up to MAX_MODELS."""
    specs = list(written)
    taken = {name for spec in specs for name in (spec.name, spec.source, *spec.aliases)} | written.groups.keys()
    servers = {spec.name: spec.source.partition("#")[0] for spec in specs}
    for spec in adopted:
        server = spec.source.partition("#")[0]
        has_base = not spec.base or servers.get(spec.base) == server
        if (
            len(specs) + len(written.groups) < MAX_MODELS
            and has_base
            and taken.isdisjoint(names := (spec.name, spec.source, *spec.aliases))
        ):
            servers[spec.name] = server
            taken.update(names)
            specs.append(spec)
    return Catalogue(specs, written.groups)


def changes_between(old: Catalogue, new: Catalogue) -> CatalogueChanges:
    """Return the names of the models that were added, removed or changed between two model lists.

    A model that is quantized from another also counts as changed if that other model's source or checksum changed.
    """

    def fingerprint(catalogue: Catalogue, name: str) -> tuple[object, ...]:
        spec = catalogue.get(name)
        if spec.quantized_from is None:
            return spec, spec.has_adapters
        base = catalogue.get(spec.quantized_from[0])
        return spec, spec.has_adapters, base.source, base.sha256

    changed = tuple(name for name in new.names if name in old and fingerprint(new, name) != fingerprint(old, name))
    return CatalogueChanges(
        added=tuple(name for name in new.names if name not in old),
        removed=tuple(name for name in old.names if name not in new),
        changed=changed,
        has_changed_groups=old.groups != new.groups,
    )


def read_catalogue(path: Path | None, variable: str, *, may_be_empty: bool = False) -> Catalogue:
    """Read the model list from a TOML file, a folder of GGUF files or one GGUF file. For None, return the default models.

    Raises CannotStart, which names the file and line, or `variable`. A folder without models is an error unless `may_be_empty`.
    """
    try:
        if path is None:
            return builtin_catalogue()
        if is_model_path(path.expanduser()):
            found = find_models(path.expanduser())
            if not (found.specs or may_be_empty):
                why = "; ".join(truncate_names((f"{file} is skipped: {why}" for file, why in found.skipped.items()), 3))
                why = why or f"no .gguf file is in it or up to {MAX_DEPTH} folders below; add one, or give a models.toml"
                raise CannotStart(f"models (--models, {variable}): {path} has no model: {why}")
            return Catalogue(found.specs)
        return parse_catalogue(decoded(_content(path.expanduser())), str(path))
    except (CatalogueError, InvalidField) as error:
        raise CannotStart(str(error)) from error
    except UnicodeDecodeError as error:
        line = error.object[: error.start].count(b"\n") + 1
        raise CannotStart(f"{path} line {line}: is not UTF-8; save it as UTF-8 ({error.reason})") from error
    except (OSError, RuntimeError) as error:  # RuntimeError: `~user` has no home directory
        why = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
        raise CannotStart(f"models (--models, {variable}): {path} cannot be read: {why}") from error


def _content(path: Path) -> bytes:
    """Read the file. Raises OSError, also if it exceeds MAX_CATALOGUE_BYTES."""
    with path.open("rb") as file:
        content = file.read(MAX_CATALOGUE_BYTES + 1)
    if len(content) > MAX_CATALOGUE_BYTES:
        raise OSError(errno.EFBIG, f"it has more than {MAX_CATALOGUE_BYTES} bytes, too large for a catalogue")
    return content


def truncate_names(names: Iterable[str], limit: int = 20) -> list[str]:
    """Truncate a list of names for a log line."""
    listed = list(names)
    return listed if len(listed) <= limit else [*listed[:limit], f"and {len(listed) - limit} more"]
