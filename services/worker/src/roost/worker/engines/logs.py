"""Keep the recent output of each model's server process, for `roost logs` and for load errors. No IO."""

import re
from collections import deque
from typing import Final

from roost.cluster.redaction import without_secrets
from roost.cluster.replica import ModelOrReplica, Replica, as_replica

MAX_LINES: Final = 2_000  # per model
MAX_LINE_BYTES: Final = 500  # longer lines are split
MAX_MODELS: Final = 64  # the log of the model that was started longest ago is dropped first
ERROR_LINES: Final = 8
ERROR_LINE_CHARACTERS: Final = 200

_LINE_END: Final = re.compile(rb"\r\n|[\r\n]")  # a progress bar ends its updates with \r
_LEAK_REPORT: Final = re.compile(r"nanobind: | - leaked | - \.\.\. skipped|See https://nanobind")  # Triton prints it last, after the cause
_OF_FURTHER_REPLICA: Final = re.compile(r"\[replica \d+\] ")
_TERMINAL_CODE: Final = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]|[\x00-\x08\x0b-\x1f\x7f-\x9f]")


class ModelLog:
    """The last MAX_LINES lines of one model's processes, without terminal codes and the secrets of URLs. Lines are numbered from 0.

    A further replica has a log of its own, whose lines also go to that of its `model`, with its `number`.
    """

    def __init__(self, model: ModelLog | None = None, number: int = 1) -> None:
        self._model = model
        self._prefix = f"[replica {number}] ".encode()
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
            if self._model is not None:
                self._model._append(self._prefix + text.encode())  # noqa: SLF001

    def since(self, number: int) -> list[str]:
        """Return the buffered log lines from line `number` on."""
        return list(self._lines)[max(0, len(self._lines) - (self.count - number)) :]

    def of_last_run(self) -> list[str]:
        """Return the buffered log lines of the model's most recent server process."""
        self.write(b"\n")
        return [line for line in self.since(self._run_start) if not _OF_FURTHER_REPLICA.match(line)]

    def with_last_lines(self, why: str) -> str:
        """Append the current process's last lines, if it wrote any, to the error message `why`."""
        lines = [line[:ERROR_LINE_CHARACTERS] for line in self.of_last_run() if not _LEAK_REPORT.match(line)][-ERROR_LINES:]
        return "\n  ".join((f"{why}; its last output:", *lines)) if lines else why


class ModelLogs:
    """The logs of the MAX_MODELS models that were started last. A log outlives its process."""

    def __init__(self) -> None:
        self._logs: dict[str, ModelLog] = {}
        self._further: dict[str, dict[int, ModelLog]] = {}  # by model and number

    def begin_run(self, replica: Replica, program: str) -> ModelLog:
        """Record in a replica's log that a new server process, running `program`, starts. Return the log, creating it if needed."""
        model, number = replica
        log = self._logs.pop(model) if model in self._logs else ModelLog()
        self._logs[model] = log
        if len(self._logs) > MAX_MODELS:
            oldest = next(iter(self._logs))
            del self._logs[oldest]
            self._further.pop(oldest, None)
        if number > 1:
            log = self._further.setdefault(model, {}).setdefault(number, ModelLog(log, number))
        log.begin_run(program)
        return log

    def get(self, name: ModelOrReplica) -> ModelLog | None:
        """Return the log of a model or a further replica, or None if no process of it has run lately."""
        model, number = as_replica(name)
        return self._further.get(model, {}).get(number) if number > 1 else self._logs.get(model)
