"""Read the model catalogue from a file or a folder of GGUF files, and reload it when that changes."""

import errno
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from typing import Final, Protocol

from roost.cluster.catalogue import MAX_CATALOGUE_CHARACTERS, MAX_MODELS, Catalogue, CatalogueError, ModelSpec, parse_catalogue
from roost.cluster.config_entries import MODEL, ConfigEntry
from roost.cluster.encodings import decoded
from roost.cluster.errors import InvalidField
from roost.cluster.models.builtin_models import builtin_catalogue
from roost.cluster.models.distribution import Overlay, builtin_beside, overlay
from roost.cluster.models.overrides import IN_FILE, flattened, split, with_override, without_names
from roost.cluster.models.preset_args import argument_warnings
from roost.cluster.models.toml_entries import size_warnings
from roost.cluster.names import nearest_names, spelled
from roost.infra.config_reload import track_status
from roost.infra.files import Version, version_of
from roost.infra.folder_warnings import SKIPPED, FolderWarning, lines_of, reasons_by_name, warnings_of
from roost.infra.model_folder import MAX_DEPTH, MAX_ENTRIES, FolderListing, find_models, is_model_path, list_files
from roost.infra.model_stores.names import unique
from roost.infra.model_stores.places import usual_stores
from roost.infra.process.startup import CannotStart
from roost.infra.telemetry.logs import get_logger

MAX_CATALOGUE_BYTES: Final = 4 * MAX_CATALOGUE_CHARACTERS  # guards against a path that points at a device or a model file
MAX_LOGGED: Final = 50  # skipped files, for each reload
ENTRIES_PER_POLL: Final = 500  # a folder with more entries is scanned at only some polls, which bounds the average cost
_UNAPPLIED: Final = "model_entry_ignored"
_NO_UNIT: Final = "model_size_has_no_unit"
_BAD_ARGUMENT: Final = "model_argument_is_doubtful"


@dataclass(frozen=True, slots=True)
class CatalogueChanges:
    """The names of the models that a reload of the model catalogue (models.toml) added, removed or changed."""

    added: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()
    changed: tuple[str, ...] = ()
    has_changed_groups: bool = False

    def __bool__(self) -> bool:
        return bool(self.added or self.removed or self.changed or self.has_changed_groups)


class SourceResolver(Protocol):
    """Completes the entries whose source only a lookup turns into a file."""

    def __call__(self, spec: ModelSpec) -> ModelSpec:
        """Return the entry with its file, or unchanged. Blocks."""

    def is_due(self) -> bool:
        """Return whether a failed lookup should be repeated now."""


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
        resolver: SourceResolver | None = None,
    ) -> None:
        """Read the model list or, without a path, call `default` once to get it. With `worker`, leave out the models for other workers.

        A worker's `check` gets `own` and a distributed model, and raises InvalidField or returns the folders that the model is confined to.
        Raises CannotStart with a message that names `variable`, the setting that gave the path.
        """
        self._check = check
        self._resolver = resolver
        self._folders: tuple[Path, ...] = ()  # that the file lists
        self._in_folders: Sequence[ModelSpec] = ()
        self._logged: set[FolderWarning] = set()
        self._skipped: Mapping[str, str] = {}
        self.refusals: Mapping[str, InvalidField] = {}
        self._adopted: Sequence[ModelSpec] = ()
        self._distributed: Sequence[ConfigEntry] = ()
        self._has_additions = False  # adopted or distributed models have changed since the last read
        self._default = cache(default)
        self._worker = worker
        self._path = path
        self._variable = variable
        self._polls_to_skip = 0
        self._version = self._current_version()
        self._is_pipe = path is not None and path.expanduser().is_fifo()
        self.own = self._default() if path is None else self._read(path, may_be_empty=False)
        self._seen = self._version
        self.catalogue = self._merged()
        self._is_broken = False
        track_status(self.status)

    @property
    def path(self) -> Path | None:
        return self._path

    def why_skipped(self, name: str) -> str:
        """Return why the file that would have had this name was left out, or ""."""
        return self._skipped.get(name.casefold(), "")

    def status(self) -> tuple[str, bool]:
        """Return the file's label for metrics and health checks, and whether the last attempt to read it has failed."""
        return "models", self._is_broken

    def has_changed(self) -> bool:
        """Return whether the file has changed since the last read, and has been stable since the previous call.

        A missing file is assumed to be in the middle of being replaced. Blocks while it scans the folders.
        """
        if self._resolver is not None and self._resolver.is_due():
            self._has_additions = True
        if self._polls_to_skip:
            self._polls_to_skip -= 1
            return self._has_additions
        seen, self._seen = self._seen, self._current_version()
        return self._has_additions or (self._seen == seen and seen not in (None, self._version))

    def is_stale(self) -> bool:
        """Return whether the file or its folders differ from what was last read. Blocks."""
        return self._current_version() not in (None, self._version)

    def has_stale_folders(self) -> bool:
        """Return whether only the folders differ from what was last read. A changed models.toml may be half written. Blocks."""
        current = self._current_version()
        if current is None or self._version is None or current == self._version:
            return False
        return not isinstance(current[0], Version) or current[0] == self._version[0]

    def adopt(self, specs: Sequence[ModelSpec]) -> None:
        """Add models that were discovered on external model servers. They appear in the next `read()`; the file wins a name conflict."""
        self._adopted, self._has_additions = specs, True

    def distribute(self, entries: Sequence[ConfigEntry]) -> None:
        """Set the models and groups from the coordinator. They appear in the next `read()`; the file wins."""
        self._distributed, self._has_additions = entries, True

    @property
    def is_builtin(self) -> bool:
        """Whether the process serves the default models: it has no file, or one that only lists folders or says how to start servers."""
        return self._path is None or bool((self.own.presets or self.own.folders) and not self.own.tables)

    def overlay(self, entries: Sequence[ConfigEntry]) -> Overlay:
        """Return this process's models with `entries`, without applying them."""
        own = self.own
        if self.is_builtin and self._path is not None:
            own = _with_builtin(self._in_folders, self._default())
            own.presets = self.own.presets
        if self._adopted:
            own, own.presets = _with_adopted(own, self._adopted), own.presets
        check = None if self._check is None else partial(self._check, self.own)
        return overlay(own, entries, is_builtin=self.is_builtin and len(self._default()) > 0, check=check)

    def resolved(self, entries: Sequence[ConfigEntry]) -> Overlay:
        """Like `overlay`, but with the file that each hub name stands for. Blocks."""
        found, refusals = self.overlay(entries)
        return Overlay(found if self._resolver is None else found.changed(self._resolver), refusals)

    def _merged(self) -> Catalogue:
        found, refusals = self.resolved(self._distributed)
        elsewhere = {spec.name for spec in found if self._worker and not spec.may_run_on(self._worker)}
        self.refusals = refusals | {name: InvalidField("workers", "does not list this worker") for name in elsewhere}
        if not elsewhere:
            return found
        return Catalogue((spec for spec in found if elsewhere.isdisjoint((spec.name, *(spec.quantized_from or ())[:1]))), found.groups)

    def _current_version(self) -> tuple[Version | FolderListing | None, ...] | None:
        if self._path is None:
            return None
        path, self._polls_to_skip = self._path.expanduser(), 0
        version = self._listing(path) if is_model_path(path) else version_of(path)
        return None if version is None else (version, *map(self._listing, self._folders))

    def _listing(self, path: Path) -> FolderListing | None:
        try:
            listing = list_files(path)
        except OSError as error:
            self._polls_to_skip += MAX_ENTRIES // ENTRIES_PER_POLL if error.errno == errno.E2BIG else 0
            return None
        self._polls_to_skip += listing.entries // ENTRIES_PER_POLL
        return listing

    def read(self) -> tuple[Catalogue, CatalogueChanges]:
        """Read the model list and compare it with the active one, without applying the changes. Raises CannotStart."""
        is_for_additions, self._has_additions = self._has_additions, False
        if not is_for_additions:
            self.read_own()
        return self.merge()

    def read_own(self) -> None:
        """Read the file and its folders into `own`. Blocks. Raises CannotStart."""
        if self._path is not None:
            try:
                self.own = self._read_file(self._path)
            except CannotStart:
                self._is_broken = not self._is_pipe
                raise
            self._is_broken = False

    def merge(self) -> tuple[Catalogue, CatalogueChanges]:
        """Return the model list from what has been read, and how it differs from the active one."""
        found = self._merged()
        return found, changes_between(self.catalogue, found)

    def check_readable(self) -> None:
        """Raise CannotStart if the file has an error. Blocks."""
        if self._path is not None and not self._is_pipe:
            _read_written(self._path, self._variable, may_be_empty=True)

    def _read_file(self, path: Path) -> Catalogue:
        if self._is_pipe:
            raise CannotStart(f"{self._path} is a pipe, which can be read only once; use a regular file to enable reloading")
        self._version = self._current_version()
        if self._version and isinstance(file := self._version[0], Version) and file.size_bytes == 0:
            raise CannotStart(f"{self._path} is empty (is the disk full?); to serve no models, put a comment in the file")
        return self._read(path, may_be_empty=True)

    def _read(self, path: Path, *, may_be_empty: bool) -> Catalogue:
        written, warnings = _read_written(path, self._variable, may_be_empty=may_be_empty)
        if (folders := _folders_of(written, path)) != self._folders:
            self._folders = folders
            self._version = self._version and (self._version[0], *map(self._listing, folders))
        own, self._in_folders = _with_folders(written, folders, warnings)
        before, self._logged = self._logged, warnings
        self._skipped = reasons_by_name(warnings)
        for line in lines_of(warnings - before)[:MAX_LOGGED] if self._worker else ():
            get_logger().warning(line.event, file=str(line.file), why=line.why)
        return own

    def apply(self, found: Catalogue) -> None:
        """Make `found` the active model list."""
        self.catalogue = found


def _with_adopted(written: Catalogue, adopted: Iterable[ModelSpec]) -> Catalogue:
    """Add models discovered on running model servers (`adopted`) to the configured ones, skipping duplicates, up to MAX_MODELS."""
    specs = list(written)
    taken = {name for spec in specs for name in (spec.name, spec.source, *spec.other_names)} | written.groups.keys()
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
            specs.append(replace(spec, is_found=True))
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
    if path is None:
        return builtin_catalogue()
    written, warnings = _read_written(path, variable, may_be_empty=may_be_empty)
    return _with_folders(written, _folders_of(written, path), warnings)[0]


def ignored_settings(path: Path, variable: str) -> list[str]:
    """Return why each of a file's entries without a source does not apply in full, and its sizes that lack a unit. Raises CannotStart."""
    written, warnings = _read_written(path, variable, may_be_empty=True)
    if written.overrides:
        _with_folders(written, _folders_of(written, path), warnings)
    return sorted(
        each.why if each.file == path else f"{each.file}: {each.why}"
        for each in warnings
        if each.event in (_UNAPPLIED, _NO_UNIT, _BAD_ARGUMENT)
    )


def _folders_of(written: Catalogue, path: Path) -> tuple[Path, ...]:
    """Return the folders that a file lists. A relative one starts at the file's folder."""
    return tuple(dict.fromkeys(path.expanduser().absolute().parent / os.path.expanduser(each) for each in written.folders))  # noqa: PTH111


def _with_folders(written: Catalogue, folders: Sequence[Path], warnings: set[FolderWarning]) -> tuple[Catalogue, Sequence[ModelSpec]]:
    """Return a file's models together with those in its folders, and the latter alone. Add what cannot be served to `warnings`."""
    if not folders:
        return written, ()
    specs: list[ModelSpec] = []
    for folder in folders:
        try:
            found = find_models(folder)
        except FileNotFoundError, NotADirectoryError:
            if not any(store.folder == folder and not store.is_chosen for store in usual_stores(os.environ)):
                warnings.add(FolderWarning(SKIPPED, folder, "it does not exist; its models are served once it does"))
        except OSError as error:
            warnings.add(FolderWarning(SKIPPED, folder, f"it cannot be read: {error.strerror}"))
        else:
            specs += found.specs
            warnings |= warnings_of(found, folder if folder.is_dir() else folder.parent)
    found = unique(list({(spec.name, spec.source): spec for spec in specs}.values()), written.all_names)
    warnings |= warnings_of(found, Path())
    try:
        specs = _overridden(found.specs, written, warnings)
        own = Catalogue([*written, *specs], written.groups)
    except InvalidField as error:
        raise CannotStart(f"folders: {error}") from error
    own.presets, own.tables, own.folders = written.presets, written.tables, written.folders
    return own, specs


def _overridden(found: Sequence[ModelSpec], file: Catalogue, warnings: set[FolderWarning]) -> list[ModelSpec]:
    """Return the found models with a file's settings for them. Add the settings that apply to none to `warnings`."""
    specs = {spec.name: spec for spec in found}
    owners = {name: spec.name for spec in found for name in (spec.name, *spec.other_names)} if file.overrides else {}
    for written, override in file.overrides.items():
        name = spelled(written, owners)
        if name in owners:
            before = specs[owners[name]]
            spec = with_override(before, name, override, IN_FILE)
            for key in (key for key, _ in flattened(split(override)[1]) if ("", *key) in before.origins):
                why = f"another name of the same model sets {'.'.join(key)} too, and they share one value"
                warnings.add(FolderWarning(_UNAPPLIED, Path(name), why))
            taken = {each for each in spec.other_names if owners.setdefault(each, spec.name) != spec.name or each in file.all_names}
            specs[spec.name] = without_names(spec, taken)
            warnings.update(FolderWarning(_UNAPPLIED, Path(name), f"another model has the name {each}") for each in taken)
        else:
            hint = "".join(f"; did you mean {each}?" for each in nearest_names(name, owners)[:1])
            warnings.add(FolderWarning(_UNAPPLIED, Path(name), f"its entry has no source, and no folder has this model{hint}"))
    return list(specs.values())


def _with_builtin(specs: Sequence[ModelSpec], builtin: Catalogue) -> Catalogue:
    """Return the models of a user's folders, and the built-in ones whose names are free."""
    if not (specs and len(builtin)):
        return Catalogue([*specs, *builtin])
    return Catalogue([*specs, *builtin_beside(builtin, {name for spec in specs for name in (spec.name, *spec.other_names)})])


def _read_written(path: Path, variable: str, *, may_be_empty: bool) -> tuple[Catalogue, set[FolderWarning]]:
    """Return the models that a file or folder has itself, and the warnings about them."""
    try:
        if is_model_path(path.expanduser()):
            found = find_models(path.expanduser())
            if not (found.specs or may_be_empty):
                why = "; ".join(truncate_names((f"{file} is skipped: {why}" for file, why in found.skipped.items()), 3))
                why = why or f"no .gguf file is in it or up to {MAX_DEPTH} folders below; add one, or give a models.toml"
                raise CannotStart(f"models (--models, {variable}): {path} has no model: {why}")
            return Catalogue(found.specs), warnings_of(found, path)
        written = parse_catalogue(decoded(_content(path.expanduser())), str(path))
        return written, _likely_mistakes(written, path)
    except (CatalogueError, InvalidField) as error:
        raise CannotStart(str(error)) from error
    except UnicodeDecodeError as error:
        line = error.object[: error.start].count(b"\n") + 1
        raise CannotStart(f"{path} line {line}: is not UTF-8; save it as UTF-8 ({error.reason})") from error
    except (OSError, RuntimeError) as error:  # RuntimeError: `~user` has no home directory
        why = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
        raise CannotStart(f"models (--models, {variable}): {path} cannot be read: {why}") from error


def _likely_mistakes(written: Catalogue, path: Path) -> set[FolderWarning]:
    entries = {name: entry for (kind, name), entry in written.tables.items() if kind == MODEL} | dict(written.overrides)
    sizes = {FolderWarning(_NO_UNIT, path, why) for name, entry in entries.items() for why in size_warnings(name, entry)}
    return sizes | {FolderWarning(_BAD_ARGUMENT, path, why) for name, entry in entries.items() for why in argument_warnings(name, entry)}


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
