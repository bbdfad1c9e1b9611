"""`roost restart`: restart workers one at a time without failing requests."""

import asyncio
import time
from collections.abc import Awaitable
from contextlib import suppress
from typing import Annotated

import typer

from roost.cli import completion
from roost.cli.connection import Connection, calls_cluster
from roost.cli.exits import ExitCode
from roost.cli.options import AsJson, examples, not_negative, positive
from roost.cli.runner import print_json, print_stderr, run
from roost.client.client import RoostClient
from roost.client.errors import CallTimedOut, ClusterUnreachable
from roost.client.results import ClusterState, WorkerSnapshot
from roost.cluster.errors import ChangeRefused, RoostError, UnknownWorker
from roost.cluster.readiness import BLOCKED, RESTORING, blocked_remedy
from roost.cluster.worker_state import Liveness

POLL_S = 0.2
EXPLAIN_S = 3.0
RETURN_S = 120.0
MOVE_S = 5.0  # after the grace period, the requests that can move have done so


def register(app: typer.Typer) -> None:
    app.command(epilog=examples("roost restart --rolling", "roost restart worker-2 --grace 5"))(restart)


@calls_cluster
def restart(
    workers: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[WORKER...]", help="Names of workers (see `roost state`).", show_default=False, autocompletion=completion.workers
        ),
    ] = None,
    *,
    connection: Connection,
    rolling: Annotated[bool, typer.Option("--rolling", help="Restart all live workers.")] = False,
    grace: Annotated[
        float,
        typer.Option(
            "--grace",
            metavar="S",
            callback=not_negative,
            help="Seconds for a worker's running requests to finish; the rest then migrate to other workers.",
        ),
    ] = 30.0,
    timeout: Annotated[
        float | None,
        typer.Option(
            "--timeout",
            metavar="S",
            callback=positive,
            help=f"Seconds to wait for each worker (default: {RETURN_S:g}, once it has drained); on timeout, the rest are skipped.",
        ),
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="Restart even a worker that keeps a model up through a failed change.")] = False,
    as_json: AsJson = False,
) -> None:
    """Drain and restart workers one at a time, waiting for each to come back with its models before the next."""
    if bool(workers) == rolling:
        raise typer.BadParameter("name the workers, or use --rolling for all")

    async def main() -> ExitCode:
        async with connection.client() as client:
            state = await client.state()
            names = workers or [worker.state.node_id for worker in state.workers if worker.liveness is Liveness.LIVE]
            if not force:
                await client.admin.check_no_failed_change(names)
            took = {}
            for name in names:
                took[name] = await restart_one(client, name, grace_s=grace, timeout_s=timeout)
                (print_stderr if as_json else print)(f"{name} is back after {took[name]:.1f} s")
        if as_json:
            print_json({"restarted": [{"worker_id": name, "elapsed_s": seconds} for name, seconds in took.items()]})
        return ExitCode.OK

    run(main, as_json=as_json)


async def restart_one(client: RoostClient, name: str, *, grace_s: float, timeout_s: float | None) -> float:
    """Restart a worker and return the seconds until it is ready. Raises UnknownWorker, WorkerUnreachable, CallTimedOut, ChangeRefused.

    Without `timeout_s`, the wait does not count while the worker finishes its requests or loads its models.
    """
    started = time.monotonic()
    before = _worker(await client.state(), name)
    if before is None:
        raise UnknownWorker(name)
    if before.state.ready_models:
        with suppress(RoostError, TimeoutError):  # the restart can do without them, and the drain reports any lasting cause
            async with asyncio.timeout(timeout_s):
                await _explaining(client.replace_replicas(name), f"loading replacements for the replicas of {name}")
    await client.drain_worker(name, grace_s=grace_s, restart=True)
    deadline = time.monotonic() + (timeout_s or RETURN_S)
    has_explained = False
    while time.monotonic() < deadline:
        await asyncio.sleep(POLL_S)
        try:
            now = _worker(await client.state(), name)
        except ClusterUnreachable:  # the scheduler may be restarting too
            continue
        if now is None or now.liveness is not Liveness.LIVE:
            continue
        if now.state.epoch != before.state.epoch:
            await _explaining(_wait_ready(client, name, None if timeout_s is None else deadline), f"{name} is loading its models")
            return time.monotonic() - started
        unfinished = now.state.busy_slots + now.state.queue_depth
        if timeout_s is None and now.state.is_draining and unfinished:
            deadline = time.monotonic() + RETURN_S
            if not has_explained and time.monotonic() - started > grace_s + MOVE_S:
                has_explained = True
                print_stderr(f"{name} is finishing {unfinished} request(s) that cannot move")
    raise CallTimedOut(f"the restart of {name}", timeout_s or RETURN_S)


async def _wait_ready(client: RoostClient, name: str, deadline: float | None) -> None:
    seen_at = began_at = time.monotonic()
    while time.monotonic() < (deadline or seen_at + RETURN_S):
        with suppress(ClusterUnreachable):
            if (worker := _worker(await client.state(), name)) is not None and worker.liveness is Liveness.LIVE:
                seen_at = time.monotonic()
                if worker.state.readiness == BLOCKED:
                    why = worker.state.readiness_problem or "see its log"
                    raise ChangeRefused(name, f"a model that worked now fails, so the restart stops here ({why}); {blocked_remedy(name)}")
                if worker.state.readiness != RESTORING:
                    return
        await asyncio.sleep(POLL_S)
    raise CallTimedOut(f"loading the models of {name}", time.monotonic() - began_at)


async def _explaining(work: Awaitable[object], what: str) -> None:
    """Await `work`, and say what it is if it takes long."""
    notice = asyncio.get_running_loop().call_later(EXPLAIN_S, print_stderr, what)
    try:
        await work
    finally:
        notice.cancel()


def _worker(cluster: ClusterState, name: str) -> WorkerSnapshot | None:
    return next((worker for worker in cluster.workers if worker.state.node_id == name), None)
