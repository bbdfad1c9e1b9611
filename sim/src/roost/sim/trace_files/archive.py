"""Read the JSON files of a folder, or of a tar archive without unpacking it to disk."""

import json
import lzma
import tarfile
import zlib
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final

from roost.sim.trace_files.json_fields import MAX_DOCUMENT_BYTES, JsonFields
from roost.sim.trace_files.table import UnreadableTrace

_CORRUPT: Final = (tarfile.TarError, EOFError, OSError, zlib.error, lzma.LZMAError)


def is_archive(path: Path) -> bool:
    """Return whether this is a tar file. A pipe is not looked at, because it can be read only once."""
    try:
        return path.is_file() and tarfile.is_tarfile(path)
    except _CORRUPT:
        return False  # reading it as text gives the error


def read_archive(path: Path) -> Iterator[JsonFields]:
    """Yield the object of each .json file. Hidden files, such as those that macOS adds, are skipped. Raises UnreadableTrace."""
    try:
        with tarfile.open(path) as archive:
            for member in archive:
                name = PurePosixPath(member.name).name.lower()
                is_trace = member.isfile() and name.endswith(".json") and not name.startswith(".")
                content = archive.extractfile(member) if is_trace else None
                if content is None:
                    continue
                place = Path(f"{path}:{member.name}")
                if member.size > MAX_DOCUMENT_BYTES:
                    raise UnreadableTrace(place, 1, f"is larger than {MAX_DOCUMENT_BYTES:,} bytes")
                yield _parse(place, content.read())
    except _CORRUPT as error:
        raise UnreadableTrace(path, 1, f"the archive is truncated or corrupt: {error}") from error


def read_folder(path: Path) -> Iterator[JsonFields]:
    """Yield the object of each .json file below a folder, by name. Hidden paths are skipped. Raises UnreadableTrace, OSError."""
    found = [file for file in sorted(path.rglob("*")) if file.suffix.lower() == ".json" and not file.is_dir()]
    files = [file for file in found if not any(part.startswith(".") for part in file.relative_to(path).parts)]
    if not files:
        raise UnreadableTrace(path, 1, "is a folder without .json files; name the trace's file")
    for file in files:
        if file.stat().st_size > MAX_DOCUMENT_BYTES:
            raise UnreadableTrace(file, 1, f"is larger than {MAX_DOCUMENT_BYTES:,} bytes")
        yield _parse(file, file.read_bytes())


def _parse(place: Path, content: bytes) -> JsonFields:
    try:
        return JsonFields(place, 1, json.loads(content))
    except json.JSONDecodeError as error:
        raise UnreadableTrace(place, error.lineno, f"is not JSON: {error.msg}") from error
    except (ValueError, AttributeError, RecursionError) as error:
        raise UnreadableTrace(place, 1, "must be one JSON object") from error
