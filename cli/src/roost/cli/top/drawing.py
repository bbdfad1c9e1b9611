"""Render `roost top`: a totals line, the rows that fit, and the selected row's details."""

from __future__ import annotations

from collections.abc import Sequence

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from roost.cli.output.one_machine import why_not_serving
from roost.cli.output.tables import gpu_total_text, queued_total
from roost.cli.top.rows import GPU_COLUMNS, MODEL_COLUMNS, TopRow, worker_columns
from roost.cli.top.view_state import HELP, ViewState
from roost.client.results import ClusterState

_FRAME_LINES = 3  # totals, column headers and footer


def columns_of(state: ClusterState, view: ViewState) -> tuple[str, ...]:
    if view.shows_gpus:
        return GPU_COLUMNS
    return MODEL_COLUMNS if view.shows_models else worker_columns(state)


def render_page(state: ClusterState, rows: Sequence[TopRow], view: ViewState, rate_per_s: float) -> RenderableType:
    """Render all rows, for non-interactive output."""
    return Group(_totals(state, rate_per_s, view), _table(state, view.visible_rows(rows), view))


def render_screen(state: ClusterState, rows: Sequence[TopRow], view: ViewState, rate_per_s: float, height: int) -> RenderableType:
    """Render at most `height` lines, scrolled to keep the selected row visible."""
    shown = view.visible_rows(rows)
    names = [row.name for row in shown]
    selected = names.index(view.selected) if view.selected in names else 0
    details = shown[selected].details if view.is_expanded and shown else ()
    max_rows = max(1, height - _FRAME_LINES - min(len(details), height // 2) - view.shows_help)
    first = max(0, min(selected - max_rows // 2, len(shown) - max_rows))
    parts: list[RenderableType] = [_totals(state, rate_per_s, view), _table(state, shown[first : first + max_rows], view, selected - first)]
    parts += [Text(f"  {line}", no_wrap=True, overflow="ellipsis") for line in details[: height // 2]]
    if view.shows_help:
        parts.append(Text(HELP, style="dim", no_wrap=True, overflow="ellipsis"))
    parts.append(_footer(view, len(shown), len(rows)))
    return Group(*parts)


def _totals(state: ClusterState, rate_per_s: float, view: ViewState) -> Text:
    rate = "-" if rate_per_s < 0 else f"{rate_per_s:.1f}"
    hits = f"{state.cache_hit_rate:.0%}" if state.cache_hits + state.cold_starts + state.joins else "-"
    line = Text(no_wrap=True, overflow="ellipsis")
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
    """Build the table. In interactive mode (`selected` is set) it expands to the terminal's width."""
    if view.shows_gpus and not any(worker.state.pools for worker in state.workers):
        return Text("No GPU is in use.")
    table = Table(box=None, pad_edge=False, expand=selected is not None, header_style="bold")
    for number, column in enumerate(columns_of(state, view)):
        is_name = number == 0 or column in {"MODELS", "STATE"}
        arrow = "▴" if view.is_reversed else "▾"
        mark = arrow if number == view.sorted_by and number else ""
        table.add_column(
            f"{column}{mark}",
            justify="left" if is_name else "right",
            no_wrap=True,
            overflow="ellipsis",
            ratio=1 if column in {"MODELS", "MODEL"} else None,
        )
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
    return Text(f"{found}? help · q quit", style="dim", no_wrap=True, overflow="ellipsis")
