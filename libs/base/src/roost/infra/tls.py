"""Load and validate TLS files, and explain failed connections."""

import ssl
from codecs import BOM_UTF8
from collections.abc import Callable
from dataclasses import dataclass
from functools import wraps
from pathlib import Path
from typing import Final

import grpc

from roost.infra.auth.bearer_token import BearerToken
from roost.infra.files import check_private
from roost.infra.process.startup import CannotStart

# Substrings of gRPC connection errors, and their likely cause. The first match wins.
_FAILURES: Final = (
    (
        "WRONG_VERSION_NUMBER",
        "the server uses plain text but this client uses TLS: turn TLS on there (tls_certificate, tls_key) or off here",
    ),
    ("certificate has expired", "the server's certificate has expired; replace it (no restart is needed)"),
    ("certificate is not yet valid", "the server's certificate is not valid yet; compare the clocks of both machines"),
    ("is not in peer certificate", "the server's certificate does not cover the host name that was dialled"),
    ("Hostname Verification", "the server's certificate does not cover the host name that was dialled"),
    ("CERTIFICATE_VERIFY_FAILED", "the server's certificate is not signed by the trusted CA (tls_authority)"),
    ("CERTIFICATE_REQUIRED", "the server requires a client certificate (tls_certificate, tls_key)"),
    ("UNKNOWN_CA", "the server does not trust the CA that signed the client certificate"),
    ("handshake failed", "the TLS handshake failed"),
    ("UNIMPLEMENTED", "the port belongs to another service, such as a worker or a gateway: use the port of a coordinator or sidecar"),
    ("http1.x server", "the port belongs to an HTTP server: use the gRPC port"),
    ("Failed parsing HTTP/2", "the port does not speak gRPC (it may be a metrics port): use the gRPC port"),
)
_DER: Final = b"\x30\x82"  # the start of an ASN.1 sequence longer than 255 bytes
_REFUSED_HINT: Final = "it may require a client certificate, or one from another CA, or this one may be revoked"
_CLOSED: Final = ("Socket closed", "Connection reset", "EOF")


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The TLS files of one side of a connection.

    `certificate` and `key` identify this side; a server needs both. `authority` is the CA that verifies the peer. Without it, a client
    trusts the system CAs and a server does not request client certificates. `token` is a file with a bearer token that a client sends with
    every call.
    """

    certificate: Path | None = None
    key: Path | None = None
    authority: Path | None = None
    token: Path | None = None


def explain_connection_error(why: str, *, has_tls: bool) -> str:
    """Prefix gRPC's connection error `why` with its likely cause, if known."""
    meaning = next((meaning for marker, meaning in _FAILURES if marker in why), "")
    if not meaning and any(marker in why for marker in _CLOSED):
        hint = _REFUSED_HINT if has_tls else "it may use TLS, which is off here"
        meaning = f"the server closed the connection immediately: {hint}"
    return f"{meaning} ({why})" if meaning else why


def keep_last_good[T](read: Callable[[TlsFiles], T]) -> Callable[[TlsFiles], T]:
    """Decorate a credentials loader to return its last good result on failure, e.g. while the files are being rotated.

    Raises CannotStart if the files have never been valid in this process.
    """
    last_good: dict[TlsFiles, T] = {}

    @wraps(read)
    def load(tls: TlsFiles) -> T:
        try:
            last_good[tls] = read(tls)
        except CannotStart:
            if tls not in last_good:
                raise
        return last_good[tls]

    return load


@keep_last_good
def channel_credentials(tls: TlsFiles) -> grpc.ChannelCredentials:
    """Build a client's gRPC credentials. Raises CannotStart if a file is unreadable or invalid."""
    key, certificate, authority = read_validated(tls)
    credentials = grpc.ssl_channel_credentials(authority, key, certificate)
    if tls.token is None:
        return credentials
    return grpc.composite_channel_credentials(credentials, grpc.metadata_call_credentials(BearerToken(tls.token), "roost"))


def read_validated(tls: TlsFiles) -> tuple[bytes | None, bytes | None, bytes | None]:
    """Read the key, certificate and CA, and validate them with `ssl` because gRPC's errors are vague. Raises CannotStart."""
    contents = _read(tls.key, is_secret=True), _read(tls.certificate), _read(tls.authority)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        if tls.certificate is not None and tls.key is not None:
            context.load_cert_chain(tls.certificate, tls.key, password=_no_password)
    except (ssl.SSLError, ValueError) as error:
        raise CannotStart(f"TLS certificate {tls.certificate} and key {tls.key} do not make a pair: {error}") from error
    try:
        if tls.authority is not None:
            context.load_verify_locations(tls.authority)
    except ssl.SSLError as error:
        raise CannotStart(f"TLS authority {tls.authority} contains no certificate: {error}") from error
    is_unchanged = contents == (_read(tls.key), _read(tls.certificate), _read(tls.authority))
    return contents if is_unchanged else read_validated(tls)  # retry if the files changed during validation


def _no_password() -> str:
    raise ValueError("the key is encrypted; give one without a password")


def _read(path: Path | None, *, is_secret: bool = False) -> bytes | None:
    if path is None:
        return None
    try:
        if is_secret:
            check_private(path, "TLS key")
        content = path.read_bytes().removeprefix(BOM_UTF8)  # gRPC fails on a BOM with a misleading error
    except OSError as error:
        raise CannotStart(f"TLS file {path} cannot be read: {error.strerror}") from error
    if content.startswith(_DER):
        raise CannotStart(
            f"TLS file {path} is binary (DER); convert it to PEM: openssl x509 -inform DER, for a key openssl pkey -inform DER"
        )
    return content
