"""Certificates for tests of TLS, made by openssl: an authority, and a server and a client that it signed."""

import shutil
import subprocess
from pathlib import Path

import pytest

from roost.infra.tls import TlsFiles

NEEDS_OPENSSL = pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl makes the certificates of these tests")


_KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes")


def make_certificates(folder: Path) -> None:
    """Write authority.pem, and NAME.pem and NAME.key for "server" and "client", valid for 2 days for localhost and 127.0.0.1.

    Both have full permissions in a cluster named roost.
    """
    folder.mkdir(exist_ok=True)
    authority = ("-subj", "/CN=authority", "-days", "2", "-addext", "keyUsage=critical,keyCertSign,cRLSign")  # Python 3.13 wants its use
    _openssl(folder, "req", "-x509", *_KEY, "-keyout", "authority.key", "-out", "authority.pem", *authority)
    for name in ("server", "client"):
        identity_certificate(folder, name, f"spiffe://roost/operator/{name}")


def identity_certificate(folder: Path, name: str, uri: str) -> None:
    """Write NAME.pem and NAME.key, signed by the folder's authority. `uri` identifies the holder."""
    (folder / "names").write_text(f"subjectAltName=DNS:localhost,IP:127.0.0.1,URI:{uri}\nauthorityKeyIdentifier=keyid\n")
    _openssl(folder, "req", *_KEY, "-keyout", f"{name}.key", "-out", f"{name}.csr", "-subj", f"/CN={name}")
    signed_by = ("-CA", "authority.pem", "-CAkey", "authority.key", "-CAcreateserial")
    _openssl(folder, "x509", "-req", "-in", f"{name}.csr", "-out", f"{name}.pem", "-days", "2", "-extfile", "names", *signed_by)


def _openssl(folder: Path, *arguments: str) -> None:
    subprocess.run(["openssl", *arguments], cwd=folder, check=True, capture_output=True)


def files_of(folder: Path, name: str) -> TlsFiles:
    """Return the TLS files with which `name` ("server" or "client") authenticates itself and verifies its peer."""
    return TlsFiles(folder / f"{name}.pem", folder / f"{name}.key", folder / "authority.pem")
