"""`roost capacity`: replay the cluster's own requests in the simulator, with and without changes."""

import shlex
import time
from pathlib import Path
from typing import Annotated, Final

import typer

from roost.cli.connection import Connection, calls_cluster
from roost.cli.options import AsJson, examples
from roost.cli.output.tables import console_for_stdout, table
from roost.cli.runner import print_json, print_stderr, require_extras, run
from roost.cli.subcommands.records import Since, Until, filter_of, seconds_text
from roost.client.records import csv_text
from roost.cluster.errors import InvalidField
from roost.cluster.plurals import count_text
from roost.v1.records_pb2 import RecordedRequest, RecordFilter
lazy from roost.lab.capacity.changes import ClusterChange, parse_change, replay, usual_changes
lazy from roost.lab.capacity.history import History, Outcome, history_of  # would slow down --help
lazy from roost.lab.capacity.plot import draw  # needs the extra `sim`

MAX_REQUESTS: Final = 1_000_000  # they take about 1 GB, and minutes for each change
PLOT_SUFFIXES: Final = (".png", ".svg", ".pdf")
_TRACE_COLUMNS: Final = ("arrival_s", "model", "prompt_tokens", "output_tokens")
_TRY_HELP: Final = (
    "workers=N, workers=+N, workers=-N, memory=2x, memory=16GB, ram=512GB, disk=6GB/s, traffic=2x, pin=MODEL or sleep; "
    "commas combine. Repeatable."
)

Changes = Annotated[list[str] | None, typer.Option("--try", metavar="CHANGE", help=_TRY_HELP, show_default=False)]
Plot = Annotated[Path | None, typer.Option(metavar="FILE", help="Also draw the results, as .png, .svg or .pdf.", show_default=False)]
Export = Annotated[
    Path | None, typer.Option(metavar="FILE", help="Only write the period as a trace for roost simulate.", show_default=False)
]


def register(app: typer.Typer) -> None:
    epilog = examples("roost capacity", "roost capacity --since 7d --try workers=+1 --try memory=2x,traffic=2x --plot capacity.png")
    app.command(epilog=epilog)(capacity)


@calls_cluster
def capacity(
    *,
    connection: Connection,
    since: Since = "24h",
    until: Until = "",
    changes: Changes = None,
    plot: Plot = None,
    export: Export = None,
    as_json: AsJson = False,
) -> None:
    """Predict what more workers, memory or traffic would change, from the cluster's own requests."""

    async def main() -> None:
        if plot is not None:
            if plot.suffix.lower() not in PLOT_SUFFIXES or not plot.parent.is_dir():
                raise InvalidField("plot", f"must be a file in an existing folder that ends with {', '.join(PLOT_SUFFIXES)}")
            require_extras("roost.cli.simulate")
        chosen = filter_of(since, until)
        async with connection.client() as client:
            requests: list[RecordedRequest] = []
            async for request in client.records.requests(chosen, limit=MAX_REQUESTS):
                requests.append(request)
                if not len(requests) % 100_000:
                    limit = ", the most that are replayed." if len(requests) == MAX_REQUESTS else ""
                    print_stderr(f"Read {len(requests):,} requests{limit}")
            if export is not None:
                _export(requests, export)
                return
            events = [event async for event in client.records.model_events(RecordFilter(since=chosen.since))]
            state = await client.state()
        _compare(history_of(requests, events, state, time.time()), changes or [], plot, as_json=as_json)

    run(main, as_json=as_json)


def _export(requests: list[RecordedRequest], path: Path) -> None:
    if not (ran := [each for each in reversed(requests) if each.worker]):
        raise InvalidField("since", "covers no request that reached a worker; choose a longer period")
    rows = [(round(each.at - ran[0].at, 3), each.model, max(1, each.prompt_tokens), max(1, each.output_tokens)) for each in ran]
    path.write_text(csv_text(_TRACE_COLUMNS, (dict(zip(_TRACE_COLUMNS, row, strict=True)) for row in rows)), encoding="utf-8")
    flags = f"--trace {shlex.quote(str(path))} --workers {len({each.worker for each in ran})} --duration {rows[-1][0] + 1:.0f}"
    print_stderr(f"Wrote {count_text(len(rows), 'request')}. Replay them with: roost simulate {flags}")


def _compare(history: History, texts: list[str], plot: Path | None, *, as_json: bool) -> None:
    changes = [ClusterChange("simulated, unchanged"), *([parse_change(text, history) for text in texts] or usual_changes(history))]
    rows, began = [("what happened", history.real)], time.monotonic()
    models, workers = count_text(len(history.specs), "model"), count_text(len(history.workers), "worker")
    print_stderr(f"Replaying {len(history.asks):,} requests for {models} on {workers}.")
    for change in changes:
        rows.append((change.name, replay(history, change, _Progress(change.name, round(len(history.asks) * change.traffic), began))))  # noqa: PERF401
    notes = list(history.notes)
    if not rows[1][1].is_close_to(history.real):
        notes.append("The unchanged cluster's simulation misses the real waits by over 30 %, so take the other rows as rough.")
    if as_json:
        print_json({"results": [{"cluster": name, **_figures(outcome)} for name, outcome in rows], "notes": list(notes)})
    else:
        numbers = ("REQUESTS", "MEAN WAIT", "P50", "P95", "REJECTED", "LOADS")
        shown = table("CLUSTER", *numbers, right=numbers)
        for name, each in rows:
            waits = map(seconds_text, (each.mean_wait_s, each.wait_s(0.5), each.wait_s(0.95)))
            shown.add_row(name, f"{each.requests:,}", *waits, f"{each.rejected:,}", f"{each.loads:,}")
        console_for_stdout().print(shown, *notes, sep="\n")
    if plot is not None:
        draw(rows, plot)


def _figures(outcome: Outcome) -> dict[str, float]:
    waits = {"mean_wait_s": outcome.mean_wait_s, "p50_wait_s": outcome.wait_s(0.5), "p95_wait_s": outcome.wait_s(0.95)}
    return {
        "requests": outcome.requests,
        **{name: round(each, 4) for name, each in waits.items()},
        "rejected": outcome.rejected,
        "loads": outcome.loads,
    }


class _Progress:
    """Prints a line every 5 s of a long replay."""

    def __init__(self, name: str, requests: int, began: float) -> None:
        self._name, self._requests, self._printed_at = name, requests, began

    def __call__(self, _virtual_s: float, done: int) -> None:
        if time.monotonic() - self._printed_at >= 5:
            self._printed_at = time.monotonic()
            print_stderr(f"Simulating {self._name}: {min(1.0, done / max(1, self._requests)):.0%} done")
