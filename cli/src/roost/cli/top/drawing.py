"""Render `roost top`: a totals line, the rows that fit, and the selected row's details."""

from __future__ import annotations

from collections.abc import Sequence

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from roost.cli.top.rows import MODEL_COLUMNS, WORKER_COLUMNS, TopRow
from roost.cli.top.view_state import HELP, ViewState
from roost.client.results import ClusterState

_FRAME_LINES = 3  # totals, column headers and footer


def columns_of(choices: ViewState) -> tuple[str, ...]:
    return MODEL_COLUMNS if choices.shows_models else WORKER_COLUMNS


def page(state: ClusterState, rows: Sequence[TopRow], choices: ViewState, rate_per_s: float) -> RenderableType:
    """Render all rows, for non-interactive output."""
    return Group(_totals(state, rate_per_s, choices), _table(choices.shown(rows), choices))


def screen(state: ClusterState, rows: Sequence[TopRow], choices: ViewState, rate_per_s: float, height: int) -> RenderableType:
    """Render at most `height` lines, scrolled to keep the selected row visible."""
    shown = choices.shown(rows)
    names = [row.name for row in shown]
    selected = names.index(choices.selected) if choices.selected in names else 0
    details = shown[selected].details if choices.is_open and shown else ()
    room = max(1, height - _FRAME_LINES - min(len(details), height // 2) - choices.helps)
    first = max(0, min(selected - room // 2, len(shown) - room))
    parts: list[RenderableType] = [_totals(state, rate_per_s, choices), _table(shown[first : first + room], choices, selected - first)]
    parts += [Text(f"  {line}", no_wrap=True, overflow="ellipsis") for line in details[: height // 2]]
    if choices.helps:
        parts.append(Text(HELP, style="dim", no_wrap=True, overflow="ellipsis"))
    parts.append(_foot(choices, len(shown), len(rows)))
    return Group(*parts)


def _totals(state: ClusterState, rate_per_s: float, choices: ViewState) -> Text:
    rate = "-" if rate_per_s < 0 else f"{rate_per_s:.1f}"
    hits = f"{state.cache_hit_rate:.0%}" if state.cache_hits + state.cold_starts + state.joins else "-"
    line = Text(no_wrap=True, overflow="ellipsis")
    line.append(f"{state.active_workers}/{len(state.workers)} workers", style="green" if state.active_workers else "red")
    line.append(f" · {rate} req/s · hits {hits} · queue {state.total_queue_depth} · GPU {state.average_gpu_utilization:.0%}")
    line.append(f" · {state.plane.value}")
    if choices.is_paused:
        line.append(" · paused", style="yellow")
    return line


def _table(rows: Sequence[TopRow], choices: ViewState, selected: int | None = None) -> Table:
    """Build the table. In interactive mode (`selected` is set) it expands to the terminal's width."""
    table = Table(box=None, pad_edge=False, expand=selected is not None, header_style="bold")
    for number, column in enumerate(columns_of(choices)):
        is_name = column in {"WORKER", "MODEL", "MODELS", "STATE"}
        mark = ("▴" if choices.is_turned else "▾") if number == choices.sorted_by and number else ""
        table.add_column(
            f"{column}{mark}",
            justify="left" if is_name else "right",
            no_wrap=True,
            overflow="ellipsis",
            ratio=1 if column in {"MODELS", "MODEL"} else None,
        )
    for number, row in enumerate(rows):
        style = "reverse" if number == selected else "red" if row.is_unwell else ""
        table.add_row(*(Text(cell.text) for cell in row.cells), style=style)
    return table


def _foot(choices: ViewState, shown: int, there: int) -> Text:
    if choices.typed is not None:
        return Text(f"filter: {choices.typed}_", style="yellow")
    found = f"{shown} of {there} match {choices.wanted!r} · " if choices.wanted else ""
    return Text(f"{found}? help · q quit", style="dim", no_wrap=True, overflow="ellipsis")
