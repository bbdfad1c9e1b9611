"""Call `grpc.health.v1.Health/Check` over a raw socket, using only the standard library.

The check runs every few seconds in every container, and importing grpc takes 20 times as long as the call. This module speaks HTTP/2 (RFC
9113) with literal headers (RFC 7541).
"""

import socket
import struct
lazy import io
lazy import ssl  # importing it takes half as long as a plaintext check
lazy from pathlib import Path

# PEM files: the CA of the server's certificate, and the client certificate and key if the server requires them.
type ProbeFiles = tuple[Path, Path | None, Path | None]

_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_DATA, _HEADERS, _RESET, _SETTINGS, _GOAWAY = 0, 1, 3, 4, 7
_END_STREAM, _ACK, _END_HEADERS, _PADDED = 1, 1, 4, 8
_FRAME = struct.Struct(">BHBBL")  # length (24 bits), type, flags, stream
_MESSAGE = struct.Struct(">BL")  # compressed flag, length
_SERVING = b"\x08\x01"  # HealthCheckResponse { status: SERVING }
_MAX_BYTES = 64 * 1024  # limit on the frames read while waiting for the 2-byte response


def is_serving(target: str, service: str, timeout_s: float, tls: ProbeFiles | None = None) -> bool:
    """Return whether the server at HOST:PORT reports SERVING for `service`. Any other status or error gives False."""
    host, _, port = target.rpartition(":")
    try:
        with _connect(host.strip("[]"), int(port), timeout_s, tls) as connection:
            connection.sendall(_request(target, service.encode(), has_tls=tls is not None))
            with connection.makefile("rwb") as stream:
                response = bytearray()
                for _ in range(_MAX_BYTES // _FRAME.size):
                    high, low, kind, flags, number = _FRAME.unpack(_read_exactly(stream, _FRAME.size))
                    payload = _read_exactly(stream, min(high << 16 | low, _MAX_BYTES))
                    if kind == _SETTINGS and not flags & _ACK:
                        stream.write(_frame(_SETTINGS, _ACK, 0, b""))
                        stream.flush()
                    if number == 1 and kind == _DATA and not flags & _PADDED:
                        response += payload
                    if kind in (_RESET, _GOAWAY) or (number == 1 and flags & _END_STREAM and kind in (_DATA, _HEADERS)):
                        break
                return bytes(response[_MESSAGE.size :]) == _SERVING
    except OSError, ValueError, struct.error:
        return False


def _connect(host: str, port: int, timeout_s: float, tls: ProbeFiles | None) -> socket.socket:
    """Connect, with TLS if given. Raises OSError, which includes ssl.SSLError."""
    connection = socket.create_connection((host, port), timeout_s)
    if tls is None:
        return connection
    try:
        authority, certificate, key = tls
        context = ssl.create_default_context(cafile=authority)
        context.set_alpn_protocols(["h2"])
        if certificate is not None:
            context.load_cert_chain(certificate, key)
        return context.wrap_socket(connection, server_hostname=host)
    except BaseException:
        connection.close()
        raise


def _read_exactly(stream: io.BufferedIOBase, size: int) -> bytes:
    """Read exactly `size` bytes. Raises ValueError if the stream ends first."""
    read = stream.read(size)
    if len(read) < size:
        raise ValueError("the stream ended")
    return read


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return _FRAME.pack(len(payload) >> 16, len(payload) & 0xFFFF, kind, flags, stream) + payload


def _request(target: str, service: bytes, *, has_tls: bool) -> bytes:
    def literal(name: bytes, value: bytes) -> bytes:
        return name + bytes([len(value)]) + value

    headers = b"\x83\x87" if has_tls else b"\x83\x86"  # POST, and https or http
    headers += literal(b"\x04", b"/grpc.health.v1.Health/Check")  # :path
    headers += literal(b"\x01", target.encode()[:126])  # :authority
    headers += literal(b"\x0f\x10", b"application/grpc")  # content-type
    headers += literal(b"\x00\x02te", b"trailers")
    message = b"\x0a" + bytes([len(service)]) + service if service else b""
    return b"".join(
        (
            _PREFACE,
            _frame(_SETTINGS, 0, 0, b""),
            _frame(_HEADERS, _END_HEADERS, 1, headers),
            _frame(_DATA, _END_STREAM, 1, _MESSAGE.pack(0, len(message)) + message),
        )
    )
