"""Write log lines through a bounded queue and a writer thread, so that a slow disk or pipe cannot block the process.

`write` never blocks or raises. A line that cannot be written to the file goes to stderr. A line that finds the queue full is dropped. Both
cases count in `write_errors`.
"""

import os
import queue
import sys
import threading
import time
from pathlib import Path
from typing import Final

from roost.service.files import PRIVATE, open_file

MAX_WAITING_LINES: Final = 10_000  # about 2 MB; a disk or pipe this far behind has stalled
APPEND_FLAGS: Final = os.O_WRONLY | os.O_APPEND
# In a long burst, writes are BATCH_S apart: waking the thread for every line would take the GIL from the event loop.
BATCH_S: Final = 0.02
BURST_LINES: Final = 100  # without a pause of BATCH_S
FLUSH_TIMEOUT_S: Final = 1.0  # how long shutdown waits for the last lines


class LogSink:
    """Appends lines to `path`, or to stderr if it is None. Raises OSError if the file cannot be opened."""

    def __init__(self, path: Path | None = None, *, stderr_fd: int | None = None) -> None:
        self._stderr_fd = sys.__stderr__.fileno() if stderr_fd is None and sys.__stderr__ is not None else stderr_fd or 2
        self._path = path
        self._fd = self._stderr_fd if path is None else open_file(path, APPEND_FLAGS, PRIVATE)
        self._lines: queue.SimpleQueue[str | threading.Event] = queue.SimpleQueue()  # bounded by `write`
        self._is_failing = False
        self._lost = 0
        self._failed_writes = 0
        self._writer = threading.Thread(target=self._run, name="log-writer", daemon=True)
        self._writer.start()

    @property
    def write_errors(self) -> int:
        """The number of lines that were dropped or could not be written to their destination."""
        return self._failed_writes + self._lost

    def write(self, line: str) -> None:
        """Queue one line, given without its newline."""
        if self._lines.qsize() < MAX_WAITING_LINES:
            self._lines.put(line)
        else:
            self._lost += 1

    def flush(self, timeout_s: float = FLUSH_TIMEOUT_S) -> bool:
        """Wait until all queued lines are written. Return False on timeout."""
        written = threading.Event()
        self._lines.put(written)
        return written.wait(timeout_s)

    def _run(self) -> None:
        burst = 0
        while True:
            idle_since = time.monotonic()
            items = [self._lines.get()]
            items += [self._lines.get_nowait() for _ in range(self._lines.qsize())]
            burst = len(items) + (burst if time.monotonic() - idle_since < BATCH_S else 0)
            if lines := [f"{item}\n" for item in items if isinstance(item, str)]:
                self._write_out("".join(lines).encode("utf-8", "backslashreplace"), len(lines))
            for item in items:
                if isinstance(item, threading.Event):
                    item.set()
            if burst > BURST_LINES:
                time.sleep(BATCH_S)

    def _write_out(self, line: bytes, count: int) -> None:
        try:
            self._reopen_if_rotated()
            _write_all(self._fd, line)
        except OSError as error:
            self._failed_writes += count
            self._report_failure_once(error)
            self._write_stderr(line)
        else:
            if self._is_failing:
                self._is_failing = False
                self._write_stderr(f"log_file: {self._path} is writable again\n".encode())

    def _reopen_if_rotated(self) -> None:
        """Reopen the file if it was moved or deleted, e.g. by logrotate. Raises OSError if it cannot be created."""
        if self._path is None or _is_same_file(self._path, self._fd):
            return
        fd = open_file(self._path, APPEND_FLAGS, PRIVATE)
        os.close(self._fd)
        self._fd = fd

    def _report_failure_once(self, error: OSError) -> None:
        if not self._is_failing:
            self._is_failing = True
            self._write_stderr(
                f"log_file: {self._path or 'stderr'} cannot be written: {error.strerror}; logging to stderr until it recovers\n".encode()
            )

    def _write_stderr(self, line: bytes) -> None:
        if self._path is None:
            return
        try:
            _write_all(self._stderr_fd, line)
        except OSError:
            return  # no destination is left; the line is already counted


def _write_all(fd: int, content: bytes) -> None:
    while content:
        content = content[os.write(fd, content) :]


def _is_same_file(path: Path, fd: int) -> bool:
    """Return whether `path` still refers to the open file. Assume that it does if `stat` is not possible."""
    try:
        return os.path.samestat(path.stat(), os.fstat(fd))
    except FileNotFoundError:
        return False
    except OSError:
        return True
