"""Read a CSV file in any common compression and encoding: find the header and the separator, and skip non-data lines."""

import bz2
import csv
import gzip
import io
import lzma
import re
import zlib
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from itertools import chain, islice
from pathlib import Path
from typing import IO, Any, Final

from roost.cluster.encodings import is_misread, table_encoding

_DECOMPRESSORS: Final[Mapping[bytes, Callable[[IO[bytes]], Any]]] = {b"\x1f\x8b": gzip.open, b"BZh": bz2.open, b"\xfd7zXZ": lzma.open}
_BINARY_FORMATS: Final = {b"PK\x03\x04": "a workbook or ZIP archive", b"\xd0\xcf\x11\xe0": "a workbook", b"PAR1": "a Parquet file"}
_MAGIC_BYTES: Final = 8
_SAMPLE_BYTES: Final = 1024 * 1024  # decide the encoding; a later byte that it cannot decode is an error only in a column that is read
MAX_TITLE_LINES: Final = 100  # above the header
MAX_CELL_CHARACTERS: Final = 256 * 1024 * 1024  # a trace may have whole prompts in a column that is ignored
_SEPARATORS: Final = ",;\t| "


class UnreadableTrace(ValueError):
    """A trace file cannot be read. `line` counts from 1; `column` is the column's name, or "" if no single cell is at fault."""

    def __init__(self, path: Path, line: int, problem: str, column: str = "") -> None:
        super().__init__(f"{path} line {line}{f', column {column}' if column else ''}: {problem}")
        self.line = line
        self.column = column


def read_lines(path: Path) -> Generator[str]:
    """Yield a text file's lines, detecting its compression and encoding from the content. Raises UnreadableTrace, OSError."""
    count = 0
    with ExitStack() as stack:
        binary = stack.enter_context(io.BufferedReader(io.FileIO(path), _SAMPLE_BYTES))
        try:
            for magic, decompress in _DECOMPRESSORS.items():
                if binary.peek(_MAGIC_BYTES).startswith(magic):
                    binary = stack.enter_context(decompress(binary))
            head = binary.peek(_SAMPLE_BYTES)
            for magic, kind in _BINARY_FORMATS.items():
                if head.startswith(magic):
                    raise UnreadableTrace(path, 1, f"is {kind}; save the table as CSV")
            encoding = table_encoding(head)
            for line in stack.enter_context(io.TextIOWrapper(binary, encoding, "surrogateescape", newline="")):
                count += 1
                if is_misread(line, encoding):
                    raise UnreadableTrace(path, count, "the file mixes encodings; save all of it as UTF-8")
                yield line.removeprefix("\ufeff")  # concatenated files have a byte-order mark in the middle
        except EOFError as error:
            raise UnreadableTrace(path, count + 1, "the compressed file is truncated; download or copy it again") from error
        except (OSError, zlib.error, lzma.LZMAError, UnicodeError) as error:
            raise UnreadableTrace(path, count + 1, f"the file is truncated or corrupt: {error}") from error


def column_key(name: str) -> str:
    """Return the name without case, spaces and punctuation, so that "Prompt Tokens" matches "prompt_tokens"."""
    return re.sub(r"[\W_]", "", name).casefold()


class CsvTable:
    """Reads a request trace from a CSV file.

    `formats` lists the required column names of each supported format. Raises UnreadableTrace if the header matches none.
    """

    def __init__(self, path: Path, lines: Iterator[str], formats: Iterable[Sequence[str]]) -> None:
        csv.field_size_limit(max(csv.field_size_limit(), MAX_CELL_CHARACTERS))
        self.path = path
        head = list(islice(lines, MAX_TITLE_LINES + 1))
        self.header_line, self.separator, self.names, self.format = _find_header(path, head, list(formats))
        self._keys = [column_key(name) for name in self.names]
        self._lines = chain(head[self.header_line :], lines)

    def has(self, name: str) -> bool:
        """Return whether the header has this column."""
        return column_key(name) in self._keys

    def index_of(self, name: str) -> int:
        """Return the position of the column `name`, which must exist. Raises UnreadableTrace if the header lists that name twice."""
        if self._keys.count(column_key(name)) > 1:
            raise UnreadableTrace(self.path, self.header_line, "appears twice; rename or remove one", name)
        return self._keys.index(column_key(name))

    def rows(self, least_cells: int) -> Iterator[tuple[int, list[str]]]:
        """Yield the line number and cells of each data row. Skip blank rows, comments and repeated headers."""
        # Strict, or an unclosed quote would swallow the rest of the file.
        reader = csv.reader(_tidied(self._lines, self.separator), delimiter=self.separator, skipinitialspace=True, strict=True)
        width, next_line = len(self.names), self.header_line + 1
        try:
            for cells in reader:
                line, next_line = next_line, self.header_line + reader.line_num + 1
                if not any(map(str.strip, cells)) or (cells[0].startswith("#") and len(cells) != width) or self._is_header(cells):
                    continue
                if len(cells) < least_cells or any(map(str.strip, cells[width:])):
                    hint = f"; quote each value that contains {self.separator!r}" if len(cells) > width else ""
                    raise UnreadableTrace(self.path, line, f"has {len(cells)} cells, but the header has {width}{hint}")
                yield line, cells
        except csv.Error as error:
            raise UnreadableTrace(self.path, next_line, f"has an unbalanced quote ({error})") from error

    def _is_header(self, cells: Sequence[str]) -> bool:
        return cells[0].strip() == self.names[0] and [cell.strip() for cell in cells[: len(self.names)]] == self.names


def _tidied(lines: Iterable[str], separator: str) -> Iterator[str]:
    """Remove stray spaces after quoted CSV fields, so that hand-edited files parse."""
    padded_quote = re.compile(rf'" +(?={re.escape(separator)}|\r?$)')
    return (padded_quote.sub('"', line) if '" ' in line else line for line in lines)


def _find_header(path: Path, head: Sequence[str], formats: Sequence[Sequence[str]]) -> tuple[int, str, list[str], Sequence[str]]:
    """Find a CSV trace's header among its first lines. Return its line number, separator, column names and matching `formats` entry."""
    closest: tuple[int, int, list[str]] = (0, 1, [])
    for number, line in enumerate(head, 1):
        for separator in _SEPARATORS:
            names = [name.strip() for name in next(csv.reader([line], delimiter=separator, skipinitialspace=True), [])]
            while names and not names[-1]:
                names.pop()
            keys = set(map(column_key, names))
            for columns in formats:
                missing = [column for column in columns if column_key(column) not in keys]
                if not missing:
                    return number, separator, names, columns
                if len(columns) - len(missing) > closest[0]:
                    closest = (len(columns) - len(missing), number, missing)
    found, number, missing = closest
    if found >= 2:
        raise UnreadableTrace(path, number, "is missing from the header", ", ".join(missing))
    known = "; ".join(", ".join(columns) for columns in formats)
    raise UnreadableTrace(path, 1, f"no header of a known trace format was found; the formats are: {known}; or JSON Lines")
