"""Keep the services of one machine running: restart a process that exits, rotate its log, and stop gracefully on a signal."""

import asyncio
import os
import shutil
import signal
import time
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from roost.cli.exits import ExitCode
from roost.cli.local.cluster import StartFailed
from roost.cli.local.lifecycle import StopSignalHandler, ensure_folder
from roost.cli.local.process_specs import ProcessSpec
from roost.cli.local.processes import Child, Processes, keeping_s, local_processes
from roost.cli.runner import handle_signals, print_stderr
from roost.infra.files import PRIVATE, PRIVATE_FOLDER, open_file
from roost.infra.process.startup import EXIT_CANNOT_START

POLL_S: Final = 0.25
FIRST_BACKOFF_S: Final = 0.5
MAX_BACKOFF_S: Final = 30.0
STABLE_S: Final = 60.0  # a process that ran this long restarts with the first backoff again
EXIT_S: Final = 15.0  # from the end of a process's drain, or from SIGTERM if it has none, until SIGKILL
MAX_LOG_BYTES: Final = 50_000_000  # per process; one older file of this size is kept


class RestartWanted(Exception):
    """A background job wants the services started again. A stop signal overrides it."""


@dataclass(slots=True)
class _Service:
    """A process that is restarted when it exits. While it is down, `child` is None and `start_at` is its next start (monotonic time)."""

    spec: ProcessSpec
    child: Child | None = None
    start_at: float = 0.0
    backoff_s: float = FIRST_BACKOFF_S
    restarts: int = 0


async def supervise(specs: Sequence[ProcessSpec], log_dir: Path, *background_jobs: Callable[[], Coroutine[None, None, None]]) -> ExitCode:
    """Run the processes, restarting any that exit, and the background jobs until SIGINT, SIGTERM or SIGHUP.

    Processes with requests stop one at a time, in the order of `specs`, so that each can still use the others while it drains.
    If a job raises, stop the processes and raise its error. Raises StartFailed if a process rejects its settings at its first start.
    """
    async with local_processes(ensure_folder(log_dir, "dir", PRIVATE_FOLDER)) as processes:
        running = asyncio.ensure_future(_run_together([_keep_running(processes, specs), *(job() for job in background_jobs)]))
        handler = StopSignalHandler(running, processes)
        with handle_signals(handler, signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            await asyncio.wait([running])
            if handler.count == 1:
                limit_s = sum((spec.drain_s or 0) + keeping_s(spec) for spec in specs)
                print_stderr(f"Stopping when the running requests have finished, or in {limit_s:g} s. A second Ctrl-C stops at once.")
            for spec in specs:
                await _drain(processes, spec)
            await processes.stop(EXIT_S, EXIT_S)
    error = None if running.cancelled() else running.exception()
    if error is not None and not (handler.count and isinstance(error, RestartWanted)):
        raise error
    return ExitCode.INTERRUPTED if handler.count > 1 else ExitCode.OK


async def _drain(processes: Processes, spec: ProcessSpec) -> None:
    """Stop a process that has requests to finish, and kill it if it outlasts its own timeout."""
    child = next((each for each in processes.children if each.spec is spec), None)
    if child is not None and spec.drain_s is not None:
        child.terminate()
        with suppress(TimeoutError):
            await asyncio.wait_for(child.wait(), spec.drain_s + keeping_s(spec) + EXIT_S)
        child.kill()


async def _run_together(coroutines: Sequence[Coroutine[None, None, None]]) -> None:
    """Run the coroutines concurrently. The first error cancels the others and is raised, without an exception group around it."""
    try:
        async with asyncio.TaskGroup() as tasks:
            for coroutine in coroutines:
                tasks.create_task(coroutine)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


async def _keep_running(processes: Processes, specs: Sequence[ProcessSpec]) -> None:
    services = {spec.name: _Service(spec) for spec in specs}
    while True:
        for child in processes.reap():
            processes.forget(child)
            _schedule_restart(services[child.spec.name], child)
        for service in services.values():
            if service.child is not None:
                await _rotate_if_large(service.child.log)
            elif time.monotonic() >= service.start_at:
                service.child, service.start_at = await processes.start(service.spec), time.monotonic()
        await asyncio.sleep(POLL_S)


def _schedule_restart(service: _Service, child: Child) -> None:
    now = time.monotonic()
    if child.exit_status == EXIT_CANNOT_START and not service.restarts:
        print_stderr(child.tail())
        raise StartFailed(f"{child.spec.name} cannot start; the log is {child.log}")
    if now - service.start_at >= STABLE_S:
        service.backoff_s = FIRST_BACKOFF_S
    print_stderr(f"{child.spec.name} {child.status_text()}; restarting it in {service.backoff_s:g} s; the log is {child.log}")
    service.child, service.start_at = None, now + service.backoff_s
    service.backoff_s = min(2 * service.backoff_s, MAX_BACKOFF_S)
    service.restarts += 1


async def _rotate_if_large(log: Path) -> None:
    with suppress(OSError):  # a deleted log or a full disk must not stop the services
        if _is_large(log):
            await asyncio.to_thread(_copy_and_truncate, log)


def _is_large(log: Path) -> bool:
    return log.stat().st_size > MAX_LOG_BYTES


def _copy_and_truncate(log: Path) -> None:
    """Move a log's content to NAME.log.1. The file itself stays, because the process holds it open for appending."""
    older = open_file(log.with_name(f"{log.name}.1"), os.O_WRONLY | os.O_TRUNC, PRIVATE)
    with os.fdopen(older, "wb") as target, log.open("r+b") as source:
        shutil.copyfileobj(source, target)
        source.truncate(0)
