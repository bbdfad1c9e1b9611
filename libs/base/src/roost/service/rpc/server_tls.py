"""A server's PEM files, which are read again when they were replaced."""

from __future__ import annotations

import ssl
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Generic, TypeVar, cast

import grpc

from roost.service.files import Version, version_of
from roost.service.process.startup import CannotStart
from roost.service.telemetry.logs import get_logger
from roost.service.tls import TlsFiles, checked

log = get_logger()
T = TypeVar("T")


def server_credentials(tls: TlsFiles) -> grpc.ServerCredentials:
    """Raises CannotStart if a file cannot be read or holds something else. Files that are replaced count from the next connection on."""
    current = _CurrentFiles(tls, _configuration)
    fetch = cast("Callable[[], grpc.ServerCertificateConfiguration]", current.changed)  # None is "as before", which its types do not say
    return grpc.dynamic_ssl_server_credentials(current.first, fetch, require_client_authentication=tls.authority is not None)


def server_context(tls: TlsFiles, speaks: str = "h2", *, insists: bool = True) -> ssl.SSLContext:
    """The same for Python's own TLS; `speaks` is what clients are told that follows: "h2" or "http/1.1".

    Where there is an authority, clients must show a certificate; they may, if this side does not insist.
    """
    current = _CurrentFiles(tls, partial(_context, speaks=speaks, asks=ssl.CERT_REQUIRED if insists else ssl.CERT_OPTIONAL))

    def choose(connection: ssl.SSLObject | ssl.SSLSocket, name: str | None, first: ssl.SSLContext) -> None:
        """Called when a handshake begins, whether or not it names a server."""
        del name, first
        current.changed()
        connection.context = current.latest

    current.first.sni_callback = choose
    return current.first


class _CurrentFiles(Generic[T]):
    """State: the files as they were last looked at. New ones that make no sense, or not yet, change nothing, and are told once."""

    def __init__(self, tls: TlsFiles, read: Callable[[TlsFiles], T]) -> None:
        """Raises CannotStart."""
        self._tls = tls
        self._read = read
        self._lock = threading.Lock()  # gRPC asks from threads of its own
        self._seen = self._versions()
        self.first = self.latest = read(tls)

    def changed(self) -> T | None:
        """What is new for the handshake that begins; None if nothing is."""
        with self._lock:
            versions = self._versions()
            if versions == self._seen:
                return None
            self._seen = versions
            try:
                self.latest = self._read(self._tls)
            except CannotStart as error:
                log.error("certificate_not_reloaded", why=str(error))  # noqa: TRY400 - a mistake of whoever wrote the files, not ours
                return None
            log.info("certificate_reloaded", certificate=str(self._tls.certificate))
            return self.latest

    def _versions(self) -> tuple[Version | None, ...]:
        return tuple(None if path is None else version_of(path) for path in (self._tls.certificate, self._tls.key, self._tls.authority))


def _configuration(tls: TlsFiles) -> grpc.ServerCertificateConfiguration:
    key, certificate, authority = checked(tls)
    if key is None or certificate is None:
        raise CannotStart("TLS needs both a certificate and a key: set tls_certificate and tls_key")
    return grpc.ssl_server_certificate_configuration([(key, certificate)], authority)


def _context(tls: TlsFiles, speaks: str, asks: ssl.VerifyMode) -> ssl.SSLContext:
    _configuration(tls)  # says what is wrong, as for gRPC's own
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.set_alpn_protocols([speaks])
    context.load_cert_chain(cast("Path", tls.certificate), tls.key)
    if tls.authority is not None:
        context.load_verify_locations(tls.authority)
        context.verify_mode = asks
    return context
