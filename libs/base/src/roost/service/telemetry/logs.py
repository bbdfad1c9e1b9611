"""Configure process-wide logging: structlog events and standard library records share one format and one `LogSink`.

Every line loses the secrets of its URLs, also in a traceback.
"""

import logging
import re
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, cast

import structlog
from structlog.typing import EventDict, FilteringBoundLogger, Processor, WrappedLogger

from roost.cluster.redaction import without_secrets
from roost.service.process.standard_streams import reopen_closed_streams
from roost.service.process.startup import CannotStart, refuse_to_start
from roost.service.telemetry.log_sink import LogSink

Logger = FilteringBoundLogger
_AUDIT: Final = "roost.audit"
_NEEDS_FULL_RENDERER: Final = frozenset({"exc_info", "exception", "stack", "logger", "logger_name"})
_NEEDS_QUOTES: Final = re.compile(r"[ \t=\r\n\"']")
_CHATTY: Final = ("grpc", "asyncio", "httpx2", "httpcore2", "chardet", "filelock")  # libraries with noisy debug logs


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
