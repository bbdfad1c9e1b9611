"""Run a service's main coroutine, handle signals, and map the outcome to an exit code.

The first SIGINT or SIGTERM starts a graceful shutdown, and the second exits immediately. SIGHUP only reloads files.
"""

import asyncio
import concurrent.futures.thread  # noqa: F401 - asyncio would import it at its first use, when no file descriptor may be left
import contextlib
import ctypes
import errno
import gc
import math
import os
import resource
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Final, NoReturn

from roost.infra.process.early_signals import freeze_and_enable_gc
from roost.infra.process.startup import EXIT_CANNOT_START, CannotStart
from roost.infra.telemetry import logs
from roost.infra.telemetry.logs import get_logger

EXIT_OK: Final = 0
EXIT_BUG: Final = 1
LARGE_BLOCK_BYTES: Final = 1024 * 1024  # well above a typical request's allocations, because unmapping a block causes page faults later
KEPT_HEAP_BYTES: Final = 16 * 1024 * 1024  # free, at the heap's end; with the default of 128 KiB, each long prompt causes page faults
M_TRIM_THRESHOLD: Final = -1  # malloc.h
M_MMAP_THRESHOLD: Final = -3
RELOAD_POLL_S: Final = 1.0  # interval between checks for changed files
FORCED_EXIT_FLUSH_S: Final = 0.2  # how long a forced exit waits for the log
WARN_INTERVAL_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class Signals:
    """Unix signals as asyncio events: SIGINT and SIGTERM set `stop`, and SIGHUP sets `hangup`."""

    stop: asyncio.Event = field(default_factory=asyncio.Event)
    hangup: asyncio.Event = field(default_factory=asyncio.Event)


Main = Callable[[Signals], Awaitable[None]]


def run(main: Main, *, loop_factory: Callable[[], asyncio.AbstractEventLoop] | None = None) -> int:
    """Run `main(signals)` and return the exit code: 0 on success, 2 for CannotStart, 1 for any other exception (logged).

    `loop_factory` defaults to asyncio's event loop. The first SIGINT or SIGTERM sets `stop`, and `main` must then return. The second exits
    immediately with 128 + the signal number.
    """
    log = logs.get_logger()
    set_mmap_threshold()
    raise_open_file_limit()
    try:
        with asyncio.Runner(loop_factory=loop_factory) as runner:
            runner.run(_until_stopped(main))
    except KeyboardInterrupt:  # before the handlers were in place, or after they were gone
        return 128 + signal.SIGINT
    except Exception as error:
        causes = list(_leaves(error))
        if all(isinstance(cause, CannotStart) for cause in causes):
            for cause in causes:
                sys.stderr.write(f"{cause}\n")
            return EXIT_CANNOT_START
        log.exception("process_failed")
        return EXIT_BUG
    finally:
        logs.flush()
    return EXIT_OK


def restart_process() -> NoReturn:
    """Re-execute this process's command line, keeping its PID and parent, so that a restart needs no supervisor.

    The new process loads the current code and settings. Close all resources before calling this.
    """
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606 - its own command


def set_mmap_threshold() -> None:
    """Fix glibc's mmap threshold, so that the memory of large requests is returned to the OS.

    By default glibc raises the threshold after the first large free: a worker kept 470 MB after 256 prompts of 8 MiB. Other C libraries
    have neither this behaviour nor `mallopt`.
    """
    with contextlib.suppress(AttributeError, OSError):
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(M_MMAP_THRESHOLD, LARGE_BLOCK_BYTES)
        mallopt(M_TRIM_THRESHOLD, KEPT_HEAP_BYTES)  # fixing the other also keeps glibc from raising this one


GC_THRESHOLD: Final = 20_000  # net object allocations between collections: a few MB


def freeze_after_start() -> None:
    """Exempt startup objects from garbage collection, and collect less often.

    Request objects have no cycles, so reference counting frees them. Python's default of collecting every 700 net allocations costs a busy
    process 5% CPU.
    """
    freeze_and_enable_gc()
    gc.set_threshold(GC_THRESHOLD)


@asynccontextmanager
async def reloading(
    hangup: asyncio.Event, reload: Callable[[], Awaitable[None]], is_due: Callable[[], Awaitable[bool]]
) -> AsyncIterator[None]:
    """Reload configuration in the background while the block runs: on SIGHUP, and whenever a once-per-second `is_due()` is true."""

    async def reload_loop() -> None:
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(RELOAD_POLL_S):
                    await hangup.wait()
            if hangup.is_set() or await is_due():
                hangup.clear()
                await reload()

    async with asyncio.TaskGroup() as tasks:
        reload_task = tasks.create_task(reload_loop(), name="reload")
        yield
        reload_task.cancel()


async def _until_stopped(main: Main) -> None:
    signals = Signals()
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(FileLimitWarning())
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, _on_signal, number, signals.stop)
    loop.add_signal_handler(signal.SIGHUP, signals.hangup.set)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP))  # some launchers block these
    await main(signals)


def _on_signal(number: signal.Signals, stop: asyncio.Event) -> None:
    log = logs.get_logger()
    if stop.is_set():
        log.warning("stopped_at_once", signal=number.name)
        logs.flush(FORCED_EXIT_FLUSH_S)
        os._exit(128 + number)
    log.info("stopping", signal=number.name)
    stop.set()


def _leaves(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from _leaves(inner)
    else:
        yield error


def raise_open_file_limit() -> None:
    """Raise the soft limit on open files (often 1,024) to the hard limit, or as far as the system allows.

    macOS reports an unlimited hard limit, but refuses more than its kern.maxfilesperproc, which is at least 10,240.
    """
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    for limit in (hard_limit, *(each for each in (65_536, 10_240) if each > soft_limit >= 0)):
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard_limit))
            return


class FileLimitWarning:
    """An event loop exception handler that logs "too many open files" as a rate-limited warning.

    New connections wait until a descriptor is free. asyncio would log a traceback per backlog entry every second: megabytes of logs. Other
    errors go to the default handler.
    """

    def __init__(self) -> None:
        self._warned_at = -math.inf

    def __call__(self, loop: asyncio.AbstractEventLoop, context: Mapping[str, object]) -> None:
        error = context.get("exception")
        if not isinstance(error, OSError) or error.errno not in (errno.EMFILE, errno.ENFILE):
            loop.default_exception_handler(dict(context))
        elif loop.time() - self._warned_at >= WARN_INTERVAL_S:
            self._warned_at = loop.time()
            limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
            hint = "new connections are waiting; allow more open files (ulimit -n, LimitNOFILE=)"
            get_logger().warning("too_many_open_files", limit=limit, hint=hint)
