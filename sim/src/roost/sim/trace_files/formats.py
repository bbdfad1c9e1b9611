"""The supported trace formats, recognised by their columns."""

import re
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import chain, islice
from pathlib import Path
from typing import Final, NamedTuple

from roost.sim.prefix_trace import Subagents, TracedRequest
from roost.sim.seeds import rng_for
from roost.sim.trace_files.archive import is_archive, read_archive, read_folder
from roost.sim.trace_files.cells import Locale, model_name
from roost.sim.trace_files.conversations import parse_conversation
from roost.sim.trace_files.json_fields import JsonFields, parse_document, parse_line
from roost.sim.trace_files.mooncake import NO_BLOCKS, read_requests
from roost.sim.trace_files.table import CsvTable, UnreadableTrace, read_lines

MINUTE_S: Final = 60.0
PROMPT_TOKENS: Final = 200  # for formats without token counts
OUTPUT_TOKENS: Final = 100
SAMPLE_ROWS: Final = 10_000  # from which the file's locale is inferred


class TraceRow(NamedTuple):
    """One request read from a traffic trace file. `service_s` is its duration, or 0.0 if the file format has none."""

    arrival_s: float
    model: str
    prompt_tokens: int
    output_tokens: int
    service_s: float = 0.0


TraceEntry = TraceRow | TracedRequest | list[TracedRequest | Subagents]
"""A request without block ids, one with them, or a conversation."""


@dataclass(slots=True)
class _Record:
    """One line's cells, read by column name. Errors name the file, line and column."""

    path: Path
    line: int
    cells: Sequence[str]
    index: Mapping[str, int]
    locale: Locale

    def seconds(self, column: str) -> float:
        return self._parsed(column, self.locale.seconds)

    def timestamp(self, column: str) -> float:
        return self._parsed(column, self.locale.timestamp)

    def count(self, column: str) -> int:
        return self._parsed(column, self.locale.count)

    def model(self, column: str) -> str:
        return self._parsed(column, model_name)

    def text(self, column: str) -> str:
        return self.cells[self.index[column]].strip()

    def _parsed[T](self, column: str, parse: Callable[[str], T]) -> T:
        try:
            return parse(self.text(column))
        except ValueError as error:
            raise UnreadableTrace(self.path, self.line, str(error), column) from error


def _roost(row: _Record) -> TraceRow:
    return TraceRow(row.seconds("arrival_s"), row.model("model"), row.count("prompt_tokens"), row.count("output_tokens"))


def _azure_llm(row: _Record) -> TraceRow:
    return TraceRow(row.timestamp("TIMESTAMP"), "", row.count("ContextTokens"), row.count("GeneratedTokens"))


def _burst_gpt(row: _Record) -> TraceRow | None:
    """Parse a row of a BurstGPT trace. Return None for 0 response tokens, which is how BurstGPT records a failed request."""
    request = TraceRow(row.seconds("Timestamp"), row.model("Model"), row.count("Request tokens"), row.count("Response tokens"))
    return request if request.output_tokens else None


def _azure_functions_2021(row: _Record) -> TraceRow:
    service_s = row.seconds("duration")
    name = f"{row.text('app')[:12]}-{row.text('func')[:12]}"
    return TraceRow(max(0.0, row.seconds("end_timestamp") - service_s), name, PROMPT_TOKENS, OUTPUT_TOKENS, service_s)


_ROW_FORMATS: Final[Mapping[Sequence[str], Callable[[_Record], TraceRow | None]]] = {
    ("arrival_s", "model", "prompt_tokens", "output_tokens"): _roost,
    ("TIMESTAMP", "ContextTokens", "GeneratedTokens"): _azure_llm,
    ("Timestamp", "Model", "Request tokens", "Response tokens"): _burst_gpt,
    ("app", "func", "end_timestamp", "duration"): _azure_functions_2021,
}
_AZURE_FUNCTIONS_2019: Final = ("HashFunction", "1")
_JSON_START: Final = re.compile(r"\s*(\{|\[\s*(\{|$))")
_TEXT_COLUMNS: Final = frozenset({"model", "Model", "app", "func", "HashApp", "HashFunction"})


def read_entries(path: Path, seed: int, *, with_blocks: bool) -> Generator[tuple[int, TraceEntry]]:
    """Yield each entry with its line number, in file order. `with_blocks` reads Mooncake's ids. Raises UnreadableTrace, OSError."""
    if path.is_dir() or is_archive(path):
        files = read_folder(path) if path.is_dir() else read_archive(path)
        yield from _json_entries(files, with_blocks=with_blocks)
        return
    with closing(read_lines(path)) as lines:
        head: list[str] = []
        for line in lines:
            head.append(line)
            if not _is_blank_or_comment(line):
                break
        if head and _JSON_START.match(head[-1]):
            yield from _json_entries(_json_objects(path, head, lines), with_blocks=with_blocks)
            return
        table = CsvTable(path, chain(head, lines), [*_ROW_FORMATS, _AZURE_FUNCTIONS_2019])
        if table.format == _AZURE_FUNCTIONS_2019:
            yield from _azure_functions_2019(table, seed)
            return
        parse = _ROW_FORMATS[table.format]
        for record in _records(table, table.format):
            if (request := parse(record)) is not None:
                yield record.line, request


def _is_blank_or_comment(line: str) -> bool:
    return not line.strip() or line.lstrip().startswith(("#", "//"))


def _records(table: CsvTable, columns: Sequence[str]) -> Iterator[_Record]:
    index = {column: table.index_of(column) for column in columns}
    numeric = [position for column, position in index.items() if column not in _TEXT_COLUMNS]
    rows = table.rows(least_cells=max(index.values()) + 1)
    sample = list(islice(rows, SAMPLE_ROWS))
    locale = Locale({cells[position] for _, cells in sample for position in numeric}, table.separator)
    for line, cells in chain(sample, rows):
        yield _Record(table.path, line, cells, index, locale)


def _azure_functions_2019(table: CsvTable, seed: int) -> Iterator[tuple[int, TraceRow]]:
    """Parse the Azure Functions 2019 trace, which has invocations per minute. Each becomes a request at a random time in its minute."""
    rng = rng_for(seed, "calls within their minute")
    minutes = sorted(filter(str.isdecimal, table.names), key=int)
    has_app = table.has("HashApp")
    for row in _records(table, ["HashFunction", *(["HashApp"] if has_app else []), *minutes]):
        name = f"{row.text('HashApp')[:12]}-{row.text('HashFunction')[:12]}" if has_app else row.text("HashFunction")[:25]
        for minute in minutes:
            for _ in range(row.count(minute) if row.text(minute) else 0):
                yield row.line, TraceRow((int(minute) - 1 + rng.random()) * MINUTE_S, name, PROMPT_TOKENS, OUTPUT_TOKENS)


def _json_objects(path: Path, head: Sequence[str], lines: Iterator[str]) -> Iterator[JsonFields]:
    """Parse JSON Lines, or a document if the last line of `head` opens an array or leaves an object open."""
    opening = head[-1].strip()
    if opening.startswith("[") or opening.endswith(("{", "[", ",")):
        return parse_document(path, len(head), chain(head[-1:], lines))
    numbered = enumerate(chain(head, lines), 1)
    return (parse_line(path, number, text) for number, text in numbered if not _is_blank_or_comment(text))


def _json_entries(objects: Iterator[JsonFields], *, with_blocks: bool) -> Iterator[tuple[int, TraceEntry]]:
    """Parse conversations, Roost's own columns or Mooncake's requests. The first object shows which."""
    first = next(objects, None)
    if first is None:
        return
    objects = chain([first], objects)
    is_mooncake = first.has("input_length")
    if not is_mooncake and (first.has("requests") or first.has("block_size")):
        for number, fields in enumerate(objects):
            yield fields.line, parse_conversation(fields, number)
    elif not is_mooncake and (first.has("arrival_s") or first.has("prompt_tokens")):
        for fields in objects:
            model = fields.parsed("model", model_name)
            yield fields.line, TraceRow(fields.seconds("arrival_s"), model, fields.count("prompt_tokens"), fields.count("output_tokens"))
    else:
        for line, request in read_requests(objects, with_blocks=with_blocks):
            if request.blocks is NO_BLOCKS:
                yield line, TraceRow(request.arrival_s, request.model, request.prompt_tokens, request.output_tokens)
            else:
                yield line, request._replace(model=request.model or "model")
