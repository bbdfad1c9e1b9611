"""A stand-in for the Lease API of Kubernetes: a write succeeds only against the version that was read."""

import json
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

LEASES = "/apis/coordination.k8s.io/v1/namespaces/roost/leases"
TOKEN = "a token"  # noqa: S105 - of this stand-in


class ApiServerStandIn(ThreadingHTTPServer):
    """Holds the Leases by name and the version of the last write."""

    def __init__(self, port: int = 0) -> None:
        super().__init__(("127.0.0.1", port), _Handler)
        self.leases: dict[str, dict[str, Any]] = {}
        self.version = 0
        self.lock = threading.Lock()

    def keep(self, lease: dict[str, Any]) -> dict[str, Any]:
        self.version += 1
        kept = {**lease, "metadata": {**lease["metadata"], "resourceVersion": str(self.version)}}
        self.leases[lease["metadata"]["name"]] = kept
        return kept


class _Handler(BaseHTTPRequestHandler):
    server: ApiServerStandIn

    def do_GET(self) -> None:
        self._answer(self.server.leases.get(self.path.removeprefix(f"{LEASES}/")), 404)

    def do_POST(self) -> None:
        lease = self._read()
        with self.server.lock:
            is_new = self.path == LEASES and lease["metadata"]["name"] not in self.server.leases
            self._answer(self.server.keep(lease) if is_new else None, 409)

    def do_PUT(self) -> None:
        lease = self._read()
        with self.server.lock:
            known = self.server.leases.get(self.path.removeprefix(f"{LEASES}/"))
            is_known = known is not None and known["metadata"]["resourceVersion"] == lease["metadata"].get("resourceVersion")
            self._answer(self.server.keep(lease) if is_known else None, 409)

    def _read(self) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        return found

    def _answer(self, lease: dict[str, Any] | None, otherwise: int) -> None:
        if self.headers["Authorization"] != f"Bearer {TOKEN}":
            lease, otherwise = None, 403
        body = json.dumps(lease or {"kind": "Status", "code": otherwise}).encode()
        self.send_response(200 if lease else otherwise)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Suppress the access log."""


@contextmanager
def serving(port: int = 0, tls: ssl.SSLContext | None = None) -> Iterator[ApiServerStandIn]:
    server = ApiServerStandIn(port)
    if tls is not None:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    try:
        yield server
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


def account_in(folder: Path, token: str = TOKEN) -> Path:
    """Create service account files as a pod would find them."""
    (folder / "token").write_text(f"{token}\n")
    (folder / "namespace").write_text("roost")
    return folder


def write_old_style_certificates(folder: Path, address: str = "127.0.0.1", valid_days: int = 2) -> None:
    """Write ca.crt, server.crt and server.key without key identifiers, as old EKS clusters have them. Negative `valid_days` are past."""
    now = datetime.now(UTC)
    ca_key, server_key = ec.generate_private_key(ec.SECP256R1()), ec.generate_private_key(ec.SECP256R1())

    def write(file: str, subject: str, key: ec.EllipticCurvePrivateKey, days: int, extension: x509.ExtensionType) -> None:
        certificate = x509.CertificateBuilder(
            issuer_name=x509.Name.from_rfc4514_string("CN=kubernetes"),
            subject_name=x509.Name.from_rfc4514_string(f"CN={subject}"),
            public_key=key.public_key(),
            serial_number=x509.random_serial_number(),
            not_valid_before=now - timedelta(days=30),
            not_valid_after=now + timedelta(days=days),
        ).add_extension(extension, critical=isinstance(extension, x509.BasicConstraints))
        (folder / file).write_bytes(certificate.sign(ca_key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))

    write("ca.crt", "kubernetes", ca_key, 2, x509.BasicConstraints(ca=True, path_length=None))
    write("server.crt", "kube-apiserver", server_key, valid_days, x509.SubjectAlternativeName([x509.IPAddress(ip_address(address))]))
    (folder / "server.key").write_bytes(
        server_key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption())
    )
