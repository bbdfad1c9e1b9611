"""The small process between a worker and a model server. It ends the server and all its descendants, even if the worker is killed.

It runs as a script, with the standard library alone, so that it starts in milliseconds.

1. It reads (command, stop command, environment, stop timeout) from stdin, and starts the server. The server's output goes to stderr.
2. It waits for a byte on stdin (stop), the end of stdin (the worker has died), a signal, or the server's exit.
   Meanwhile, stdin may name folders to remove if the worker dies: absolute paths that each end with NUL.
3. It runs the stop command, sends SIGTERM, and sends SIGKILL after the timeout. It exits once no descendant is left.

It writes "error ERRNO" to stdout if the server cannot be started, and "exit CODE" if the server ends by itself.
"""

import contextlib
import ctypes
import marshal
import os
import select
import signal
import sys
import time
lazy import shutil

ORPHAN_TIMEOUT_S = 2.0  # between SIGTERM and SIGKILL after the worker's death; a restarted worker needs the memory
STOP_COMMAND_TIMEOUT_S = 30.0
POLL_S = 0.005
_PR_SET_CHILD_SUBREAPER = 36  # linux/prctl.h


def spawn(command: list[str], environment: dict[str, str]) -> int:
    """Start a process with its output on stderr, and return its id. Raises OSError."""
    files: list[tuple[int | str, ...]] = [(os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0), (os.POSIX_SPAWN_DUP2, 2, 1)]
    return os.posix_spawnp(command[0], command, environment, file_actions=files, setsigdef=(signal.SIGPIPE, signal.SIGXFSZ))


def reap(codes: dict[int, int]) -> bool:
    """Add the exit codes of ended children to `codes`. Return whether any child is left."""
    try:
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            codes[ended[0]] = os.waitstatus_to_exitcode(ended[1])
    except ChildProcessError:
        return False
    return True


def descendants() -> list[int]:
    """Return the ids of all descendants. On Linux these include daemons, because orphans become this process's children."""
    children: dict[int, list[int]] = {}
    for name in filter(str.isdigit, os.listdir("/proc")):  # noqa: PTH208 - pathlib is slow to import
        with contextlib.suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb") as stat:  # noqa: PTH123
            children.setdefault(int(stat.read().rpartition(b")")[2].split()[1]), []).append(int(name))
    found = list(children.get(os.getpid(), ()))
    for pid in found:
        found += children.pop(pid, ())
    return found


def signal_all(number: int) -> None:
    """Send a signal to every descendant process. Outside Linux, signal the whole process group, so SIGKILL also kills this process."""
    for pid in descendants() if sys.platform == "linux" else [0]:
        with contextlib.suppress(OSError):
            os.kill(pid, number)


def stop(stop_command: list[str], environment: dict[str, str], timeout_s: float, codes: dict[int, int]) -> None:
    """End every descendant, and return when none is left."""
    if stop_command:
        try:
            pid, deadline = spawn(stop_command, environment), time.monotonic() + max(timeout_s, STOP_COMMAND_TIMEOUT_S)
            while reap(codes) and pid not in codes and time.monotonic() < deadline:
                time.sleep(POLL_S)
        except OSError as error:
            write(2, f"stop_command cannot be run: {error}")
    signal_all(signal.SIGTERM)
    deadline = time.monotonic() + timeout_s
    while reap(codes) and time.monotonic() < deadline:
        time.sleep(POLL_S)
    if reap(codes):
        write(2, f"still running {timeout_s:g} s after SIGTERM (options.stop_timeout_s); sending SIGKILL")
    while sys.platform != "linux" or reap(codes):
        signal_all(signal.SIGKILL)
        time.sleep(POLL_S)


def write(descriptor: int, line: str) -> None:
    """Write a line to the worker, which may be gone."""
    with contextlib.suppress(OSError):
        os.write(descriptor, f"{line}\n".encode(errors="replace"))


def read_message() -> bytes:
    """Return the worker's next message: a folder's path, b"." to stop, or b"" if it has died."""
    message = os.read(0, 1)
    while message.startswith(b"/") and (byte := os.read(0, 1)) != b"\0":
        if not byte:
            return b""
        message += byte
    return message


def remove_all(folders: list[bytes]) -> None:
    for folder in folders:
        shutil.rmtree(folder, ignore_errors=True)


def main() -> None:
    """Start the model server that stdin describes. Kill its process tree when the worker asks, the worker dies or the server exits."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    signals, signal_writer = os.pipe()
    os.set_blocking(signal_writer, False)
    signal.set_wakeup_fd(signal_writer)
    for number in (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, lambda *_: None)
    with open(0, "rb", buffering=0, closefd=False) as worker:
        length, launch_request = int.from_bytes(worker.read(4)), b""
        while len(launch_request) < length and (part := worker.read(length - len(launch_request))):
            launch_request += part
    command, stop_command, environment, timeout_s = marshal.loads(launch_request)  # noqa: S302 - written by the worker
    os.environ["PATH"] = environment.get("PATH", os.defpath)  # where posix_spawnp looks
    codes: dict[int, int] = {}
    folders: list[bytes] = []
    try:
        server = spawn(command, environment)
    except OSError as error:
        write(1, f"error {error.errno}")
        return
    while server not in codes:
        if 0 in select.select([0, signals], [], [])[0]:
            message = read_message()
            if message.startswith(b"/"):
                folders.append(message)
                continue
            if not message:
                timeout_s = min(timeout_s, ORPHAN_TIMEOUT_S)
                remove_all(folders)  # now, since `stop` does not return outside Linux
            break
        if set(os.read(signals, 256)) != {signal.SIGCHLD}:
            break
        reap(codes)
    else:
        write(1, f"exit {codes[server]}")
    stop(stop_command, environment, timeout_s, codes)


if __name__ == "__main__":
    main()
