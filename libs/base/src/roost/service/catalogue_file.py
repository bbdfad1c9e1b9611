"""The file of a model catalogue: read as editors write it, and read again when it was changed."""

from __future__ import annotations

import errno
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from roost.cluster.catalogue import (
    MAX_CATALOGUE_CHARACTERS,
    Catalogue,
    CatalogueError,
    LiveCatalogue,
    ModelSpec,
    parse_catalogue,
)
from roost.cluster.encodings import decoded
from roost.cluster.models.builtin_models import builtin_catalogue
from roost.service.files import Version, version_of
from roost.service.process.startup import CannotStart

MAX_CATALOGUE_BYTES: Final = 4 * MAX_CATALOGUE_CHARACTERS  # a device or a model named by mistake has no end, or none that memory holds


@dataclass(frozen=True, slots=True)
class CatalogueChanges:
    """Names, in order, by what became of them."""

    added: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()
    changed: tuple[str, ...] = ()

    @property
    def outdated(self) -> tuple[str, ...]:
        """What is not any more as it was."""
        return (*self.removed, *self.changed)

    def __bool__(self) -> bool:
        return bool(self.added or self.outdated)


class CatalogueFile:
    """State: the catalogue as it was last read whole, as written and as it lives, and which version of the file was read and seen last.

    A file with a mistake changes nothing.
    """

    def __init__(self, path: Path | None, variable: str) -> None:
        """Raises CannotStart. `path` None is the catalogue that ships; `variable` is named where the file cannot be read."""
        self._path = path
        self._variable = variable
        self._version = self._seen = self._version_now()
        self._is_pipe = path is not None and path.expanduser().is_fifo()
        self._written = read_catalogue(path, variable)
        self.catalogue = LiveCatalogue(self._written)
        self._timed = _timed(self._written)

    @property
    def timed(self) -> tuple[ModelSpec, ...]:
        """The entries that are to be kept at some hours alone."""
        return self._timed

    def is_changed(self) -> bool:
        """Whether somebody has written the file since it was last read, and has ended: it is as it was when it was last asked.

        One that is away is being replaced.
        """
        seen, self._seen = self._seen, self._version_now()
        return self._seen == seen and seen not in (None, self._version)

    def _version_now(self) -> Version | None:
        return None if self._path is None else version_of(self._path.expanduser())

    def read(self) -> tuple[Catalogue, CatalogueChanges]:
        """The file as it is now, and how it differs from what was taken over last. Changes nothing. Raises CannotStart."""
        if self._is_pipe:
            raise CannotStart(f"{self._path} is a pipe, which can be read only once; name a file to have changes taken over")
        self._version = self._version_now()
        if self._version is not None and self._version.size_bytes == 0:
            raise CannotStart(f"{self._path} is empty, as a full disk leaves a file; write a comment into it if no model is meant")
        found = read_catalogue(self._path, self._variable)
        return found, changes_between(self._written, found)

    def take_over(self, found: Catalogue, *, keep: Iterable[str] = ()) -> None:
        """From now on `found`; entries named in `keep` stay although it does not list them."""
        kept = (replace(self._written.get(name), aliases=()) for name in keep if name in self._written)
        self._written = Catalogue([*kept, *found])
        self.catalogue.become(found, keep=keep)
        self._timed = _timed(self._written)


def _timed(catalogue: Catalogue) -> tuple[ModelSpec, ...]:
    return tuple(spec for spec in catalogue if spec.copies.keep_warm)


def changes_between(old: Catalogue, new: Catalogue) -> CatalogueChanges:
    """By name; an entry has changed where anything of it has, or what it is quantized from."""

    def whole(catalogue: Catalogue, name: str) -> tuple[str | ModelSpec, ...]:
        spec = catalogue.get(name)
        if spec.quantized_from is None:
            return (spec,)
        base = catalogue.get(spec.quantized_from[0])
        return spec, base.source, base.sha256

    return CatalogueChanges(
        added=tuple(name for name in new.names if name not in old),
        removed=tuple(name for name in old.names if name not in new),
        changed=tuple(name for name in new.names if name in old and whole(new, name) != whole(old, name)),
    )


def read_catalogue(path: Path | None, variable: str) -> Catalogue:
    """The catalogue of that file; None: the one that ships. Raises CannotStart, naming the file and the line, or `variable`."""
    try:
        if path is None:
            return builtin_catalogue()
        return parse_catalogue(decoded(_content(path.expanduser())), str(path))
    except CatalogueError as error:
        raise CannotStart(str(error)) from error
    except UnicodeDecodeError as error:
        line = error.object[: error.start].count(b"\n") + 1
        raise CannotStart(f"{path} line {line}: is not UTF-8; save it as UTF-8 ({error.reason})") from error
    except (OSError, RuntimeError) as error:  # the latter: ~ of a user without a home
        why = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
        raise CannotStart(f"models (--models, {variable}): {path} cannot be read: {why}") from error


def _content(path: Path) -> bytes:
    """Raises OSError, also for what is too long to be a catalogue."""
    with path.open("rb") as file:
        content = file.read(MAX_CATALOGUE_BYTES + 1)
    if len(content) > MAX_CATALOGUE_BYTES:
        raise OSError(errno.EFBIG, f"it has more than {MAX_CATALOGUE_BYTES} bytes and is no catalogue")
    return content


def shown(names: Iterable[str], limit: int = 20) -> list[str]:
    """Names for a log line."""
    listed = list(names)
    return listed if len(listed) <= limit else [*listed[:limit], f"and {len(listed) - limit} more"]
