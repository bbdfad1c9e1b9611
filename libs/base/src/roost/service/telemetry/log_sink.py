"""Pass log lines to the standard handlers through a bounded queue, so that a slow disk or pipe cannot block the process.

`write` never blocks or raises. A line that cannot be written to the file goes to stderr. A line that finds the queue full is dropped. Both
cases count in `write_errors`.
"""

import atexit
import io
import logging
import os
import queue
import threading
from contextlib import suppress
from logging.handlers import QueueListener, WatchedFileHandler
from pathlib import Path
from typing import Final

from roost.service.files import PRIVATE, open_file

MAX_WAITING_LINES: Final = 10_000  # about 2 MB; a disk or pipe this far behind has stalled
FLUSH_TIMEOUT_S: Final = 1.0  # how long shutdown waits for the last lines


class LogSink(QueueListener):
    """Appends lines to `path`, or to stderr if it is None. Raises OSError if the file cannot be opened."""

    def __init__(self, path: Path | None = None, *, stderr_fd: int = 2) -> None:
        self._path = path
        self._stderr_fd = stderr_fd
        self._lines: queue.SimpleQueue[str | threading.Event] = queue.SimpleQueue()  # bounded by `write`
        self._is_failing = False
        self.write_errors = 0
        handler = _RaisingHandler(_unbuffered(io.FileIO(stderr_fd, "w", closefd=False))) if path is None else _PrivateFile(path)
        super().__init__(self._lines, handler)
        atexit.unregister(logging.shutdown)  # it would wait forever for the lock of a stalled handler
        self.start()

    def write(self, line: str) -> None:
        """Queue one line, given without its newline."""
        if self._lines.qsize() < MAX_WAITING_LINES:
            self._lines.put(line)
        else:
            self.write_errors += 1

    def flush(self, timeout_s: float = FLUSH_TIMEOUT_S) -> bool:
        """Wait until all queued lines are written. Return False on timeout."""
        written = threading.Event()
        self._lines.put(written)
        return written.wait(timeout_s)

    def handle(self, record: object) -> None:
        """Write a queued line, in the listener's thread."""
        if isinstance(record, threading.Event):
            record.set()
            return
        try:
            super().handle(logging.makeLogRecord({"msg": record}))
        except OSError as error:
            self.write_errors += 1
            if not self._is_failing:
                self._fall_back(f"log_file: {self._path} cannot be written: {error.strerror}; logging to stderr until it recovers")
            self._is_failing = True
            self._fall_back(str(record))
        else:
            if self._is_failing:
                self._fall_back(f"log_file: {self._path} is writable again")
            self._is_failing = False

    def _fall_back(self, line: str) -> None:
        if self._path is not None:
            with suppress(OSError):  # no destination is left
                os.write(self._stderr_fd, f"{line}\n".encode("utf-8", "backslashreplace"))


class _RaisingHandler(logging.StreamHandler[io.TextIOWrapper]):
    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802, ARG002
        raise  # noqa: PLE0704 - `emit` calls this while it handles the error


class _PrivateFile(_RaisingHandler, WatchedFileHandler):
    """A log file for its owner and group, which is reopened after logrotate has moved it."""

    def _open(self) -> io.TextIOWrapper:
        return _unbuffered(io.FileIO(open_file(Path(self.baseFilename), os.O_WRONLY | os.O_APPEND, PRIVATE), "w"))


def _unbuffered(file: io.FileIO) -> io.TextIOWrapper:
    """Wrap a file without a buffer, which would keep a failed line and repeat it."""
    return io.TextIOWrapper(file, "utf-8", "backslashreplace", write_through=True)
