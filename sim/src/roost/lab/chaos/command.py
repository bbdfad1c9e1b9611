"""`roost chaos`: inject faults into a local cluster under load and report the effect on clients."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer

from roost.cli.exits import ExitCode
from roost.cli.options import STUDY, examples, positive
from roost.cli.runner import Json, print_json, run, say
from roost.cluster.errors import InvalidField
from roost.lab.chaos.core.report import HEADINGS, Result, cells, page
from roost.lab.chaos.core.scenario import ChaosScenario
from roost.lab.chaos.core.scenarios import ENGINES, ROWS, has_model, with_model
from roost.lab.chaos.trials import run_row

MAX_TRIALS = 1_000


def register(app: typer.Typer) -> None:
    app.command(
        rich_help_panel=STUDY,
        epilog=examples(
            "roost chaos --list",
            "roost chaos --rows worker-killed --trials 3",
            "roost chaos --engine llama-server --mode central",
            "roost chaos --json > chaos.json",
        ),
    )(chaos)


def chaos(
    *,
    rows: Annotated[str, typer.Option("--rows", metavar="A,B", help="Scenarios to run; default: all.", show_default=False)] = "",
    mode: Annotated[str, typer.Option("--mode", help="Only scenarios in this mode: central, gossip, hybrid.", show_default=False)] = "",
    engine: Annotated[
        str,
        typer.Option(
            "--engine", help=f"Use a real model on this engine, in scenarios that support it: {' or '.join(ENGINES)}.", show_default=False
        ),
    ] = "",
    trials: Annotated[int, typer.Option("--trials", metavar="N", min=1, max=MAX_TRIALS, help="Trials per scenario.")] = 1,
    seed: Annotated[int, typer.Option("--seed", metavar="N", help="Seed for the faults' targets and times.")] = 1,
    duration: Annotated[
        float,
        typer.Option(
            "--duration", metavar="S", callback=positive, help="Seconds of load after the first fault; extended to cover all faults."
        ),
    ] = 8.0,
    page_file: Annotated[
        Path | None,
        typer.Option(
            "--page",
            metavar="FILE",
            dir_okay=False,
            help="Write a Markdown report here, keeping its rows for scenarios that are not run.",
            show_default=False,
        ),
    ] = None,
    list_only: Annotated[bool, typer.Option("--list", metavar="", help="List the scenarios and exit.")] = False,
    as_json: Annotated[bool, typer.Option("--json", metavar="", help="Print one JSON object on stdout.")] = False,
) -> None:
    """Inject faults into a local cluster of real processes under load, and count lost tokens and failed requests."""

    async def main() -> ExitCode:
        chosen = choose(rows, mode, engine)
        if list_only:
            for row in chosen:
                print(f"{row.name:24} {row.mode:8} {row.says}")
            return ExitCode.OK
        results: list[Result] = []
        before = page_file.read_text() if page_file is not None and page_file.exists() else ""
        for row in chosen:
            result = await run_row(row, trials=trials, seed=seed, duration_s=duration)
            say(f"{row.name}: {result.verdict}")
            results.append(result)
            if page_file is not None:  # write after each scenario, so that an interrupted run keeps its results
                page_file.write_text(page(results, trials=trials, duration_s=duration, before=before))
        if as_json:
            print_json({"seed": seed, "trials": trials, "duration_s": duration, "rows": [_view(result) for result in results]})
        else:
            _show(results)
        return ExitCode.FAILED if any(result.misses for result in results) else ExitCode.OK

    run(main, as_json=as_json)


def choose(names: str, mode: str, engine: str = "") -> tuple[ChaosScenario, ...]:
    """Select scenarios by comma-separated names and by mode; an empty value matches all. Raises InvalidField.

    With `engine`, keep only scenarios that support a real model, and run them on that engine.
    """
    known = {row.name for row in ROWS}
    wanted = {name.strip() for name in names.split(",") if name.strip()}
    if wanted - known:
        raise InvalidField(
            "rows", f"unknown scenario {', '.join(sorted(wanted - known))}; choose from {', '.join(row.name for row in ROWS)}"
        )
    modes = sorted({row.mode for row in ROWS})
    if mode and mode not in modes:
        raise InvalidField("mode", f"must be one of {', '.join(modes)} (got {mode})")
    chosen = tuple(row for row in ROWS if row.name in (wanted or known) and row.mode == (mode or row.mode))
    if not engine:
        return chosen
    if engine not in ENGINES:
        raise InvalidField("engine", f"must be one of {', '.join(ENGINES)} (got {engine})")
    if wanted and (without := [row.name for row in chosen if not has_model(row)]):
        raise InvalidField("rows", f"these scenarios cannot use a real model: {', '.join(without)}")
    return tuple(with_model(row, engine) for row in chosen if has_model(row))


def _show(results: Sequence[Result]) -> None:
    for result in results:
        print("  ".join(f"{name}: {value}" for name, value in zip(HEADINGS, cells(result), strict=True) if value))


def _view(result: Result) -> Json:
    return {
        "row": result.row.name,
        "mode": result.row.mode,
        "verdict": result.verdict,
        "is_whole": result.is_whole,
        "trials": [{**dataclasses.asdict(trial), "failures": list(trial.failures)} for trial in result.trials],
    }
