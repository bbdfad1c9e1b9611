"""Cluster administration subcommands: state, load, unload, unpin, drain, plan."""

import asyncio
from collections.abc import Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import Annotated

import typer
from rich.console import Group
from rich.live import Live

from roost.cli import completion
from roost.cli.completion import Model, WorkerName
from roost.cli.connection import RECONNECT_S, Connection, calls_cluster
from roost.cli.exits import ExitCode
from roost.cli.model_names import in_any_case
from roost.cli.options import AsJson, Interval, LongTimeout, Timeout, Watch, examples, finite
from roost.cli.output.json_views import outcomes_json, planned_json, state_json
from roost.cli.output.one_machine import machine_view
from roost.cli.output.tables import console_for_stdout, planned_table, state_view, table
from roost.cli.runner import error_text, print_json, print_stderr, run
from roost.cli.storage.fetch_progress import with_fetch_progress
from roost.client.client import RoostClient
from roost.client.errors import ClusterUnreachable
from roost.client.results import ClusterState, WorkerOutcome
from roost.cluster.errors import RoostError
from roost.cluster.names import printable
from roost.cluster.plurals import count_text
from roost.flow.config import DEFAULT_TIMEOUT_S, MAX_FETCH_S
from roost.infra.catalogue_file import truncate_names

STATUS_TIMEOUT_S = 2.0
Worker = Annotated[
    str, typer.Option("--worker", metavar="WORKER", help="Only this worker.", show_default=False, autocompletion=completion.workers)
]


def register(app: typer.Typer) -> None:
    app.command(epilog=examples("roost state --watch", "roost state --json | jq .cache_hit_rate"))(state)
    app.command(
        epilog=examples("roost load smollm2-135m-instruct --replicas 2", "roost load smollm2-135m-instruct --worker worker-1 --pin"),
    )(load)
    app.command(epilog=examples("roost unload smollm2-135m-instruct --worker worker-1 --when-free"))(unload)
    app.command(epilog=examples("roost unpin smollm2-135m-instruct", "roost unpin smollm2-135m-instruct --worker worker-1"))(unpin)
    app.command(epilog=examples("roost drain worker-2", "roost drain worker-2 --resume"))(drain)
    app.command(epilog=examples("roost plan", "roost plan defragment --do"))(plan)


@calls_cluster
def state(
    *,
    connection: Connection,
    watch: Watch = False,
    interval: Interval = 1.0,
    timeout: Timeout = 10.0,
    as_json: AsJson = False,
) -> None:
    """Show the workers, their loaded models, their queues, and the model cache hit rate."""

    async def main() -> None:
        async with connection.client(timeout_s=timeout) as client:
            if watch:
                await _watch(client, interval, as_json=as_json)
            else:
                cluster = await client.state()
                _show(cluster, await _view_of(client, as_json=as_json), as_json=as_json)
                await _warn_of_outdated(client)

    run(main, as_json=as_json)


async def _warn_of_outdated(client: RoostClient) -> None:
    """Name the workers and gateways that lack a change of the configuration. A sidecar cannot tell."""
    with suppress(RoostError, TimeoutError):
        async with asyncio.timeout(STATUS_TIMEOUT_S):
            status = await client.admin.status()
        if status.problem:
            print_stderr(f"warning: {status.problem}")
        if behind := [f"{each.subscriber.role} {each.subscriber.name} ({each.revision})" for each in status.subscribers if each.is_behind]:
            print_stderr(f"warning: behind revision {status.revision} of the configuration: {', '.join(truncate_names(behind))}")


async def _view_of(client: RoostClient, *, as_json: bool) -> Callable[[ClusterState], Group]:
    return machine_view if not as_json and await client.admin.is_one_machine() else state_view


def _show(cluster: ClusterState, view: Callable[[ClusterState], Group], *, as_json: bool) -> None:
    if as_json:
        print_json(state_json(cluster))
    else:
        console_for_stdout().print(view(cluster))


async def _watch(client: RoostClient, interval_s: float, *, as_json: bool) -> None:
    """Print state updates until cancelled. Raise if the first call fails; report later disconnects once and reconnect."""
    console = console_for_stdout()
    view = await _view_of(client, as_json=as_json)
    with Live(console=console, auto_refresh=False, screen=False) as live:
        has_connected = is_disconnected = False
        while True:
            try:
                async with aclosing(client.watch(interval_s)) as states:
                    async for cluster in states:
                        has_connected, is_disconnected = True, False
                        if as_json or not console.is_terminal:
                            _show(cluster, view, as_json=as_json)
                        else:
                            live.update(view(cluster), refresh=True)
            except ClusterUnreachable as error:
                if not has_connected:
                    raise
                if not is_disconnected:
                    print_stderr(f"roost: {error_text(error)} Reconnecting.")
                is_disconnected = True
                await asyncio.sleep(RECONNECT_S)


@calls_cluster
def load(
    model: Model,
    *,
    connection: Connection,
    replicas: Annotated[int | None, typer.Option("--replicas", metavar="N", help="Least number of replicas; default 1.")] = None,
    worker: Worker = "",
    pin: Annotated[bool, typer.Option("--pin", help="Protect the model from eviction.")] = False,
    timeout: LongTimeout = DEFAULT_TIMEOUT_S,
    as_json: AsJson = False,
) -> None:
    """Load MODEL on one or more workers or GPUs, and wait until it is ready. Ctrl-C cancels the load."""
    if replicas is not None and replicas < 1:
        raise typer.BadParameter(f"--replicas must be 1 or more (got {replicas})")

    async def main() -> None:
        is_default = timeout == DEFAULT_TIMEOUT_S  # a download extends only the default
        async with connection.client(long_timeout_s=MAX_FETCH_S if is_default else timeout) as client:
            loading = in_any_case(client, model, partial(client.load_model, replicas=replicas or 0, worker_id=worker, pin=pin))
            outcomes = await with_fetch_progress(loading, client, model, timeout if is_default else None, is_shown=not as_json)
            await _show_outcomes(client, model, outcomes, done="ready", unchanged="already loaded", as_json=as_json)
            if not as_json and (replicas or 1) > len(outcomes):
                print(f"At least {replicas} replicas are ready; `roost state` shows their GPUs.")

    run(main, as_json=as_json)


@calls_cluster
def unload(
    model: Model,
    *,
    connection: Connection,
    worker: Worker = "",
    when_free: Annotated[
        bool, typer.Option("--when-free", help="Wait until the model is idle instead of failing if it is in use.")
    ] = False,
    timeout: LongTimeout = 600.0,
    as_json: AsJson = False,
) -> None:
    """Unload MODEL from one worker or from all. A load in progress is cancelled if no request is waiting for it."""

    async def main() -> None:
        async with connection.client(long_timeout_s=timeout) as client:
            outcomes = await in_any_case(client, model, partial(client.unload_model, worker_id=worker, when_free=when_free))
            await _show_outcomes(client, model, outcomes, done="unloaded", unchanged="was not loaded", as_json=as_json)
            await _warn_of_reload(client, model)

    run(main, as_json=as_json)


async def _warn_of_reload(client: RoostClient, model: str) -> None:
    """Say that the scheduler will load an unloaded model again, if its entry has a minimum."""
    with suppress(RoostError, TimeoutError):
        async with asyncio.timeout(STATUS_TIMEOUT_S):
            description = await in_any_case(client, model, client.admin.describe)
        for setting in description.settings:
            if setting.key == "min_copies":
                print_stderr(f"note: its entry has min_copies = {setting.value_json}, so Roost loads it again if fewer replicas are left")


@calls_cluster
def unpin(model: Model, *, connection: Connection, worker: Worker = "", timeout: Timeout = 10.0, as_json: AsJson = False) -> None:
    """Make MODEL evictable again, on one worker or on all. It stays loaded until its memory is needed."""

    async def main() -> None:
        async with connection.client(timeout_s=timeout) as client:
            outcomes = await in_any_case(client, model, partial(client.unpin_model, worker_id=worker))
            await _show_outcomes(client, model, outcomes, done="unpinned", unchanged="was not pinned", as_json=as_json)

    run(main, as_json=as_json)


async def _show_outcomes(
    client: RoostClient, model: str, outcomes: tuple[WorkerOutcome, ...], *, done: str, unchanged: str, as_json: bool
) -> None:
    if as_json:
        print_json(outcomes_json(model, outcomes))
        return
    if await client.admin.is_one_machine():
        is_changed = bool(outcomes) and not outcomes[0].is_unchanged
        print(printable(f"{model}: {done} in {outcomes[0].elapsed_s:.2f} s" if is_changed else f"{model}: {unchanged}"))
        return
    if not outcomes:
        print(f"no worker has {model}")
        return
    result_table = table("WORKER", "RESULT", "SECONDS", right=("SECONDS",))
    for outcome in outcomes:
        result_table.add_row(outcome.worker_id, unchanged if outcome.is_unchanged else done, f"{outcome.elapsed_s:.2f}")
    console_for_stdout().print(result_table)


@calls_cluster
def drain(
    worker: WorkerName,
    *,
    connection: Connection,
    resume: Annotated[bool, typer.Option("--resume", help="Stop draining and accept requests again.")] = False,
    grace: Annotated[
        float,
        typer.Option(
            "--grace",
            metavar="S",
            callback=finite,
            help="Seconds for running requests to finish; the rest then migrate to other workers.",
        ),
    ] = 30.0,
    timeout: Timeout = 10.0,
    as_json: AsJson = False,
) -> None:
    """Stop routing to WORKER, and let its requests finish or migrate."""

    async def main() -> ExitCode:
        async with connection.client(timeout_s=timeout) as client:
            unfinished = await client.drain_worker(worker, resume=resume, grace_s=None if resume else grace)
        if as_json:
            print_json({"worker_id": worker, "draining": not resume, "unfinished": unfinished})
        else:
            print(f"{worker} accepts requests again" if resume else f"{worker} is draining; {count_text(unfinished, 'request')} to finish")
        return ExitCode.OK

    run(main, as_json=as_json)


@calls_cluster
def plan(
    plans: Annotated[list[str] | None, typer.Argument(metavar="[PLAN]...", help="Only these plans.", show_default=False)] = None,
    *,
    connection: Connection,
    do: Annotated[bool, typer.Option("--do", help="Execute the steps and wait for them.")] = False,
    timeout: LongTimeout = 600.0,
    as_json: AsJson = False,
) -> None:
    """Show the model loads and migrations that the scheduler's background rebalancing rules (plans) propose, and why."""

    async def main() -> ExitCode:
        async with connection.client(long_timeout_s=timeout) as client:
            steps = await client.plan(*(plans or ()), carry_out=do)
        if as_json:
            print_json({"steps": [planned_json(step) for step in steps]})
        elif steps:
            console_for_stdout().print(planned_table(steps))
        else:
            print("nothing to do")
        return ExitCode.FAILED if any(step.failure for step in steps) else ExitCode.OK

    run(main, as_json=as_json)
