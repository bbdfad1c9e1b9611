"""The life of a process: signals ask it to stop, a second one ends it at once, and its exit code says what happened.

SIGHUP never ends it: a terminal that closed is no reason to stop serving, and operators use it to have files read again.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import gc
import os
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Final, NoReturn

from roost.service.process.early_signals import collect_garbage
from roost.service.process.open_files import FileLimitWarning, allow_many
from roost.service.process.startup import EXIT_CANNOT_START, CannotStart
from roost.service.telemetry import logs

EXIT_OK: Final = 0
EXIT_BUG: Final = 1
LARGE_BLOCK_BYTES: Final = 1024 * 1024  # far beyond what is asked for at each request: giving one back costs page faults
M_MMAP_THRESHOLD: Final = -3  # malloc.h
LOOK_AGAIN_S: Final = 1.0  # whether files were changed
LAST_WORDS_S: Final = 0.2  # what a second signal still waits for the log


@dataclass(frozen=True, slots=True)
class Signals:
    """What the process was asked to do: `stop` by SIGINT or SIGTERM, once; `hangup` by SIGHUP, cleared by whoever acts on it."""

    stop: asyncio.Event = field(default_factory=asyncio.Event)
    hangup: asyncio.Event = field(default_factory=asyncio.Event)


Main = Callable[[Signals], Awaitable[None]]


def run(main: Main, *, loop_factory: Callable[[], asyncio.AbstractEventLoop] | None = None) -> int:
    """Runs `main(signals)` and returns the exit code: 0 when it returned, 2 when it could not start (CannotStart), 1 on a bug (logged).

    It runs on a loop of `loop_factory`, asyncio's own where there is none.
    The first SIGINT or SIGTERM sets `stop`, and `main` is to end by itself; the second exits at once with 128 + its number.
    """
    log = logs.get_logger()
    give_back_large_blocks()
    allow_many()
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


def start_anew() -> NoReturn:
    """This process becomes what it was at its start: the same command, number and parent, with the program and settings as they are now.

    So it needs nobody who would start it again. To be called when everything is closed.
    """
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606 - its own command


def give_back_large_blocks() -> None:
    """What a large request took goes back to the machine with it. Left to itself, glibc learns from the first one to keep such blocks.

    A worker that had read 256 prompts of 8 MiB held 470 MB for good. Other C libraries have no such habit, nor the call.
    """
    with contextlib.suppress(AttributeError, OSError):
        ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, LARGE_BLOCK_BYTES)


COLLECTED_EVERY: Final = 20_000  # objects more than there were: some megabytes


def freeze_after_start() -> None:
    """Takes what the start made out of the garbage collector's sight: a full collection then looks only at what came since.

    It also looks less often: what requests make has no cycles and goes by itself, and to look through it every 700 objects, as Python does,
    takes a twentieth of a busy process's time.
    """
    collect_garbage()
    gc.set_threshold(COLLECTED_EVERY)


@asynccontextmanager
async def reloading(hangup: asyncio.Event, reload: Callable[[], Awaitable[None]], is_due: Callable[[], bool]) -> AsyncIterator[None]:
    """While the block runs, `reload` is called by each `hangup`, and when `is_due` says so, which is asked every second; one at a time."""

    async def obey() -> None:
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LOOK_AGAIN_S):
                    await hangup.wait()
            if hangup.is_set() or is_due():
                hangup.clear()
                await reload()

    async with asyncio.TaskGroup() as tasks:
        obeying = tasks.create_task(obey(), name="reload")
        yield
        obeying.cancel()


async def _until_stopped(main: Main) -> None:
    signals = Signals()
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(FileLimitWarning())
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, _on_signal, number, signals.stop)
    loop.add_signal_handler(signal.SIGHUP, signals.hangup.set)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP))  # some starters have them blocked
    await main(signals)


def _on_signal(number: signal.Signals, stop: asyncio.Event) -> None:
    log = logs.get_logger()
    if stop.is_set():
        log.warning("stopped_at_once", signal=number.name)
        logs.flush(LAST_WORDS_S)
        os._exit(128 + number)
    log.info("stopping", signal=number.name)
    stop.set()


def _leaves(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from _leaves(inner)
    else:
        yield error
