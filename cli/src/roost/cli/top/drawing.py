"""Render `roost top`: a totals line, the rows that fit, and the selected row's details."""

from collections.abc import Sequence
from dataclasses import dataclass

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.segment import Segment, SegmentLines
from rich.text import Text

from roost.cli.output.one_machine import why_not_serving
from roost.cli.output.table import TextTable
from roost.cli.output.tables import gpu_total_text, queued_total
from roost.cli.top.rows import GPU_COLUMNS, MODEL_COLUMNS, TopRow, worker_columns
from roost.cli.top.view_state import HELP, ViewState
from roost.client.results import ClusterState

_OPTIONAL_COLUMNS = ("HITS", "REQ/S", "OTHERS", "MEMORY", "ASLEEP", "LOADING", "SIZE", "BUDGET")

_Lines = list[list[Segment]]


def columns_of(state: ClusterState, view: ViewState) -> tuple[str, ...]:
    if view.shows_gpus:
        return GPU_COLUMNS
    return MODEL_COLUMNS if view.shows_models else worker_columns(state)


def render_page(state: ClusterState, rows: Sequence[TopRow], view: ViewState, rate_per_s: float) -> RenderableType:
    """Render all rows, for non-interactive output."""
    return Group(_totals(state, rate_per_s, view), _table(state, view.visible_rows(rows), view))


@dataclass(frozen=True, slots=True)
class TopScreen:
    """At most `height` lines, scrolled to keep the selected row visible. A row may wrap over several lines."""

    state: ClusterState
    rows: Sequence[TopRow]
    view: ViewState
    rate_per_s: float
    height: int

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        def lines_of(*parts: RenderableType) -> _Lines:
            return console.render_lines(Group(*parts), options.update(height=None), pad=False)

        def within(lines: _Lines, count: int) -> _Lines:
            if len(lines) <= count:
                return lines
            return [*lines[: count - 1], *lines_of(Text(f"{len(lines) - count + 1} more lines need a higher window", style="dim"))]

        view, shown = self.view, self.view.visible_rows(self.rows)
        names = [row.name for row in shown]
        selected = names.index(view.selected) if view.selected in names else 0
        details = shown[selected].details if view.is_expanded and shown else ()
        head = lines_of(_totals(self.state, self.rate_per_s, view))
        foot = within(lines_of(*(Text(f"  {line}") for line in details)), max(1, self.height // 2))
        if view.shows_help:
            foot += lines_of(Text(HELP, style="dim"))
        foot += lines_of(_footer(view, len(shown), len(self.rows)))

        space = max(2, self.height - len(head) - len(foot))
        count = min(len(shown), space - 1)
        while True:
            first = max(0, min(selected - count // 2, len(shown) - count))
            body = lines_of(_table(self.state, shown[first : first + count], view, selected - first))
            if len(body) <= space or count <= 1:
                break
            count = max(1, count * space // len(body))
        yield SegmentLines([*head, *within(body, space), *foot], new_lines=True)


def _totals(state: ClusterState, rate_per_s: float, view: ViewState) -> Text:
    rate = "-" if rate_per_s < 0 else f"{rate_per_s:.1f}"
    hits = f"{state.cache_hit_rate:.0%}" if state.cache_hits + state.cold_starts + state.joins else "-"
    line = Text()
    if not view.is_one_machine:
        line.append(f"{state.active_workers}/{len(state.workers)} workers", style="green" if state.active_workers else "red")
        line.append(" · ")
    elif problem := why_not_serving(state):
        line.append(f"{problem} · ", style="red")
    line.append(f"{rate} req/s · hits {hits} · queue {queued_total(state)}{gpu_total_text(state)}")
    if not view.is_one_machine:
        line.append(f" · {state.plane.value}")
    if view.is_paused:
        line.append(" · paused", style="yellow")
    return line


def _table(state: ClusterState, rows: Sequence[TopRow], view: ViewState, selected: int | None = None) -> RenderableType:
    """Build the table. `selected` is set in interactive mode."""
    if view.shows_gpus and not any(worker.state.pools for worker in state.workers):
        return Text("No GPU is in use.")
    columns = list(columns_of(state, view))
    if 0 < view.sorted_by < len(columns):  # its mark also keeps it from being hidden
        columns[view.sorted_by] += "▴" if view.is_reversed else "▾"
    numbers = [column for column in columns[1:] if not column.startswith(("MODELS", "STATE"))]
    table = TextTable(columns, right=numbers, optional=_OPTIONAL_COLUMNS, is_compact=True)
    for number, row in enumerate(rows):
        style = "red" if row.is_unhealthy else ""
        if number == selected:
            style = "reverse"
        table.add_row(*(Text(cell.text) for cell in row.cells), style=style)
    return table


def _footer(view: ViewState, shown: int, total: int) -> Text:
    if view.filter_draft is not None:
        return Text(f"filter: {view.filter_draft}_", style="yellow")
    found = f"{shown} of {total} match {view.filter_text!r} · " if view.filter_text else ""
    return Text(f"{found}? help · q quit", style="dim")
