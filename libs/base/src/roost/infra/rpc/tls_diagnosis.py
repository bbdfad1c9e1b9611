"""Find out why a TLS connection to a gRPC server fails, by repeating the handshake. gRPC itself does not report the certificate's names."""

import asyncio
import ssl
from contextlib import suppress
from typing import Any, Final

from roost.infra.tls import TlsFiles

_HTTP2_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00"  # with empty settings
# OpenSSL's X509_V_ERR_* codes.
_NOT_YET_VALID: Final = 9
_EXPIRED: Final = 10
_WRONG_HOST: Final = (62, 64)


async def diagnose_tls(host: str, port: int, tls: TlsFiles, timeout_s: float) -> str:
    """Return a description of the TLS problem between this client and a server. Return "" if TLS works or the server is unreachable."""
    try:
        async with asyncio.timeout(timeout_s):
            return await _diagnose(host, port, tls)
    except OSError, ValueError:
        return ""


async def _diagnose(host: str, port: int, tls: TlsFiles) -> str:
    try:
        reader, writer = await asyncio.open_connection(host, port, ssl=_context(tls, checks_host=True))
    except ssl.SSLCertVerificationError as error:
        return await _describe_rejection(error, host, port, tls)
    except ssl.SSLError as error:
        return "it does not use TLS, but this client does" if error.reason == "WRONG_VERSION_NUMBER" else ""
    try:
        writer.write(_HTTP2_PREFACE)
        with suppress(OSError):  # in TLS 1.3, a server rejects a client's certificate only after the handshake
            if await reader.read(1):
                return ""
    finally:
        writer.transport.abort()
    if tls.certificate is None:
        return "it closed the connection, probably because it requires a client certificate (--tls-certificate, --tls-key)"
    return f"it closed the connection, probably because the client certificate {tls.certificate} has expired or is from another CA"


async def _describe_rejection(error: ssl.SSLCertVerificationError, host: str, port: int, tls: TlsFiles) -> str:
    if error.verify_code in _WRONG_HOST:
        return f"its certificate is for {await _covered_hosts(host, port, tls)}, not for {host}"
    if error.verify_code in (_EXPIRED, _NOT_YET_VALID):
        state = "has expired" if error.verify_code == _EXPIRED else "is not valid yet"
        return f"its certificate or CA {state} by this machine's clock"
    return f"its certificate is not signed by {tls.authority or 'a CA that this system trusts'} ({error.verify_message})"


async def certificate_at(host: str, port: int, tls: TlsFiles) -> dict[str, Any]:
    """Return a server's verified certificate, as `ssl.SSLSocket.getpeercert` does. Raises OSError."""
    _, writer = await asyncio.open_connection(host, port, ssl=_context(tls, checks_host=False))
    fields: dict[str, Any] = writer.get_extra_info("peercert")
    writer.transport.abort()
    return fields


async def _covered_hosts(host: str, port: int, tls: TlsFiles) -> str:
    names = (await certificate_at(host, port, tls)).get("subjectAltName", ())
    return ", ".join(name for kind, name in names if kind in ("DNS", "IP Address")) or "no host"


def _context(tls: TlsFiles, *, checks_host: bool) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=tls.authority)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # from Python 3.13, strict mode rejects CAs that grpcio accepts
    context.check_hostname = checks_host
    context.set_alpn_protocols(["h2"])
    if tls.certificate is not None:
        context.load_cert_chain(tls.certificate, tls.key, password="")  # an encrypted key fails instead of prompting
    return context
