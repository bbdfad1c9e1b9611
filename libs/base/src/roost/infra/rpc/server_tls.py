"""Build server TLS credentials that reload their PEM files when the files change."""

import ssl
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import cast

import grpc

from roost.infra.files import Version, version_of
from roost.infra.process.startup import CannotStart
from roost.infra.telemetry.logs import get_logger
from roost.infra.tls import TlsFiles, read_validated

log = get_logger()


def server_credentials(tls: TlsFiles) -> grpc.ServerCredentials:
    """Build grpcio credentials. Replaced files apply from the next connection on. Raises CannotStart for a missing or invalid file."""
    current = _ReloadingTls(tls, _configuration)
    # gRPC takes None to mean "unchanged", despite its type hints.
    fetch = cast("Callable[[], grpc.ServerCertificateConfiguration]", current.reload_if_changed)
    return grpc.dynamic_ssl_server_credentials(current.first, fetch, require_client_authentication=tls.authority is not None)


def server_context(tls: TlsFiles, alpn_protocol: str = "h2", *, requires_certificate: bool = True) -> ssl.SSLContext:
    """Build an `ssl` context that reloads its files. `alpn_protocol` is "h2" or "http/1.1".

    If a CA is configured, a client certificate is required, or optional with `requires_certificate=False`.
    """
    current = _ReloadingTls(
        tls, partial(_context, alpn_protocol=alpn_protocol, verify_mode=ssl.CERT_REQUIRED if requires_certificate else ssl.CERT_OPTIONAL)
    )

    def choose(connection: ssl.SSLObject | ssl.SSLSocket, name: str | None, first: ssl.SSLContext) -> None:
        """SNI callback: switch the connection to the most recently loaded TLS context. Runs on every handshake, even without SNI."""
        del name, first
        current.reload_if_changed()
        connection.context = current.latest

    current.first.sni_callback = choose
    return current.first


class _ReloadingTls[T]:
    """Reloads TLS files when they change. Invalid new files are logged once and ignored."""

    def __init__(self, tls: TlsFiles, read: Callable[[TlsFiles], T]) -> None:
        """Read the files. Raises CannotStart."""
        self._tls = tls
        self._read = read
        self._lock = threading.Lock()  # gRPC calls in from its own threads
        self._seen = self._versions()
        self.first = self.latest = read(tls)

    def reload_if_changed(self) -> T | None:
        """Return the reloaded configuration if the files have changed and are valid, else None."""
        with self._lock:
            versions = self._versions()
            if versions == self._seen:
                return None
            self._seen = versions
            try:
                self.latest = self._read(self._tls)
            except CannotStart as error:
                log.error("certificate_not_reloaded", why=str(error))  # noqa: TRY400 - a configuration error needs no traceback
                return None
            log.info("certificate_reloaded", certificate=str(self._tls.certificate))
            return self.latest

    def _versions(self) -> tuple[Version | None, ...]:
        return tuple(None if path is None else version_of(path) for path in (self._tls.certificate, self._tls.key, self._tls.authority))


def _configuration(tls: TlsFiles) -> grpc.ServerCertificateConfiguration:
    key, certificate, authority = read_validated(tls)
    if key is None or certificate is None:
        raise CannotStart("TLS needs both a certificate and a key: set tls_certificate and tls_key")
    return grpc.ssl_server_certificate_configuration([(key, certificate)], authority)


def _context(tls: TlsFiles, alpn_protocol: str, verify_mode: ssl.VerifyMode) -> ssl.SSLContext:
    _configuration(tls)  # for its clear error messages
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.set_alpn_protocols([alpn_protocol])
    context.load_cert_chain(cast("Path", tls.certificate), tls.key)
    if tls.authority is not None:
        context.load_verify_locations(tls.authority)
        context.verify_mode = verify_mode
    return context
