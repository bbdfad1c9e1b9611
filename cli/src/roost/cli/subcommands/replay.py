"""`roost replay`: re-run a scheduler's recorded routing decisions with the same policy or another one."""

from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from roost.cli.exits import ExitCode
from roost.cli.options import AsJson, examples
from roost.cli.output.table import TextTable
from roost.cli.output.tables import console_for_stdout, table
from roost.cli.recordings import ComparedFile, ReplayedFile, compare_file, read_config, recording_files, replay_file
from roost.cli.runner import Json, print_json, print_stderr, run
from roost.cluster.decision import Decision
from roost.scheduler.recording.compare import Compared, PolicySummary, by_model, summary
from roost.scheduler.recording.events import Answer
from roost.scheduler.recording.replay import Difference, Verified
from roost.scheduler.registry import policy_names

MODELS_SHOWN = 20  # table rows; --json lists all models
OPEN_LOOP_NOTE = (
    "Open loop: the worker reports come from the cluster that followed the recorded decisions. This compares both policies on the same "
    "inputs. To see how the cluster would behave under the other policy, use roost simulate."
)


def register(app: typer.Typer) -> None:
    app.command(
        epilog=examples("roost replay decisions.jsonl", "roost replay decisions.jsonl --policy least-loaded --json"),
    )(replay)


def replay(
    file: Annotated[
        Path, typer.Argument(metavar="FILE", help="Recording written by --record; FILE.1 is read first if it exists.", show_default=False)
    ],
    policy: Annotated[
        str, typer.Option("--policy", metavar="NAME", help=f"Compare with another policy: {', '.join(policy_names())}.", show_default=False)
    ] = "",
    as_json: AsJson = False,
) -> None:
    """Replay recorded decisions and check that they are reproduced, or compare them with another policy.

    Exits with 1 if the recorded policy decides differently on replay, which means a different version of the policy or a bug.
    """

    async def main() -> ExitCode:
        paths = recording_files(file)
        if not policy or all(read_config(path).policy == policy for path in paths):
            return _verify([replay_file(path) for path in paths], as_json=as_json)
        return _compare([compare_file(path, policy) for path in paths], policy, as_json=as_json)

    run(main, as_json=as_json)


# --- replay with the recorded policy ---


def _verify(files: Sequence[ReplayedFile], *, as_json: bool) -> ExitCode:
    total = sum((each.verified for each in files), Verified())
    if as_json:
        print_json(_verified_json(files, total))
    else:
        for each in files:
            verified, config, plane = each.verified, each.config, each.origin.plane
            print(f"{each.path}: {verified.decisions} decisions by {config.policy} in the {plane} plane ({config.scheduler_id})")
            if each.note:
                print_stderr(f"roost: {each.path}: {each.note}")
        print(f"{total.identical} of {total.decisions} decisions identical")
        if total.difference is not None:
            print(difference_text(total.difference))
    return ExitCode.OK if total.difference is None else ExitCode.FAILED


def difference_text(difference: Difference) -> str:
    """Describe in 3 lines the first routing decision whose replay differed from what the scheduler had recorded."""
    of = f" for {difference.request_id}" if difference.request_id else ""
    return f"first difference at decision {difference.number}{of}:\n" + "\n".join(
        f"  {label:9}{_result_text(result)}" for label, result in (("recorded", difference.recorded), ("replayed", difference.replayed))
    )


def _result_text(result: Answer | None) -> str:
    if result is None:
        return "queued"
    if isinstance(result, Decision):
        return f"{result.worker_id} {result.action.name} in {result.estimated_wait_s!r} s: {result.reason}"
    return f"rejected: {result.message} [{result.reason}]"


def warnings_of(replayed: ReplayedFile) -> Iterator[str]:
    """Yield a warning if the decision log file is incomplete, or if replaying it gave different decisions than were recorded."""
    if replayed.note:
        yield f"{replayed.path}: {replayed.note}"
    if (difference := replayed.verified.difference) is not None:
        yield f"{replayed.path}: this version diverges at decision {difference.number}; later decisions cannot be explained"


def _verified_json(files: Sequence[ReplayedFile], total: Verified) -> dict[str, Json]:
    difference = total.difference
    return {
        "decisions": total.decisions,
        "identical": total.identical,
        "difference": None
        if difference is None
        else {
            "number": difference.number,
            "request_id": difference.request_id,
            "recorded": _result_json(difference.recorded),
            "replayed": _result_json(difference.replayed),
        },
        "files": [{**_file_json(each), "decisions": each.verified.decisions, "identical": each.verified.identical} for each in files],
    }


def _result_json(result: Answer | None) -> Json:
    if result is None:
        return None
    return {**asdict(result), "action": result.action.name} if isinstance(result, Decision) else result._asdict()


def _file_json(each: ReplayedFile | ComparedFile) -> dict[str, Json]:
    config = each.config
    return {"file": str(each.path), "policy": config.policy, "plane": each.origin.plane, "decider": config.scheduler_id, "note": each.note}


# --- comparison with another policy ---


def _compare(files: Sequence[ComparedFile], policy: str, *, as_json: bool) -> ExitCode:
    results = [results for each in files for results in each.results]
    total, models = summary(results), by_model(results)
    if as_json:
        print_json(
            {
                "policy": policy,
                "is_open_loop": True,
                **_compared_json(total),
                "models": [{"model": model, **_compared_json(compared)} for model, compared in models.items()],
                "files": [{**_file_json(each), "asked": len(each.results)} for each in files],
            }
        )
        return ExitCode.OK
    for each in files:
        if each.note:
            print_stderr(f"roost: {each.path}: {each.note}")
    recorded = ", ".join(dict.fromkeys(each.config.policy for each in files))
    console = console_for_stdout()
    share = total.different / total.requests if total.requests else 0.0
    print(f"{total.different} of {total.requests} requests ({share:.1%}) are routed differently with {policy} than with {recorded}")
    console.print(policies_table({f"{recorded} (recorded)": total.recorded, policy: total.other}))
    console.print(models_table(dict(list(models.items())[:MODELS_SHOWN]), recorded, policy))
    if len(models) > MODELS_SHOWN:
        print(f"and {len(models) - MODELS_SHOWN} more models with fewer differences; --json lists them")
    print(OPEN_LOOP_NOTE)
    return ExitCode.OK


def policies_table(policies: dict[str, PolicySummary]) -> TextTable:
    """Build a table that compares routing policies on the same replayed requests, with one row per policy."""
    numbers = ("SERVE", "COLD START", "REJECTED", "GAVE UP", "WAITING", "EXPECTED WAIT", "P95")
    result_table = table("POLICY", *numbers, right=numbers)
    for name, each in policies.items():
        counts = (each.served, each.cold_starts, each.refused, each.gave_up, each.still_waiting)
        result_table.add_row(name, *map(str, counts), _seconds(each.median_s), _seconds(each.p95_s))
    return result_table


def models_table(models: dict[str, Compared], recorded: str, other: str) -> TextTable:
    """Build a table that compares, per model, the routing policy that wrote the decision log with the policy replayed against it."""
    numbers = ("REQUESTS", "DIFFERENT", "COLD STARTS", "EXPECTED WAIT", "P95")
    result_table = table("MODEL", *numbers, right=numbers)
    result_table.caption = f"{recorded} → {other}"
    for model, each in models.items():
        before, after = each.recorded, each.other
        result_table.add_row(
            model,
            str(each.requests),
            str(each.different),
            f"{before.cold_starts} → {after.cold_starts}",
            f"{_seconds(before.median_s)} → {_seconds(after.median_s)}",
            f"{_seconds(before.p95_s)} → {_seconds(after.p95_s)}",
        )
    return result_table


def _seconds(value: float | None) -> str:
    return "-" if value is None else f"{value:.3f} s"


def _compared_json(compared: Compared) -> dict[str, Json]:
    return {
        "asked": compared.requests,
        "elsewhere": compared.different,
        "recorded": asdict(compared.recorded),
        "replayed": asdict(compared.other),
    }
