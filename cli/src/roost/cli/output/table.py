"""The table of every command. It never cuts a cell.

Until it fits the terminal, it:
1. wraps headers and long cells between words;
2. hides its optional columns, in order, and says so;
3. wraps short cells too;
4. lists each row as a block of its own, with all the columns.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

import rich.table
from rich.box import SIMPLE_HEAD
from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderResult
from rich.text import Text

UNLIMITED_WIDTH: Final = 100_000  # of a pipe, where no column is hidden
PIPED_WIDTH: Final = 200  # beyond it, long cells wrap even in a pipe
SHORT_CELL: Final = 20  # such as a date and time, or two sizes


class _Row(NamedTuple):
    cells: tuple[Text, ...]
    style: str


class _Widths(NamedTuple):
    """What a column needs: if everything wraps, if only headers and long cells do, and if nothing does."""

    words: int
    short_cells: int
    whole: int


@dataclass(slots=True)
class TextTable:
    """Rows of text. `right` and `optional` name columns, and may name some that it lacks. `is_compact`: no rule and no margins."""

    columns: Sequence[str]
    right: Sequence[str] = ()
    optional: Sequence[str] = ()
    caption: str = ""
    is_compact: bool = False
    rows: list[_Row] = field(default_factory=list)

    def add_row(self, *cells: str | Text, style: str = "") -> None:
        """Add a row, with a cell for each column."""
        texts = tuple(Text(cell) if isinstance(cell, str) else cell for cell, _ in zip(cells, self.columns, strict=True))
        self.rows.append(_Row(texts, style))

    def without(self, *columns: str) -> TextTable:
        """Return a copy that lacks these columns."""
        kept = [at for at, column in enumerate(self.columns) if column not in columns]
        rows = [_Row(tuple(row.cells[at] for at in kept), row.style) for row in self.rows]
        return replace(self, columns=[self.columns[at] for at in kept], rows=rows)

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        needs = [_widths_of(column, [row.cells[at] for row in self.rows]) for at, column in enumerate(self.columns)]
        width = options.max_width
        if width >= UNLIMITED_WIDTH:
            width = max(PIPED_WIDTH, self._total([each.short_cells for each in needs]))
        hidden = self._columns_to_hide([each.short_cells for each in needs], width)
        if hidden is None:
            hidden = self._columns_to_hide([each.words for each in needs], width)
        if hidden is None:
            yield from self._blocks(width)
        else:
            shown = [need for column, need in zip(self.columns, needs, strict=True) if column not in hidden]
            yield self.without(*hidden)._grid(shown, width)  # noqa: SLF001
        if self.caption:
            yield Text(self.caption, style="italic")
        if hidden:
            yield Text(f"hidden to fit {width} columns: {', '.join(hidden)}", style="dim")

    def _total(self, widths: Sequence[int]) -> int:
        """Return the width of the table with these columns."""
        gap, margins = (2, 0) if self.is_compact else (3, 2)
        return sum(widths) + gap * (len(widths) - 1) + margins

    def _columns_to_hide(self, widths: Sequence[int], available: int) -> list[str] | None:
        """Return the fewest optional columns without which the others fit, or None if that is not enough."""
        optional = [column for column in self.optional if column in self.columns]
        for count in range(len(optional) + 1):
            hidden = optional[:count]
            if self._total([width for column, width in zip(self.columns, widths, strict=True) if column not in hidden]) <= available:
                return hidden
        return None

    def _grid(self, needs: Sequence[_Widths], available: int) -> rich.table.Table:
        widths = [each.words for each in needs]
        for wanted in ([each.short_cells for each in needs], [each.whole for each in needs]):
            widths = _widened(widths, wanted, available - self._total(widths))
        grid = rich.table.Table(box=None if self.is_compact else SIMPLE_HEAD, pad_edge=False)
        for column, width in zip(self.columns, widths, strict=True):
            grid.add_column(Text(column), justify="right" if column in self.right else "left", overflow="fold", width=width)
        for row in self.rows:
            grid.add_row(*row.cells, style=row.style)
        return grid

    def _blocks(self, available: int) -> RenderResult:
        label_width = max(map(cell_len, self.columns)) + 2
        for row in self.rows:
            for column, cell in zip(self.columns, row.cells, strict=True):
                fits_beside = label_width + cell.cell_len <= available
                indent = " " * min(label_width, max(0, available - cell.cell_len))
                gap = " " * (label_width - cell_len(column)) if fits_beside else f"\n{indent}"
                yield Text.assemble((column, "bold"), gap, cell, style=row.style, overflow="fold")
            yield Text()


def _widths_of(header: str, cells: Sequence[Text]) -> _Widths:
    lines = [line for cell in cells for line in cell.plain.expandtabs().splitlines()]
    lengths = list(map(cell_len, lines))
    words = max([1, *(cell_len(word) for line in (header, *lines) for word in line.split())])
    short_cells = max([words, *(length for length in lengths if length <= SHORT_CELL)])
    return _Widths(words, short_cells, max(words, cell_len(header), *lengths))


def _widened(widths: Sequence[int], wanted: Sequence[int], spare: int) -> list[int]:
    """Share `spare` characters among the columns that want more. One that wants little gets it all."""
    result = list(widths)
    by_want = sorted(range(len(widths)), key=lambda at: wanted[at] - widths[at])
    for served, at in enumerate(by_want):
        added = min(wanted[at] - widths[at], spare // (len(by_want) - served))
        result[at] += added
        spare -= added
    return result
