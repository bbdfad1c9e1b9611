"""`roost doctor`: diagnose a cluster and suggest fixes."""

from collections.abc import Sequence
from contextlib import aclosing, suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Annotated

import typer
from rich.text import Text

from roost.cli.connection import Connection, calls_cluster
from roost.cli.doctor.findings import Finding, FindingSeverity, check_changes, check_database, check_served
from roost.cli.doctor.gpu_findings import LocalGpu, bug_report
from roost.cli.doctor.probes import check_local_files, check_reasoning_parsers, run_checks
from roost.cli.exits import ExitCode
from roost.cli.extras import missing_extra
from roost.cli.options import AsJson, Timeout, examples
from roost.cli.output.tables import console_for_stdout
from roost.cli.runner import Json, print_json, print_stderr, require_extras, run
from roost.cluster.config_entries import MODEL
from roost.cluster.errors import RoostError
from roost.cluster.names import printable
lazy from roost.cli.doctor.gpu_probes import describe_software, local_gpus  # needs the worker extra
lazy from roost.cli.doctor.gpu_trial import run_trial

_STYLE = {FindingSeverity.BROKEN: "red", FindingSeverity.WARNING: "yellow"}


def register(app: typer.Typer) -> None:
    app.command(
        epilog=examples(
            "roost doctor",
            "roost doctor --models models.toml",
            "roost doctor --gpu",
            "roost doctor --gpu --models models.toml --model chat",
            "roost doctor --prometheus http://127.0.0.1:9090 --grafana http://127.0.0.1:3000",
            "roost doctor -c 10.0.0.5:9000 -c 10.0.0.6:7846 --json",
        ),
    )(doctor)


@calls_cluster
def doctor(
    *,
    connection: Connection,
    models: Annotated[
        Path | None,
        typer.Option("--models", metavar="PATH", help="A catalogue file or a folder of GGUF files to check.", show_default=False),
    ] = None,
    gpu: Annotated[bool, typer.Option("--gpu", help="Test this machine's GPUs with a model, instead of a cluster.")] = False,
    model: Annotated[
        str,
        typer.Option(
            "--model", metavar="MODEL", help="The model for --gpu. Default: smollm2-135m, or the smallest of --models.", show_default=False
        ),
    ] = "",
    tokens: Annotated[Path | None, typer.Option("--tokens", metavar="FILE", help="A tokens file to check.", show_default=False)] = None,
    tenants: Annotated[Path | None, typer.Option("--tenants", metavar="FILE", help="A tenants file to check.", show_default=False)] = None,
    gateway: Annotated[
        list[str] | None,
        typer.Option("--gateway", metavar="HOST:PORT", help="gRPC address of a gateway to check; repeatable.", show_default=False),
    ] = None,
    prometheus: Annotated[
        str, typer.Option("--prometheus", metavar="URL", help="Prometheus server that should scrape this cluster.", show_default=False)
    ] = "",
    grafana: Annotated[
        str, typer.Option("--grafana", metavar="URL", help="Grafana server that should show this cluster.", show_default=False)
    ] = "",
    timeout: Timeout = 3.0,
    as_json: AsJson = False,
) -> None:
    """Diagnose a cluster from this machine and suggest fixes. Exits with 1 if something is broken.

    Queries each given scheduler and calls each worker as a client would. Checks versions, clocks, addresses, memory, models, certificates,
    the database, gossip keys, and the servers' tokens and tenants files. Lists this machine's GPUs, and warns if llama.cpp cannot use them.

    --gpu needs no cluster. It loads a model twice, compares the GPU memory that Roost counts with what the driver measures, and checks that
    unloading frees it. It compares a GGUF model's tokens with the CPU's, and a vLLM model's plain start with one from a spare process. If
    the server can sleep, it times each kind of wake; a passed move to another GPU lets this user's workers move parked servers. It ends
    with lines for a bug report. The default model is a 270 MB download. Exits with 1 if there is no GPU.

    --prometheus checks that all workers are scraped, that versions match, and which alerts fire. --grafana checks that the dashboards' data
    source has the workers' metrics. If Grafana needs a login, set GRAFANA_SERVICE_ACCOUNT_TOKEN.
    """
    if model and not gpu:
        raise typer.BadParameter("needs --gpu", param_hint="--model")
    if gpu and (tokens or tenants or gateway or prometheus or grafana):
        raise typer.BadParameter("checks no cluster; give only --model, --models and --json with it", param_hint="--gpu")
    if gpu:
        require_extras("roost.worker")

    async def check_cluster() -> ExitCode:
        gpus, findings = await _local_gpus() if missing_extra("roost.worker") is None else ((), [])
        findings += check_local_files(tokens=tokens, tenants=tenants)
        checks = run_checks(connection, models, prometheus=prometheus, grafana=grafana, timeout_s=timeout, gateways=gateway or ())
        async with aclosing(checks) as found:
            findings += [finding async for finding in found]
        with suppress(RoostError):  # a sidecar has no database, and `run_checks` reports a coordinator that does not answer
            async with connection.client(timeout_s=timeout) as client:
                status = await client.admin.status()
                findings += [*check_database(status), *check_changes(status)]
                served = check_served(await client.admin.entries(MODEL))
                findings += [each for each in served if not any(each.problem in other.problem for other in findings)]  # as from its file
                findings += await check_reasoning_parsers(client)
        if not as_json:
            for each in gpus:
                _print(str(each))
        code = _report(findings, {"gpus": [each._asdict() for each in gpus]} if as_json else None)
        if not (findings or as_json):
            _print("no problems found from this machine")
        return code

    run(partial(_check_gpus, models, model, as_json=as_json) if gpu else check_cluster, as_json=as_json)


async def _local_gpus() -> tuple[Sequence[LocalGpu], list[Finding]]:
    async with local_gpus() as (_, gpus, findings):
        return gpus, findings


async def _check_gpus(models: Path | None, model: str, *, as_json: bool) -> ExitCode:
    trial = await run_trial(models, model, print_stderr if as_json else _print)
    view: dict[str, Json] = {
        "passed": trial.has_passed,
        "model": trial.model,
        "compared_tokens": trial.compared_tokens,
        "gpus": [each._asdict() for each in trial.gpus],
        "loads": [{**asdict(load), "gpus": list(load.gpus), "token_ids": list(load.token_ids)} for load in trial.loads],
        "wakes": [{**asdict(each), "step": each.step.name.lower()} for each in trial.steps],
    }
    code = _report(trial.findings, view if as_json else None)
    if not as_json:
        _print("\n".join(["", "For a bug report, paste these lines:", *bug_report(trial, describe_software())]))
    return code


def _report(findings: Sequence[Finding], view: dict[str, Json] | None) -> ExitCode:
    """Print the problems that `roost doctor` found, worst first, and return the exit code.

    If `view` is given, print JSON instead of text, and include the fields of `view`.
    """
    findings = sorted(findings, key=lambda finding: finding.severity is not FindingSeverity.BROKEN)
    if view is not None:
        print_json({"findings": [{"weight": each.severity.value, "what": each.problem, "do": each.fix} for each in findings], **view})
    else:
        for severity, problem, fix in findings:
            console_for_stdout().print(
                Text.assemble((severity.value, _STYLE[severity]), ": ", problem, ("\n  → ", "dim"), fix), soft_wrap=True
            )
    return ExitCode.FAILED if any(each.severity is FindingSeverity.BROKEN for each in findings) else ExitCode.OK


def _print(line: str) -> None:
    print(printable(line), flush=True)
