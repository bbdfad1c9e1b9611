"""Record a scheduler's events to a file from a background thread, so that disk I/O never delays a decision.

Events are written once each, in order. Recording stops, with one log line, on a write error or when MAX_WAITING events are queued. A full
file is rotated to FILE.1. Each file starts with a snapshot of the scheduler's state. It is limited to `max_bytes` or twice the snapshot's
size, whichever is larger, plus the events that were queued when it filled up.
"""

import contextlib
import os
import random
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from json import dumps
from pathlib import Path
from typing import Final

lazy from filelock import lock_descriptor

from roost.infra.files import PRIVATE, lock_now, open_file
from roost.infra.process.gil import PAUSE_S
from roost.infra.process.startup import CannotStart
from roost.infra.telemetry.logs import Logger
from roost.scheduler.decider import Decider
from roost.scheduler.recording.events import Event, RecordingHeader
from roost.scheduler.recording.journal import Journal
from roost.scheduler.recording.writer import MARK, RecordingWriter

DEFAULT_BYTES: Final = 100_000_000
MIN_BYTES: Final = 100_000
MAX_WAITING: Final = 50_000  # events: a few seconds of a busy scheduler, about 50 MB with large reports
WRITE_INTERVAL_S: Final = 0.05  # write interval, and so the most that a killed process loses
# The thread encodes BATCH events, then sleeps for PAUSE_S. Without the sleep it would retake the GIL before the event loop wakes up. It
# does not sleep once NO_PAUSE_BACKLOG events are queued.
BATCH: Final = 8
NO_PAUSE_BACKLOG: Final = 5_000
CLOSE_TIMEOUT_S: Final = 5.0
_FILE_PREFIX: Final = f'{{"{MARK}"'.encode()


class Recorder:
    """Writes the scheduler's inputs and decisions to a file, for later replay. Raises CannotStart if the file cannot be opened.

    The writer thread reports its progress by calling `changed(is_on, bytes_written)`.
    """

    def __init__(
        self, path: Path, max_bytes: int, *, changed: Callable[[bool, int], None], log: Logger, max_waiting: int = MAX_WAITING
    ) -> None:
        self._path = path
        self._rotated_path = path.with_name(f"{path.name}.1")
        self._max_bytes = max_bytes
        self._max_waiting = max_waiting
        self._changed = changed
        self._log = log
        self._writer = RecordingWriter()
        self._waiting: deque[RecordingHeader | Event] = deque()
        self._stop_reason = ""  # non-empty once recording has stopped
        self._needs_rotation = False  # the file is full
        self._bytes = self._limit = 0
        self._is_closing = threading.Event()
        self._fd = self._open()
        self._thread = threading.Thread(target=self._run, name="decision-recorder", daemon=True)
        self._thread.start()

    # --- event loop thread --------------------------------------------------------------------------

    def enqueue(self, event: RecordingHeader | Event) -> bool:
        """Queue a scheduler event for the decision log file, and return whether the file is full and must be rotated.

        After True, the caller must queue a RecordingHeader, which starts the new file.
        """
        if self._stop_reason:
            return False
        if len(self._waiting) >= self._max_waiting:
            self._stop_reason = f"{self._max_waiting} events were waiting to be written"
            return False
        self._waiting.append(event)
        if self._needs_rotation and not isinstance(event, RecordingHeader):
            self._needs_rotation = False
            return True
        return False

    @property
    def has_stopped(self) -> bool:
        """Whether writing scheduler events to the file has stopped, for example after a write error or a queue overflow."""
        return bool(self._stop_reason)

    def close(self) -> None:
        """Write the queued events, waiting up to CLOSE_TIMEOUT_S."""
        self._is_closing.set()
        self._thread.join(CLOSE_TIMEOUT_S)

    # --- writer thread ------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            while not self._stop_reason and not self._is_closing.wait(WRITE_INTERVAL_S):
                self._write_waiting()
            self._write_waiting()  # the events queued before the stop
            if not self._stop_reason:
                self._write(_end(""))
        except OSError as error:
            self._stop_reason = f"{self._path}: {error.strerror or error}"
        finally:  # accept no more events, even after a bug
            is_stopped, self._stop_reason = bool(self._stop_reason) or not self._is_closing.is_set(), self._stop_reason or "it has ended"
            if is_stopped:
                self._stop()
            with contextlib.suppress(OSError):
                os.close(self._fd)
            self._changed(False, 0)

    def _write_waiting(self) -> None:
        waiting = self._waiting
        while waiting:
            lines: list[str] = []
            while waiting and len(lines) < BATCH:
                event = waiting.popleft()
                if isinstance(event, RecordingHeader):
                    self._write("".join(lines))
                    lines.clear()
                    self._begin(event)
                else:
                    lines.append(self._writer.line(event))
            self._write("".join(lines))
            if len(waiting) < NO_PAUSE_BACKLOG and not self._is_closing.is_set():
                time.sleep(PAUSE_S)

    def _begin(self, header: RecordingHeader) -> None:
        if self._bytes:
            os.close(self._fd)
            self._path.replace(self._rotated_path)
            self._fd = open_file(self._path, os.O_WRONLY | os.O_EXCL, PRIVATE)
            lock_now(self._fd)
            self._log.info("recording_rotated", file=str(self._path), bytes=self._bytes)
        self._bytes = 0
        text = self._writer.first_lines(header)
        self._limit = max(self._max_bytes, 2 * len(text))
        self._write(text)

    def _write(self, text: str) -> None:
        """Append text to the file. Raises OSError."""
        data = memoryview(text.encode())
        self._changed(True, len(data))
        was_full = self._bytes >= self._limit
        self._bytes += len(data)
        while data:
            data = data[os.write(self._fd, data) :]
        if self._bytes >= self._limit and not was_full:
            self._needs_rotation = True

    def _stop(self) -> None:
        self._waiting.clear()
        with contextlib.suppress(OSError):
            os.write(self._fd, _end(f"recording stopped: {self._stop_reason}").encode())
        self._log.error(
            "recording_stopped", why=self._stop_reason, fix="free disk space or record to another file, then restart; serving continues"
        )

    def _open(self) -> int:
        """Open an empty file for the decision log. An existing log is rotated to FILE.1; any other existing file raises CannotStart."""
        try:
            for path in (self._path, self._rotated_path):
                _check_replaceable(path)
            if self._path.exists() and self._path.stat().st_size:
                self._path.replace(self._rotated_path)
            fd = open_file(self._path, os.O_WRONLY, PRIVATE)
            lock_now(fd)
        except OSError as error:
            raise CannotStart(f"record (--record): {self._path} cannot be written: {error.strerror or error}") from error
        return fd


def _check_replaceable(path: Path) -> None:
    """Raise CannotStart if the file exists and is not a scheduler's decision log, or another process is writing it. Raises OSError."""
    if not path.exists():
        return
    with path.open("rb") as file:
        if file.read(len(_FILE_PREFIX)) not in (b"", _FILE_PREFIX):
            raise CannotStart(f"record (--record): {path} already exists and is not a recording; choose another file")
        if not lock_descriptor(file.fileno(), blocking=False):
            raise CannotStart(f"record (--record): another process is recording to {path}; each process needs its own file")


def _end(why: str) -> str:
    return dumps({"op": "end", "why": why}) + "\n"


def new_seeded_rng() -> tuple[int, random.Random]:
    seed = secrets.randbits(64)
    return seed, random.Random(seed)  # noqa: S311  # for load spreading, not security


StartJournal = Callable[[Decider], Journal]
"""Starts recording a scheduler, and returns the observer to attach to it."""


@contextlib.contextmanager
def recording(
    path: Path | None, max_bytes: int, *, plane: str, changed: Callable[[bool, int], None], log: Logger
) -> Iterator[StartJournal | None]:
    """Open the `--record` file, and yield a function that starts recording a scheduler to it (None without a path). Raises CannotStart."""
    if path is None:
        yield None
        return
    recorder = Recorder(path, max_bytes, changed=changed, log=log)
    wall_offset_s = time.time() - time.monotonic()  # schedulers use the monotonic clock
    try:
        yield lambda decider: Journal(decider, recorder.enqueue, new_seeded_rng, plane=plane, wall_offset_s=wall_offset_s)
    finally:
        recorder.close()
