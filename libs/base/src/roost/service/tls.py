"""The PEM files of one side of a connection, read and checked when it opens."""

from __future__ import annotations

import ssl
from codecs import BOM_UTF8
from collections.abc import Callable
from dataclasses import dataclass
from functools import wraps
from pathlib import Path
from typing import Final, TypeVar

import grpc

from roost.service.auth.bearer_token import BearerToken
from roost.service.private_files import check_private
from roost.service.process.startup import CannotStart

# What the words of a failed connection mean for whoever must act. The first that is found holds.
_FAILURES: Final = (
    ("WRONG_VERSION_NUMBER", "it speaks plain text there and TLS here: turn TLS on there (tls_certificate, tls_key) or off here"),
    ("certificate has expired", "its certificate has expired; replace it, it is read again without a restart"),
    ("certificate is not yet valid", "its certificate is not valid yet; compare the clocks of both machines"),
    ("is not in peer certificate", "its certificate is for other names than the one that it is called by here"),
    ("Hostname Verification", "its certificate is for other names than the one that it is called by here"),
    ("CERTIFICATE_VERIFY_FAILED", "its certificate is not from the authority that is trusted here (tls_authority)"),
    ("CERTIFICATE_REQUIRED", "it wants a certificate from here (tls_certificate, tls_key)"),
    ("UNKNOWN_CA", "it does not trust the authority that the certificate here is from"),
    ("handshake failed", "the TLS handshake failed"),
    ("UNIMPLEMENTED", "another service answers there, such as a worker or a gateway: give the port of a coordinator, or of a sidecar"),
    ("http1.x server", "an HTTP server answers there: give the gRPC port"),
    ("Failed parsing HTTP/2", "what answers there does not speak gRPC, as a metrics port: give the gRPC port"),
)
_DER: Final = b"\x30\x82"  # a sequence of more than 255 bytes
_CLOSED: Final = ("Socket closed", "Connection reset", "EOF")
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """`certificate` and `key` name this side (a server has both); `authority` is what the other side's certificate is checked against.

    A client without `authority` trusts the system's authorities; a server without it does not ask clients for a certificate. `token`
    is the file of a secret that a client shows with every call.
    """

    certificate: Path | None = None
    key: Path | None = None
    authority: Path | None = None
    token: Path | None = None


def explained(why: str, *, has_tls: bool) -> str:
    """`why` a connection failed, in gRPC's words, with what it means before it where that is known."""
    meaning = next((meaning for words, meaning in _FAILURES if words in why), "")
    if not meaning and any(words in why for words in _CLOSED):
        wanted = "it may want a certificate from here, or one of another authority" if has_tls else "it may speak TLS, which is off here"
        meaning = f"it closed the connection at once: {wanted}"
    return f"{meaning} ({why})" if meaning else why


def last_right(read: Callable[[TlsFiles], T]) -> Callable[[TlsFiles], T]:
    """What a client makes of its files; while they are replaced, one after the other, what they were before is as good.

    Raises CannotStart if they never were right since the process began.
    """
    kept: dict[TlsFiles, T] = {}

    @wraps(read)
    def made(tls: TlsFiles) -> T:
        try:
            kept[tls] = read(tls)
        except CannotStart:
            if tls not in kept:
                raise
        return kept[tls]

    return made


@last_right
def channel_credentials(tls: TlsFiles) -> grpc.ChannelCredentials:
    """Raises CannotStart if a file cannot be read or holds something else."""
    key, certificate, authority = checked(tls)
    credentials = grpc.ssl_channel_credentials(authority, key, certificate)
    if tls.token is None:
        return credentials
    return grpc.composite_channel_credentials(credentials, grpc.metadata_call_credentials(BearerToken(tls.token), "roost"))


def checked(tls: TlsFiles) -> tuple[bytes | None, bytes | None, bytes | None]:
    """Key, certificate and authority. Raises CannotStart. Python's own TLS looks at them first: gRPC would not say what is wrong."""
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
        raise CannotStart(f"TLS authority {tls.authority} holds no certificate: {error}") from error
    is_as_read = contents == (_read(tls.key), _read(tls.certificate), _read(tls.authority))
    return contents if is_as_read else checked(tls)  # else they were replaced before they were looked at


def _no_password() -> str:
    raise ValueError("the key is encrypted; give one without a password")


def _read(path: Path | None, *, is_secret: bool = False) -> bytes | None:
    if path is None:
        return None
    try:
        if is_secret:
            check_private(path, "TLS key")
        content = path.read_bytes().removeprefix(BOM_UTF8)  # gRPC stumbles over it, and names another cause
    except OSError as error:
        raise CannotStart(f"TLS file {path} cannot be read: {error.strerror}") from error
    if content.startswith(_DER):
        raise CannotStart(
            f"TLS file {path} is binary (DER); make a PEM file of it: openssl x509 -inform DER, for a key openssl pkey -inform DER"
        )
    return content
