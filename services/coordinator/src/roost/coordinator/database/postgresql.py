"""The PostgreSQL side of a Database: connect with timeouts, and interrupt a thread that waits for a frozen server."""

import os
import socket
import threading
from contextlib import suppress
from typing import Any, Final

from sqlalchemy import URL, Engine, create_engine, event
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.exc import DisconnectionError

_DEFAULTS: Final = {
    # Without these, a server that vanishes would block writes for hours.
    "connect_timeout": 5,
    "keepalives_idle": 5,
    "keepalives_interval": 2,
    "keepalives_count": 3,
    "tcp_user_timeout": 10_000,
}
_SKIP_STANDBYS: Final = {"target_session_attrs": "read-write"}  # only among several hosts: a lone read-only server can still be read
_READ_ONLY: Final = "25006"


class PostgresServer:
    """A pool of connections, which knows the one that each thread uses."""

    def __init__(self, url: URL) -> None:
        hosts = ",".join(url.normalized_query.get("host") or url.normalized_query.get("hostaddr", ()))
        defaults = _DEFAULTS | _SKIP_STANDBYS if "," in hosts else _DEFAULTS
        unset = {name: value for name, value in defaults.items() if name not in url.query}
        self.engine: Engine = create_engine(url, connect_args={**unset, "prepare_threshold": None})  # PgBouncer may lack those
        self._in_use: dict[int, Any] = {}
        self._lock = threading.Lock()
        event.listen(self.engine, "connect", self._claim, insert=True)
        event.listen(self.engine, "checkout", self._ping)
        event.listen(self.engine, "checkin", self._release)
        event.listen(self.engine, "handle_error", _leave_standby)

    def interrupt(self, thread: int) -> None:
        """Break the connection that a thread uses, if there is one. The server then rolls its transaction back."""
        is_gone = suppress(KeyError, OSError, self.engine.dialect.loaded_dbapi.Error)
        with self._lock, is_gone, socket.socket(fileno=os.dup(self._in_use[thread].fileno())) as link:
            link.shutdown(socket.SHUT_RDWR)

    def _claim(self, connection: Any, *_: object) -> None:
        with self._lock:
            self._in_use[threading.get_ident()] = connection

    def _release(self, *_: object) -> None:
        with self._lock:
            self._in_use.pop(threading.get_ident(), None)

    def _ping(self, connection: Any, *_: object) -> None:
        """Replace a connection that the server has closed. SQLAlchemy's own ping comes before `_claim`, so it could not be interrupted."""
        self._claim(connection)
        try:
            self.engine.dialect.do_ping(connection)
        except self.engine.dialect.loaded_dbapi.Error as error:
            raise DisconnectionError from error


def _leave_standby(context: ExceptionContext) -> None:
    """Drop all pooled connections once their server has become a standby, so that new ones find the primary."""
    if getattr(context.original_exception, "sqlstate", None) == _READ_ONLY:
        context.is_disconnect = True
