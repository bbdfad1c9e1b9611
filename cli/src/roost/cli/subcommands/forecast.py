"""`roost forecast`: show the scheduler's demand forecast for each model."""

from collections.abc import Sequence
from dataclasses import asdict

import typer
from rich.text import Text

from roost.cli.connection import Connection, calls_cluster
from roost.cli.options import AsJson, Timeout, examples
from roost.cli.output.table import TextTable
from roost.cli.output.tables import console_for_stdout, table
from roost.cli.runner import print_json, run
from roost.client.results import ModelForecast
from roost.cluster.names import printable


def register(app: typer.Typer) -> None:
    app.command(epilog=examples("roost forecast", "roost forecast --json | jq '.models[].copies_wanted'"))(forecast)


@calls_cluster
def forecast(*, connection: Connection, timeout: Timeout = 10.0, as_json: AsJson = False) -> None:
    """Show each model's demand forecast.

    REPLICAS compares the current replicas with the number needed at the last peak. BOUNDS are the configured replica limits. EXPIRES is
    when the last replica is no longer worth keeping, although it stays until its memory is needed. PREWARM is when the model would be
    preloaded for its next expected request. PREWARMED shows how many of those preloads a request used.
    """

    async def main() -> None:
        async with connection.client(timeout_s=timeout) as client:
            models = await client.forecast()
        if as_json:
            print_json({"models": [asdict(model) for model in models]})
        elif models:
            console_for_stdout().print(_table(models))
        else:
            print("no model has been requested yet")

    run(main, as_json=as_json)


def _table(models: Sequence[ModelForecast]) -> TextTable:
    result_table = table("MODEL", "REQUESTS/MIN", "REPLICAS", "BOUNDS", "EXPIRES", "PREWARM", "PREWARMED", right=("REQUESTS/MIN",))
    for model in models:
        loads_ahead = model.prewarmed_used + model.prewarmed_wasted
        result_table.add_row(
            Text(printable(model.model)),
            f"{60.0 * model.rate:.1f}",
            f"{model.copies_held} of {model.copies_wanted}",
            _bounds_text(model),
            _expiry_text(model),
            "-" if model.loads_in_s is None else _delay_text(model.loads_in_s),
            f"{model.prewarmed_used} of {loads_ahead}" if loads_ahead else "-",
        )
    return result_table


def _bounds_text(model: ModelForecast) -> str:
    if model.min_copies and model.max_copies:
        return f"{model.min_copies}-{model.max_copies}"
    if model.min_copies:
        return f"{model.min_copies} or more"
    return f"{model.max_copies} or fewer" if model.max_copies else "-"


def _expiry_text(model: ModelForecast) -> str:
    if not model.copies_held:
        return "-"
    if model.copies_held <= model.min_copies:
        return "never"
    return "in use" if model.held_for_s is None else _delay_text(model.held_for_s)


def _delay_text(seconds: float) -> str:
    """Format a delay as "now", "in 30 s" or "in 5 min"."""
    if seconds < 1.0:
        return "now"
    return f"in {seconds:.0f} s" if seconds < 120.0 else f"in {seconds / 60.0:.0f} min"
