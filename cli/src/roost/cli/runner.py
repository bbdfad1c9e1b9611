"""Run a subcommand's coroutine, and convert errors to a one-line message and an exit code."""

import asyncio
import errno
import json
import os
import signal
import stat
import sys
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress

import grpc
import typer

from roost.cli.exits import ExitCode, exit_code_of
from roost.cli.extras import missing_extra, missing_extras_message
from roost.client.errors import ClusterUnreachable, GenerationInterrupted
from roost.cluster.errors import InvalidField, RoostError
from roost.cluster.names import printable
from roost.infra.errors import RemoteError, retry_after_s
from roost.infra.process.standard_streams import reopen_closed_streams

Json = None | bool | int | float | str | list["Json"] | dict[str, "Json"]

_DISK_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO)  # errors from writing to a full or failing disk
HINT_UNREACHABLE = 'Is Roost running? Start "roost serve" or "roost up", or set --coordinator HOST:PORT or ROOST_COORDINATOR.'
HINT_NO_GATEWAY = 'Is Roost running? Start "roost serve" or "roost up", or set --url.'
HINT_RESET = "A server also resets the connection of a revoked certificate."


class GatewayUnreachable(ClusterUnreachable):
    """No gateway responded at a command's --url."""


def run(main: Callable[[], Coroutine[None, None, ExitCode | None]], *, as_json: bool = False) -> None:
    """Run a subcommand's coroutine and exit with its code. A RoostError prints one line; other exceptions propagate."""
    try:
        code = asyncio.run(_interruptible(main())) or ExitCode.OK
        sys.stdout.flush()
    except RoostError as error:
        code = show_error(error, as_json=as_json)
    except UnicodeEncodeError as error:  # an argument has undecodable bytes and was put into a protobuf message
        code = show_error(InvalidField("argument", f"is not valid Unicode: {str(error.object)[:40]!r}"), as_json=as_json)
    except KeyboardInterrupt:
        code = ExitCode.INTERRUPTED
    except BrokenPipeError:
        _silence_stdout()
        code = ExitCode.BROKEN_PIPE
    raise typer.Exit(code)


def require_extras(*packages: str) -> None:
    """Exit with an install command if any of these Roost packages lacks its optional dependencies."""
    if missing := {extra for package in packages if (extra := missing_extra(package))}:
        print_stderr(missing_extras_message(missing))
        raise typer.Exit(ExitCode.FAILED)


def run_with_io_errors(command: Callable[[], object]) -> None:
    """Run the command, and report file errors and a full disk in one line instead of a traceback."""
    reopen_closed_streams()
    try:
        command()
    except SystemExit as ending:
        if isinstance(ending.__context__, BrokenPipeError):  # Rich exits with 1 on a broken pipe
            _silence_stdout()
            sys.exit(ExitCode.BROKEN_PIPE)
        raise
    except OSError as error:
        if error.filename is None and error.errno not in _DISK_ERRNOS:
            raise
        _silence_stdout()
        print_stderr(
            f"roost: {'the output cannot be written' if error.filename is None else printable(str(error.filename))}: {error.strerror}"
        )
        sys.exit(ExitCode.FAILED)


async def _interruptible(coroutine: Coroutine[None, None, ExitCode | None]) -> ExitCode | None:
    """Await a coroutine and cancel it on the first Ctrl-C. A second Ctrl-C raises KeyboardInterrupt.

    `asyncio.run` does the same but does not wake its loop, so it misses a signal that arrives just before the loop blocks.
    """
    if threading.current_thread() is not threading.main_thread():
        return await coroutine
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
        return await coroutine
    except asyncio.CancelledError:
        if is_interrupted:
            return ExitCode.INTERRUPTED
        raise
    finally:
        loop.remove_signal_handler(signal.SIGINT)


@contextmanager
def handle_signals(handler: Callable[[], object], *numbers: signal.Signals) -> Iterator[None]:
    """Call `handler` from the event loop on each of these signals while the block runs."""
    loop = asyncio.get_running_loop()
    for number in numbers:
        loop.add_signal_handler(number, handler)
    try:
        yield
    finally:
        for number in numbers:
            loop.remove_signal_handler(number)


def show_error(error: RoostError, *, as_json: bool) -> ExitCode:
    """Print an error on stderr, and with `as_json` also {"error": ...} on stdout. Return its exit code."""
    with suppress(BrokenPipeError):
        print_stderr(f"roost: {error_text(error)}")
        if as_json:
            print_json({"error": error_json(error)})
    return exit_code_of(error)


def error_text(error: RoostError) -> str:
    """Format an error as one line, with its reason code or a hint for an unreachable cluster."""
    is_wrong_service = isinstance(error, RemoteError) and error.code is grpc.StatusCode.UNIMPLEMENTED
    hint = HINT_NO_GATEWAY if isinstance(error, GatewayUnreachable) else HINT_UNREACHABLE
    if isinstance(error, ClusterUnreachable) and "Connection reset" in str(error):
        text = f"{error}. {hint} {HINT_RESET}"
    elif isinstance(error, ClusterUnreachable) or is_wrong_service:
        text = f"{error}. {hint}"
    elif isinstance(error, InvalidField) and error.field == "name" and error.problem.startswith("'"):  # it begins with the name itself
        text = f"{error.problem} [{reason_of(error)}]"
    else:
        text = f"{error} [{reason_of(error)}]"
    return " ".join(text.split())


def reason_of(error: RoostError) -> str:
    """Return an error's machine-readable reason code, such as UNKNOWN_MODEL."""
    return (error.remote_reason or error.code.name) if isinstance(error, RemoteError) else error.reason


def error_json(error: RoostError) -> dict[str, Json]:
    """Convert an error to JSON. `field` and `retry_after_s` appear only if they apply."""
    view: dict[str, Json] = {"reason": reason_of(error), "message": str(error), "exit_code": int(exit_code_of(error))}
    if isinstance(error, InvalidField):
        view["field"] = error.field
    if retry_s := retry_after_s(error):
        view["retry_after_s"] = retry_s
    if isinstance(error, GenerationInterrupted):
        view["text"] = error.text
        view["worker_id"] = error.worker_id
    return view


def print_json(view: Json) -> None:
    """Print one line of JSON and flush it."""
    print(json.dumps(view, ensure_ascii=False), flush=True)


def print_secret(text: str) -> None:
    """Print a secret on stdout. If stdout is a regular file, restrict it to its owner first."""
    with suppress(OSError, ValueError):  # stdout may have no file descriptor
        mode = os.fstat(sys.stdout.fileno()).st_mode
        if stat.S_ISREG(mode):
            os.fchmod(sys.stdout.fileno(), stat.S_IMODE(mode) & stat.S_IRWXU)
    print(text)


def print_stderr(line: str) -> None:
    """Print a line on stderr, with terminal control characters made harmless."""
    print(printable(line), file=sys.stderr, flush=True)


def _silence_stdout() -> None:
    """Redirect stdout to /dev/null, so that the interpreter's final flush cannot fail."""
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, sys.stdout.fileno())
    os.close(devnull)
