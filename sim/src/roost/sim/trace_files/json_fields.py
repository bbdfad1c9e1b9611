"""Read the fields of a trace's JSON objects. Errors name the file, the line and the field."""

import io
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Final

from roost.sim.prefixes import BlockIds, runs_of
from roost.sim.trace_files.cells import Locale
from roost.sim.trace_files.table import UnreadableTrace, column_key

MAX_BLOCKS: Final = 2**20  # of one prompt
MAX_DOCUMENT_BYTES: Final = 2**30  # of a file that is parsed as a whole
_NEXT_VALUE: Final = re.compile(r"[^\s,]")
_LOCALE: Final = Locale(["0.5"])
_key_of: Final = lru_cache(maxsize=256)(column_key)


class JsonFields:
    """One JSON object. `within` is the way to a nested one, such as "requests[2].". A null counts as missing."""

    def __init__(self, path: Path, line: int, fields: Mapping[str, object], within: str = "") -> None:
        self.line = line
        self._path = path
        self._fields = {_key_of(name): value for name, value in fields.items() if value is not None}
        self._within = within

    def error(self, name: str, problem: str) -> UnreadableTrace:
        return UnreadableTrace(self._path, self.line, problem, self._within + name)

    def has(self, name: str) -> bool:
        return _key_of(name) in self._fields

    def text(self, name: str) -> str:
        return str(self._fields.get(_key_of(name), "")).strip()

    def count(self, name: str) -> int:
        return self.parsed(name, _LOCALE.count)

    def seconds(self, name: str) -> float:
        return self.parsed(name, _LOCALE.seconds)

    def number_or_none(self, name: str) -> float | None:
        """Return the field's value, or None if it is missing or is not a plain number."""
        try:
            return _LOCALE.number(self.text(name))
        except ValueError:
            return None

    def parsed[T](self, name: str, parse: Callable[[str], T]) -> T:
        if not self.has(name):
            raise self.error(name, "is missing")
        try:
            return parse(self.text(name))
        except ValueError as error:
            raise self.error(name, str(error)) from error

    def objects(self, name: str) -> list[JsonFields]:
        objects = []
        for position, each in enumerate(self._list(name)):
            place = f"{name}[{position}]"
            if not isinstance(each, dict):
                raise self.error(place, f"{each!r:.80} must be an object")
            objects.append(JsonFields(self._path, self.line, each, f"{self._within}{place}."))
        return objects

    def blocks(self, prompt_tokens: int, block_tokens: int) -> BlockIds:
        """Read `hash_ids`, or `hash_runs`, which has a [first id, count] for each run of consecutive ids."""
        name = "hash_runs" if self.has("hash_runs") else "hash_ids"
        entries = self._list(name)
        try:
            runs = tuple(map(_run, entries)) if name == "hash_runs" else runs_of(list(map(_whole_number, entries)))
        except ValueError as error:
            raise self.error(name, str(error)) from error
        count = sum(run.stop - run.start for run in runs)
        most = min(MAX_BLOCKS, -(-prompt_tokens // block_tokens))
        if count > most:
            raise self.error(name, f"has {count} ids, but {prompt_tokens} tokens in blocks of {block_tokens} may have at most {most}")
        return BlockIds(runs, block_tokens)

    def _list(self, name: str) -> list[object]:
        value = self._fields.get(_key_of(name))
        if not isinstance(value, list):
            raise self.error(name, "is missing" if value is None else f"{value!r:.80} must be a list")
        return value


def parse_line(path: Path, line: int, text: str) -> JsonFields:
    """Parse a line of JSON Lines. Raises UnreadableTrace."""
    try:
        return JsonFields(path, line, json.loads(text))
    except (ValueError, AttributeError, RecursionError) as error:
        raise UnreadableTrace(path, line, f"must be one JSON object, like each line of JSON Lines; {error}") from error


def parse_document(path: Path, line: int, lines: Iterable[str]) -> Iterator[JsonFields]:
    """Yield the objects of a JSON array or of indented JSON, whose `lines` start at `line`. Raises UnreadableTrace."""
    text = _joined(path, lines)
    is_array = text.startswith("[")
    if is_array and not text.endswith("]"):
        raise UnreadableTrace(path, line + text.count("\n"), "the JSON array does not end with ]; the file may be truncated")
    text = text[1:-1] if is_array else text
    first_line = line
    decoder = json.JSONDecoder()
    start = end = 0
    while found := _NEXT_VALUE.search(text, end):
        line += text.count("\n", start, found.start())
        start = found.start()
        try:
            value, end = decoder.raw_decode(text, start)
            fields = JsonFields(path, line, value)
        except json.JSONDecodeError as error:
            raise UnreadableTrace(path, first_line + error.lineno - 1, f"is not JSON: {error.msg}") from error
        except (ValueError, AttributeError, RecursionError) as error:
            raise UnreadableTrace(path, line, "must be a JSON object") from error
        yield fields


def _joined(path: Path, lines: Iterable[str]) -> str:
    text = io.StringIO(newline=None)  # every line end becomes LF
    for line in lines:
        text.write(line)
        if text.tell() > MAX_DOCUMENT_BYTES:
            raise UnreadableTrace(path, 1, f"is larger than {MAX_DOCUMENT_BYTES:,} bytes; write it as JSON Lines")
    return text.getvalue().strip()


def _whole_number(value: object) -> int:
    if type(value) is int and value >= 0:
        return value
    digits = str(value).removesuffix(".0")
    if not digits.isdecimal():
        raise ValueError(f"{value!r:.80} must be a whole number, 0 or more")
    return int(digits)


def _run(value: object) -> range:
    if not isinstance(value, list) or len(value) != 2:
        raise ValueError(f"{value!r:.80} must be [first id, count]")
    first, count = map(_whole_number, value)
    return range(first, first + count)
