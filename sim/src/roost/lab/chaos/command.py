"""`roost chaos`: inject faults into a local cluster under load and report the effect on clients."""

import dataclasses
from pathlib import Path
from typing import Annotated

import typer

from roost.cli.exits import ExitCode
from roost.cli.options import examples, positive
from roost.cli.runner import Json, print_json, print_stderr, run
from roost.cluster.errors import InvalidField
from roost.lab.chaos.core.report import HEADINGS, ScenarioResult, cells, render_report
from roost.lab.chaos.core.scenario import ChaosScenario
from roost.lab.chaos.core.scenarios import CHAOS_SCENARIOS, ENGINES, over_http, supports_real_model, with_real_model
from roost.lab.chaos.trials import run_scenario

MAX_TRIALS = 1_000


def register(app: typer.Typer) -> None:
    app.command(
        epilog=examples(
            "roost chaos --list",
            "roost chaos --rows worker-killed --trials 3",
            "roost chaos --rows worker-killed --http",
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
            "--engine",
            help=f"Use a real model on this engine, in scenarios that support it: {' (an exact model) or '.join(ENGINES)}.",
            show_default=False,
        ),
    ] = "",
    http: Annotated[
        bool, typer.Option("--http", help="Call a gateway's OpenAI API instead of gRPC. Leaves out the overload scenarios.")
    ] = False,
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
    list_only: Annotated[bool, typer.Option("--list", help="List the scenarios and exit.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object on stdout.")] = False,
) -> None:
    """Inject faults into a local cluster of real processes under load, and count lost tokens and failed requests."""

    async def main() -> ExitCode:
        chosen = select_scenarios(rows, mode, engine)
        if http:
            chosen = tuple(over_http(scenario) for scenario in chosen if not scenario.is_overload)
            if not chosen:
                raise InvalidField("rows", "names only overload scenarios, which cannot run with --http")
        if list_only:
            for scenario in chosen:
                print(f"{scenario.name:24} {scenario.mode:8} {scenario.description}")
            return ExitCode.OK
        results: list[ScenarioResult] = []
        before = page_file.read_text() if page_file is not None and page_file.exists() else ""
        for scenario in chosen:
            result = await run_scenario(scenario, trials=trials, seed=seed, duration_s=duration)
            print_stderr(f"{scenario.name}: {result.verdict}")
            results.append(result)
            if page_file is not None:  # write after each scenario, so that an interrupted run keeps its results
                page_file.write_text(render_report(results, trials=trials, duration_s=duration, before=before))
        if as_json:
            print_json({"seed": seed, "trials": trials, "duration_s": duration, "rows": [_result_json(result) for result in results]})
        else:
            for result in results:
                print("  ".join(f"{name}: {value}" for name, value in zip(HEADINGS, cells(result), strict=True) if value))
        return ExitCode.FAILED if any(result.misses for result in results) else ExitCode.OK

    run(main, as_json=as_json)


def select_scenarios(names: str, mode: str, engine: str = "") -> tuple[ChaosScenario, ...]:
    """Select scenarios by comma-separated names and by mode; an empty value matches all. Raises InvalidField.

    With `engine`, keep only scenarios that support a real model, and run them on that engine.
    """
    known = {scenario.name for scenario in CHAOS_SCENARIOS}
    wanted = {name.strip() for name in names.split(",") if name.strip()}
    if wanted - known:
        raise InvalidField(
            "rows",
            f"unknown scenario {', '.join(sorted(wanted - known))}; choose from {', '.join(scenario.name for scenario in CHAOS_SCENARIOS)}",
        )
    modes = sorted({scenario.mode for scenario in CHAOS_SCENARIOS})
    if mode and mode not in modes:
        raise InvalidField("mode", f"must be one of {', '.join(modes)} (got {mode})")
    chosen = tuple(
        scenario for scenario in CHAOS_SCENARIOS if scenario.name in (wanted or known) and scenario.mode == (mode or scenario.mode)
    )
    if not engine:
        return chosen
    if engine not in ENGINES:
        raise InvalidField("engine", f"must be one of {', '.join(ENGINES)} (got {engine})")
    if wanted and (unsupported := [scenario.name for scenario in chosen if not supports_real_model(scenario)]):
        raise InvalidField("rows", f"these scenarios cannot use a real model: {', '.join(unsupported)}")
    return tuple(with_real_model(scenario, engine) for scenario in chosen if supports_real_model(scenario))


def _result_json(result: ScenarioResult) -> Json:
    return {
        "row": result.scenario.name,
        "mode": result.scenario.mode,
        "verdict": result.verdict,
        "is_whole": result.is_lossless,
        "trials": [{**dataclasses.asdict(trial), "failures": list(trial.failures)} for trial in result.trials],
    }
