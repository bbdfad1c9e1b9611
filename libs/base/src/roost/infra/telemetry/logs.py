"""Configure process-wide logging: structlog events and standard library records share one format and one `LogSink`.

Every line loses the secrets of its URLs, also in a traceback.
"""

import atexit
import io
import logging
import os
import queue
import re
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from logging.handlers import QueueListener, WatchedFileHandler
from pathlib import Path
from typing import Any, Final, cast

import structlog
from structlog.typing import EventDict, FilteringBoundLogger, Processor, WrappedLogger

from roost.cluster.redaction import without_secrets
from roost.infra.files import PRIVATE, open_file
from roost.infra.process.standard_streams import reopen_closed_streams
from roost.infra.process.startup import CannotStart, refuse_to_start

MAX_WAITING_LINES: Final = 10_000  # about 2 MB; a disk or pipe this far behind has stalled
FLUSH_TIMEOUT_S: Final = 1.0  # how long shutdown waits for the last lines
# In a long burst, writes are BATCH_S apart: waking the thread for every line would take the GIL from the event loop.
BATCH_S: Final = 0.02
BURST_LINES: Final = 100
BURST_PAUSE_S: Final = 0.1  # ends a burst; a batch of responses ends together, so their lines come in waves

Logger = FilteringBoundLogger
_AUDIT: Final = "roost.audit"
_NEEDS_FULL_RENDERER: Final = frozenset({"exc_info", "exception", "stack", "logger", "logger_name"})
_NEEDS_QUOTES: Final = re.compile(r"[ \t=\r\n\"']")
_CHATTY: Final = ("grpc", "asyncio", "httpx2", "httpcore2", "chardet", "filelock")  # libraries with noisy debug logs


class LogSink(QueueListener):
    """Appends lines to `path`, or to stderr if it is None. Raises OSError if the file cannot be opened.

    `write` never blocks or raises. A line that cannot be written to the file goes to stderr. A line that finds the queue full is dropped.
    Both cases count in `write_errors`.
    """

    def __init__(self, path: Path | None = None, *, stderr_fd: int = 2) -> None:
        self._path = path
        self._stderr_fd = stderr_fd
        self._lines: queue.SimpleQueue[str | threading.Event] = queue.SimpleQueue()  # bounded by `write`
        self._is_failing = False
        self._burst_lines = 0
        self.write_errors = 0
        handler = _RaisingHandler(_LogStream(stderr_fd, "w", closefd=False)) if path is None else _PrivateFile(path)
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

    def dequeue(self, block: bool) -> Any:  # noqa: FBT001
        """Return all queued items, in the listener's thread."""
        if self._burst_lines > BURST_LINES:
            time.sleep(BATCH_S)
        idle_since = time.monotonic()
        items = [self._lines.get(block), *(self._lines.get_nowait() for _ in range(self._lines.qsize()))]
        self._burst_lines = len(items) + (self._burst_lines if time.monotonic() - idle_since < BURST_PAUSE_S else 0)
        return items

    def handle(self, record: Any) -> None:
        """Write the lines among the items of `dequeue` as one record, and then end the flushes among them."""
        if lines := [item for item in record if isinstance(item, str)]:
            self._emit("\n".join(lines), len(lines))
        for item in record:
            if isinstance(item, threading.Event):
                item.set()

    def _emit(self, text: str, count: int) -> None:
        try:
            super().handle(logging.makeLogRecord({"msg": text}))
        except OSError as error:
            self.write_errors += count
            if not self._is_failing:
                self._fall_back(f"log_file: {self._path} cannot be written: {error.strerror}; logging to stderr until it recovers")
            self._is_failing = True
            self._fall_back(text)
        else:
            if self._is_failing:
                self._fall_back(f"log_file: {self._path} is writable again")
            self._is_failing = False

    def _fall_back(self, line: str) -> None:
        if self._path is not None:
            with suppress(OSError):  # no destination is left
                os.write(self._stderr_fd, f"{line}\n".encode("utf-8", "backslashreplace"))


class _RaisingHandler(logging.StreamHandler[Any]):
    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802, ARG002
        raise  # noqa: PLE0704 - `emit` calls this while it handles the error


class _PrivateFile(_RaisingHandler, WatchedFileHandler):
    """A log file for its owner and group, which is reopened after logrotate has moved it."""

    def _open(self) -> Any:
        return _LogStream(open_file(Path(self.baseFilename), os.O_WRONLY | os.O_APPEND, PRIVATE), "w")


class _LogStream(io.FileIO):
    """Writes all of a text, or raises OSError. It has no buffer, which would keep a failed line and repeat it."""

    def write(self, text: Any, /) -> int:
        rest = text.encode("utf-8", "backslashreplace")
        while rest:  # a disk that fills, or a signal, cuts a write short
            rest = rest[os.write(self.fileno(), rest) :]
        return len(text)


def configure(service: str, *, verbose: bool, log_format: str, log_file: Path | None, echo_level: int | None = None) -> None:
    """Set up logging, adding `service` to every line. Exits 2 if `log_file` cannot be opened.

    Lines of `echo_level` or above go to stderr as well as to `log_file`.
    """
    reopen_closed_streams()
    try:
        sink = LogSink(log_file)
    except OSError as error:
        refuse_to_start(
            [f"log_file: {log_file} cannot be written: {error.strerror}; choose a file in a folder that this user may write to"]
        )
    shared = _shared_processors(service)
    handlers = [_SinkHandler(sink)]
    if echo_level is not None:
        handlers.append(_SinkHandler(LogSink(), echo_level))
    renderers = _renderers(log_format, is_file=log_file is not None)
    formatter = structlog.stdlib.ProcessorFormatter(
        foreign_pre_chain=[*shared, structlog.stdlib.add_logger_name, structlog.stdlib.ExtraAdder()],
        processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *renderers],
    )
    for handler in handlers:
        handler.setFormatter(formatter)
    output = _SinkOutput(handlers)
    root = logging.getLogger()
    root.handlers[:] = handlers
    root.setLevel(logging.DEBUG if verbose else logging.INFO)
    for name in _CHATTY:
        logging.getLogger(name).setLevel(logging.WARNING)
    structlog.configure(
        processors=[*shared, _guarded(renderers)],
        wrapper_class=structlog.make_filtering_bound_logger(root.level),
        logger_factory=lambda *_: output,
        cache_logger_on_first_use=False,  # loggers created before this call must pick up the configuration
    )


def get_logger() -> Logger:
    """Return a structured logger: `log.info("worker_suspected", worker_id=w, silent_s=3.2)`."""
    return cast("Logger", structlog.get_logger("roost"))


def audit_logger(path: Path) -> Logger:
    """Return a logger that writes JSON lines to its own file. Raises CannotStart if the file cannot be opened."""
    try:
        handler = _SinkHandler(LogSink(path))
    except OSError as error:
        problem = f"audit_log: {path} cannot be written: {error.strerror}; choose a file in a folder that this user may write to"
        raise CannotStart(problem) from error
    lines = logging.getLogger(_AUDIT)
    lines.handlers[:] = [handler]
    lines.propagate = False
    lines.setLevel(logging.INFO)
    processors: list[Processor] = [structlog.processors.TimeStamper(fmt="iso", utc=True), structlog.processors.JSONRenderer(default=repr)]
    return cast("Logger", structlog.wrap_logger(lines, processors, structlog.make_filtering_bound_logger(logging.INFO)))


def write_errors() -> int:
    """Return the number of log lines that could not be written since the process started."""
    return sum(sink.write_errors for sink in _sinks())


def flush(timeout_s: float = 1.0) -> None:
    """Wait up to `timeout_s` per sink for queued lines to be written."""
    for sink in _sinks():
        sink.flush(timeout_s)


def _sinks() -> list[LogSink]:
    handlers = (*logging.getLogger().handlers, *logging.getLogger(_AUDIT).handlers)
    return [handler.sink for handler in handlers if isinstance(handler, _SinkHandler)]


class _SinkHandler(logging.Handler):
    def __init__(self, sink: LogSink, level: int = logging.NOTSET) -> None:
        super().__init__(level)
        self.sink = sink

    def emit(self, record: logging.LogRecord) -> None:
        try:
            line = without_secrets(self.format(record))
        except Exception as error:  # noqa: BLE001 - a value whose repr fails must not crash the caller
            line = f"{record.levelname} a log line could not be written: {type(error).__name__} in {record.pathname}:{record.lineno}"
        self.sink.write(line)


class _SinkOutput:
    """Writes structlog's rendered lines directly to the handlers' sinks. Going through `logging` would triple the cost of a line."""

    def __init__(self, handlers: Sequence[_SinkHandler]) -> None:
        def writer(level: int) -> Callable[[str], None]:
            sinks = [handler.sink for handler in handlers if level >= handler.level]

            def write(line: str) -> None:
                for sink in sinks:
                    sink.write(line)

            return write

        self.debug, self.warning = writer(logging.DEBUG), writer(logging.WARNING)
        self.info = self.msg = writer(logging.INFO)
        self.error = self.critical = self.exception = writer(logging.ERROR)


def _guarded(renderers: list[Processor]) -> Processor:
    """Chain structlog renderers so that logging never raises. If a value cannot be formatted, an error line is logged instead."""

    def render(logger: WrappedLogger, method: str, event: EventDict) -> str:
        name, result = event.get("event"), cast("Any", event)
        try:
            for renderer in renderers:
                result = renderer(logger, method, result)
        except Exception as error:  # noqa: BLE001
            return f"{method.upper()} a log line could not be written: {type(error).__name__} in {name}"
        return without_secrets(result)

    return render


def _plain_renderer(full: Processor) -> Processor:
    """Return a fast log renderer for plain text without colours. Lines with a traceback or a logger name fall back to `full`."""

    def render(logger: WrappedLogger, method: str, event: EventDict) -> Any:
        if not _NEEDS_FULL_RENDERER.isdisjoint(event):
            return full(logger, method, event)
        head = f"{event.pop('timestamp')} [{event.pop('level'):<9}] {event.pop('event', '')}"
        fields = [
            f" {key}={value}" if type(value) is str and not _NEEDS_QUOTES.search(value) else f" {key}={value!r}"
            for key, value in sorted(event.items())
        ]
        return head + "".join(fields)

    return render


def _shared_processors(service: str) -> list[Processor]:
    def name_service(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
        event["service"] = service
        return event

    return [
        structlog.contextvars.merge_contextvars,
        structlog.stdlib.add_log_level,
        name_service,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
        structlog.processors.StackInfoRenderer(),
    ]


def _renderers(log_format: str, *, is_file: bool) -> list[Processor]:
    if log_format == "json":
        return [
            structlog.processors.format_exc_info,
            structlog.processors.EventRenamer("event"),
            structlog.processors.JSONRenderer(default=repr),
        ]
    colors = not is_file and sys.stderr.isatty()
    # plain_traceback: the richer ones print local variables, and those may hold prompts
    full = structlog.dev.ConsoleRenderer(colors=colors, exception_formatter=structlog.dev.plain_traceback, pad_event_to=0)
    return [full if colors else _plain_renderer(full)]
