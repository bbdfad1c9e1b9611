"""Runs the async part of a verb, and turns what may go wrong into one line and an exit code."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import signal
import stat
import sys
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress

import grpc
import typer

from roost.cli.exits import ExitCode, exit_code_of
from roost.client.errors import ClusterUnreachable, GenerationInterrupted
from roost.cluster.errors import InvalidField, RoostError
from roost.cluster.names import printable
from roost.service.errors import RemoteError, retry_after_s
from roost.service.process.standard_streams import keep_standard_streams

Json = None | bool | int | float | str | list["Json"] | dict[str, "Json"]

_FULL = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO)  # what a file says that takes no more
HINT_UNREACHABLE = 'Is the cluster up? Start one with "roost up", or say where it is with --coordinator HOST:PORT or ROOST_COORDINATOR.'


def run(main: Callable[[], Coroutine[None, None, ExitCode | None]], *, as_json: bool = False) -> None:
    """Runs a verb to its end and exits with its code. Errors with a name are shown as one line, others as they are."""
    try:
        code = asyncio.run(_interruptible(main())) or ExitCode.OK
        sys.stdout.flush()
    except RoostError as error:
        code = show_error(error, as_json=as_json)
    except UnicodeEncodeError as error:  # bytes of the shell that are no text, on their way into a message
        code = show_error(InvalidField("argument", f"is not valid Unicode: {str(error.object)[:40]!r}"), as_json=as_json)
    except KeyboardInterrupt:
        code = ExitCode.INTERRUPTED
    except BrokenPipeError:
        _silence_stdout()
        code = ExitCode.BROKEN_PIPE
    raise typer.Exit(code)


def written(command: Callable[[], object]) -> None:
    """Runs the whole command; a file that cannot be read or written, or has no room for the output, is told in one line."""
    keep_standard_streams()
    try:
        command()
    except SystemExit as ending:
        if isinstance(ending.__context__, BrokenPipeError):  # what prints tables and helps ends with 1 then
            _silence_stdout()
            sys.exit(ExitCode.BROKEN_PIPE)
        raise
    except OSError as error:
        if error.filename is None and error.errno not in _FULL:
            raise
        _silence_stdout()
        say(f"roost: {'the output cannot be written' if error.filename is None else printable(str(error.filename))}: {error.strerror}")
        sys.exit(ExitCode.FAILED)


async def _interruptible(verb: Coroutine[None, None, ExitCode | None]) -> ExitCode | None:
    """Ctrl-C cancels the verb, once; a second one is Python's again.

    `asyncio.run` does so too, but nothing wakes its loop: a signal that comes just before the loop waits is not seen while it does.
    """
    if threading.current_thread() is not threading.main_thread():
        return await verb
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    is_interrupted = False

    def interrupt() -> None:
        nonlocal is_interrupted
        is_interrupted = True
        loop.remove_signal_handler(signal.SIGINT)
        if task is not None:
            task.cancel()

    loop.add_signal_handler(signal.SIGINT, interrupt)
    try:
        return await verb
    except asyncio.CancelledError:
        if is_interrupted:
            return ExitCode.INTERRUPTED
        raise
    finally:
        loop.remove_signal_handler(signal.SIGINT)


def show_error(error: RoostError, *, as_json: bool) -> ExitCode:
    """One line on stderr; with `as_json` also {"error": ...} on stdout."""
    with suppress(BrokenPipeError):
        say(f"roost: {error_text(error)}")
        if as_json:
            print_json({"error": error_json(error)})
    return exit_code_of(error)


def error_text(error: RoostError) -> str:
    """What went wrong, its machine-readable reason, and what to do where we know it. One line."""
    is_elsewhere = isinstance(error, RemoteError) and error.code is grpc.StatusCode.UNIMPLEMENTED
    text = f"{error}. {HINT_UNREACHABLE}" if isinstance(error, ClusterUnreachable) or is_elsewhere else f"{error} [{reason_of(error)}]"
    return " ".join(text.split())


def reason_of(error: RoostError) -> str:
    """The word scripts may compare, such as UNKNOWN_MODEL."""
    return (error.remote_reason or error.code.name) if isinstance(error, RemoteError) else error.reason


def error_json(error: RoostError) -> dict[str, Json]:
    """The error for scripts; `field` and `retry_after_s` only where there are such."""
    view: dict[str, Json] = {"reason": reason_of(error), "message": str(error), "exit_code": int(exit_code_of(error))}
    if isinstance(error, InvalidField):
        view["field"] = error.field
    if wish_s := retry_after_s(error):
        view["retry_after_s"] = wish_s
    if isinstance(error, GenerationInterrupted):
        view["text"] = error.text
        view["worker_id"] = error.worker_id
    return view


def print_json(view: Json) -> None:
    """One line, flushed, so that a reader sees it when it happens."""
    print(json.dumps(view, ensure_ascii=False), flush=True)


def print_secret(text: str) -> None:
    """On stdout; a file that it is sent to is nobody else's to read from then on, whatever the shell made it."""
    with suppress(OSError, ValueError):  # there may be no stdout with a number
        mode = os.fstat(sys.stdout.fileno()).st_mode
        if stat.S_ISREG(mode):
            os.fchmod(sys.stdout.fileno(), stat.S_IMODE(mode) & stat.S_IRWXU)
    print(text)


def say(line: str) -> None:
    """A line for people, on stderr; what others said in it cannot command their terminal."""
    print(printable(line), file=sys.stderr, flush=True)


def _silence_stdout() -> None:
    """The interpreter flushes stdout as it ends; with nobody reading, that goes nowhere."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, sys.stdout.fileno())
    os.close(nowhere)
