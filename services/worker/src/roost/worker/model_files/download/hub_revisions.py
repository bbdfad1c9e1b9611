"""Record which revisions in a Hugging Face cache are Roost's own, and delete one. Only a cache inside the models folder can have any.

Each has a record in `hub-weights/` of the models folder, which is leased like a model file.
"""

import json
import os
import shutil
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from roost.infra.files import SHARED, make_folder, write_file
from roost.worker.checksums import short_digest

VERSION: Final = 1
FOLDER: Final = "hub-weights"
PARTIAL: Final = ".roost-partial"  # the suffix of a blob that is being downloaded


class CachedRevision(NamedTuple):
    """A branch, tag or commit of the repository whose cache is `folder`."""

    folder: Path
    revision: str

    @property
    def snapshot(self) -> Path:
        """The folder with links to its files. Blocks."""
        with suppress(OSError, ValueError):
            return self.folder / "snapshots" / (self.folder / "refs" / self.revision).read_text().strip()
        return self.folder / "snapshots" / self.revision

    def own_blobs(self, staying: Collection[CachedRevision]) -> list[Path]:
        """Return the files that deleting it would free, given the revisions that must stay. Blocks."""
        snapshot, siblings = self.snapshot, [each for each in staying if each.folder == self.folder]
        if snapshot.parent != self.folder / "snapshots" or any(each.snapshot == snapshot for each in siblings):
            return []
        shared = {blob for other in snapshot.parent.glob("*") if other != snapshot for blob in _blobs(other)}
        partial = [] if siblings else list(self.folder.glob(f"blobs/*{PARTIAL}"))
        return [*(blob for blob in _blobs(snapshot) - shared if blob.parent == self.folder / "blobs"), *partial]

    def delete(self, blobs: Collection[Path]) -> None:
        """Delete its links, and then `blobs`. Raises OSError."""
        shutil.rmtree(self.snapshot, ignore_errors=True)
        for file in (self.folder / "refs" / self.revision, *blobs):
            file.unlink(missing_ok=True)


def _blobs(snapshot: Path) -> set[Path]:
    return {Path(os.path.normpath(link.parent / link.readlink())) for link in snapshot.rglob("*") if link.is_symlink()}


def record_path(cached: CachedRevision, models_dir: Path) -> Path | None:
    """Return where a revision's record is or would be, or None if its cache is outside the models folder."""
    with suppress(ValueError):
        inside = cached.folder.relative_to(os.path.realpath(models_dir))
        return models_dir / FOLDER / f"{short_digest(f'{inside}@{cached.revision}'.encode())}.json"
    return None


def write_record(cached: CachedRevision, models_dir: Path) -> None:
    """Record that a revision is Roost's, if it can be. Without its record, it is merely never deleted."""
    with suppress(OSError):
        if (path := record_path(cached, models_dir)) is not None and not path.exists():
            folder = str(cached.folder.relative_to(os.path.realpath(models_dir)))
            make_folder(path.parent)
            write_file(path, json.dumps({"version": VERSION, "folder": folder, "revision": cached.revision}), SHARED)


def recorded_revisions(models_dir: Path) -> dict[Path, CachedRevision]:
    """Return Roost's own revisions, by the paths of their records."""
    found = {}
    for path in (models_dir / FOLDER).glob("*.json"):
        with suppress(OSError, ValueError, LookupError, TypeError):
            saved = json.loads(path.read_bytes())
            cached = CachedRevision(Path(os.path.realpath(models_dir / saved["folder"])), saved["revision"])
            if saved["version"] == VERSION and record_path(cached, models_dir) == path:
                found[path] = cached
    return found
