"""`roost forecast`: what a decider expects of each model."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict

import typer
from rich.table import Table
from rich.text import Text

from roost.cli.connection import Connection, calls_cluster
from roost.cli.options import OPERATE, AsJson, Timeout, examples
from roost.cli.output.tables import console_for_stdout, table
from roost.cli.runner import print_json, run
from roost.client.results import ModelForecast
from roost.cluster.names import printable


def register(app: typer.Typer) -> None:
    app.command(rich_help_panel=OPERATE, epilog=examples("roost forecast", "roost forecast --json | jq '.models[].copies_wanted'"))(
        forecast
    )


@calls_cluster
def forecast(*, connection: Connection, timeout: Timeout = 10.0, as_json: AsJson = False) -> None:
    """Show what is expected of each model, by how it was asked for.

    COPIES: workers that have it, of those that should by its last peak. BOUNDS: what the catalogue says. GOES: when its
    last copy is no longer worth its memory; it stays for as long as nobody needs that. LOADS: when loading it before the next request pays,
    which the plan `prewarm` does. PREWARMED: of all such loads, those that somebody asked for in time.
    """

    async def main() -> None:
        async with connection.client(timeout_s=timeout) as client:
            models = await client.forecast()
        if as_json:
            print_json({"models": [asdict(model) for model in models]})
        elif models:
            console_for_stdout().print(_table(models))
        else:
            print("no model was asked for yet")

    run(main, as_json=as_json)


def _table(models: Sequence[ModelForecast]) -> Table:
    shown = table("MODEL", "REQUESTS/MIN", "COPIES", "BOUNDS", "GOES", "LOADS", "PREWARMED", right=("REQUESTS/MIN",))
    for model in models:
        loads_ahead = model.prewarmed_used + model.prewarmed_wasted
        shown.add_row(
            Text(printable(model.model)),
            f"{60.0 * model.rate:.1f}",
            f"{model.copies_held} of {model.copies_wanted}",
            _bounds(model),
            _goes(model),
            "-" if model.loads_in_s is None else _in(model.loads_in_s),
            f"{model.prewarmed_used} of {loads_ahead}" if loads_ahead else "-",
        )
    return shown


def _bounds(model: ModelForecast) -> str:
    if model.min_copies and model.max_copies:
        return f"{model.min_copies}-{model.max_copies}"
    return f"{model.min_copies} or more" if model.min_copies else f"{model.max_copies} or fewer" if model.max_copies else "-"


def _goes(model: ModelForecast) -> str:
    if not model.copies_held:
        return "-"
    if model.copies_held <= model.min_copies:
        return "stays"
    return "in use" if model.held_for_s is None else _in(model.held_for_s)


def _in(seconds: float) -> str:
    """A moment that may be now."""
    if seconds < 1.0:
        return "now"
    return f"in {seconds:.0f} s" if seconds < 120.0 else f"in {seconds / 60.0:.0f} min"
