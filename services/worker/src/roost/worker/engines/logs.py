"""Keep the recent output of each model's server process, for `roost logs` and for load errors. No IO."""

from __future__ import annotations

import re
from collections import deque
from typing import Final

from roost.cluster.redaction import without_secrets

MAX_LINES: Final = 2_000  # per model
MAX_LINE_BYTES: Final = 500  # longer lines are split
MAX_MODELS: Final = 64  # the log of the model that was started longest ago is dropped first
ERROR_LINES: Final = 8
ERROR_LINE_CHARACTERS: Final = 200

_LINE_END: Final = re.compile(rb"\r\n|[\r\n]")  # a progress bar ends its updates with \r
_LEAK_REPORT: Final = re.compile(r"nanobind: | - leaked | - \.\.\. skipped|See https://nanobind")  # Triton prints it last, after the cause
_TERMINAL_CODE: Final = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]|[\x00-\x08\x0b-\x1f\x7f-\x9f]")


class ModelLog:
    """The last MAX_LINES lines of one model's processes, without terminal codes and the secrets of URLs. Lines are numbered from 0."""

    def __init__(self) -> None:
        self._lines: deque[str] = deque(maxlen=MAX_LINES)
        self._partial = b""
        self._run_start = 0
        self.count = 0  # lines ever written, and so the number of the next line

    def begin_run(self, program: str) -> None:
        """Mark the point in the log at which a new server process, running `program`, starts."""
        self.write(b"\n")
        self._append(f"--- starting {program} ---".encode())
        self._run_start = self.count

    def write(self, data: bytes) -> None:
        """Add a process's output, which may end in the middle of a line."""
        *lines, partial = _LINE_END.split(self._partial + data)
        whole = len(partial) - len(partial) % MAX_LINE_BYTES
        self._partial = partial[whole:]
        for line in (*lines, partial[:whole]):
            shown = without_secrets(line.decode(errors="surrogateescape")).encode(errors="surrogateescape")
            for at in range(0, len(shown), MAX_LINE_BYTES):
                self._append(shown[at : at + MAX_LINE_BYTES])

    def _append(self, line: bytes) -> None:
        if text := _TERMINAL_CODE.sub("", line.decode("utf-8", "replace")).rstrip():
            self._lines.append(text)
            self.count += 1

    def since(self, number: int) -> list[str]:
        """Return the buffered log lines from line `number` on."""
        return list(self._lines)[max(0, len(self._lines) - (self.count - number)) :]

    def of_last_run(self) -> list[str]:
        """Return the buffered log lines of the model's most recent server process."""
        self.write(b"\n")
        return self.since(self._run_start)

    def with_last_lines(self, why: str) -> str:
        """Append the current process's last lines, if it wrote any, to the error message `why`."""
        lines = [line[:ERROR_LINE_CHARACTERS] for line in self.of_last_run() if not _LEAK_REPORT.match(line)][-ERROR_LINES:]
        return "\n  ".join((f"{why}; its last output:", *lines)) if lines else why


class ModelLogs:
    """The logs of the MAX_MODELS models that were started last. A log outlives its process."""

    def __init__(self) -> None:
        self._logs: dict[str, ModelLog] = {}

    def begin_run(self, model: str, program: str) -> ModelLog:
        """Record in the model's log that a new server process, running `program`, starts. Return the log, creating it if needed."""
        log = self._logs.pop(model) if model in self._logs else ModelLog()
        self._logs[model] = log
        if len(self._logs) > MAX_MODELS:
            del self._logs[next(iter(self._logs))]
        log.begin_run(program)
        return log

    def get(self, model: str) -> ModelLog | None:
        """Return the model's log, or None if no process of the model has run lately."""
        return self._logs.get(model)
