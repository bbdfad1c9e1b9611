"""Read the lines of a file in any common compression and text encoding."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import zlib
from collections.abc import Callable, Generator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import IO, Any, Final

from roost.cluster.encodings import WINDOWS_FALLBACK, encoding_of

_DECOMPRESSORS: Final[Mapping[bytes, Callable[[IO[bytes]], Any]]] = {b"\x1f\x8b": gzip.open, b"BZh": bz2.open, b"\xfd7zXZ": lzma.open}
_BINARY_FORMATS: Final = {b"PK\x03\x04": "a workbook or ZIP archive", b"\xd0\xcf\x11\xe0": "a workbook", b"PAR1": "a Parquet file"}
_MAGIC_BYTES: Final = 8


class UnreadableTrace(ValueError):
    """A trace file cannot be read. `line` counts from 1; `column` is the column's name, or "" if no single cell is at fault."""

    def __init__(self, path: Path, line: int, problem: str, column: str = "") -> None:
        super().__init__(f"{path} line {line}{f', column {column}' if column else ''}: {problem}")
        self.line = line
        self.column = column


def read_lines(path: Path) -> Generator[str, None, None]:
    """Yield the lines with their line ends. The content decides the format, not the file name. Raises UnreadableTrace, OSError."""
    count = 0
    with ExitStack() as stack:
        binary = stack.enter_context(path.open("rb"))
        try:
            for magic, decompress in _DECOMPRESSORS.items():
                if binary.peek(_MAGIC_BYTES).startswith(magic):
                    binary = stack.enter_context(decompress(binary))
            head = binary.peek(_MAGIC_BYTES)
            for magic, kind in _BINARY_FORMATS.items():
                if head.startswith(magic):
                    raise UnreadableTrace(path, 1, f"is {kind}; save the table as CSV")
            for line in stack.enter_context(io.TextIOWrapper(binary, encoding_of(head), WINDOWS_FALLBACK, newline="")):
                count += 1
                yield line.removeprefix("\ufeff")  # concatenated files have a byte-order mark in the middle
        except EOFError as error:
            raise UnreadableTrace(path, count + 1, "the compressed file is truncated; download or copy it again") from error
        except (OSError, zlib.error, lzma.LZMAError, UnicodeError) as error:
            raise UnreadableTrace(path, count + 1, f"the file is truncated or corrupt: {error}") from error
