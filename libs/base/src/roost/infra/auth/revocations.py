"""The certificates that a CA has revoked, and the end of their connections.

The list is a file beside the CA's certificate: authority.revoked for authority.pem. An entry revokes every certificate that a role and name
had at that time, so the CA needs no record of what it has signed, and the name can get a new certificate afterwards.
"""

import asyncio
import json
import logging
import ssl
import time
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from roost.infra.files import version_of
from roost.infra.process.startup import CannotStart

FORMAT: Final = 1
CHECK_S: Final = 0.5  # between two looks at the file, and at each connection
LOG_EVERY_S: Final = 60.0  # for each holder; a removed worker reconnects several times a second
_SPIFFE: Final = "spiffe://"
_log: Final = logging.getLogger("roost")  # the client library comes without structlog

type Cutoffs = Mapping[str, int]  # by "ROLE/NAME": the latest start of validity (notBefore) that is revoked, in Unix seconds


def revocations_file(authority: Path) -> Path:
    """Return the path of the list that belongs to a CA's certificate."""
    return authority.parent / f"{authority.stem}.revoked"


def read_cutoffs(path: Path) -> Cutoffs:
    """Read a list. Without the file, nothing is revoked. Raises CannotStart."""
    try:
        stored = json.loads(path.read_bytes())
    except FileNotFoundError, NotADirectoryError:
        return {}
    except (OSError, ValueError) as error:
        raise CannotStart(f"the list of revoked certificates {path} cannot be read ({error}); copy it again") from error
    match stored:
        case {"format": version, "revoked": dict(cutoffs)} if version == FORMAT and all(type(each) is int for each in cutoffs.values()):
            return cutoffs
    raise CannotStart(f"the list of revoked certificates {path} is damaged, or from a newer version of Roost")


def cutoffs_text(cutoffs: Cutoffs) -> str:
    """Return the content of a list's file."""
    return json.dumps({"format": FORMAT, "revoked": cutoffs}, indent=2, sort_keys=True) + "\n"


def merged(first: Cutoffs, second: Cutoffs) -> Cutoffs:
    """Return a list that revokes whatever either list does."""
    return {holder: max(first.get(holder, 0), second.get(holder, 0)) for holder in {*first, *second}}


class PeerCertificate(NamedTuple):
    """The "ROLE/NAME" of each of a certificate's URIs, in any trust domain, and the start of its validity in Unix seconds."""

    holders: tuple[str, ...]
    not_before: float


def holders_in(names: Iterable[str]) -> tuple[str, ...]:
    """Return the "ROLE/NAME" of each SPIFFE URI among a certificate's names."""
    return tuple(name.removeprefix(_SPIFFE).partition("/")[2] for name in names if name.startswith(_SPIFFE))


def peer_certificate(fields: Mapping[str, object] | None) -> PeerCertificate | None:
    """Read the result of `ssl.SSLSocket.getpeercert`. Return None if the peer has shown no certificate."""
    match fields:
        case {"subjectAltName": tuple(names), "notBefore": str(not_before)}:
            return PeerCertificate(holders_in(name for kind, name in names if kind == "URI"), ssl.cert_time_to_seconds(not_before))
    return None


class RevokedCertificates:
    """A process's copy of a list. It only grows, so a file that is deleted, damaged or older lets nobody back in."""

    def __init__(self, path: Path) -> None:
        """Read the list. Raises CannotStart."""
        self._path = path
        self._version = version_of(path)
        self._cutoffs = read_cutoffs(path)
        self._check_at = 0.0
        self._log_at: dict[str, float] = {}  # by revoked holder

    def cutoff(self, holder: str) -> int:
        """Return the cutoff of "ROLE/NAME", or 0 if none of its certificates is revoked."""
        if (now := time.monotonic()) >= self._check_at:
            self._check_at = now + CHECK_S
            self._reload()
        return self._cutoffs.get(holder, 0)

    def refuses(self, certificate: PeerCertificate) -> bool:
        """Return whether a peer's certificate is revoked, and log it if so."""
        for holder in certificate.holders:
            cutoff = self.cutoff(holder)
            if cutoff and certificate.not_before <= cutoff:
                if (now := time.monotonic()) >= self._log_at.get(holder, 0.0):
                    self._log_at[holder] = now + LOG_EVERY_S
                    _log.warning("certificate_revoked", extra={"holder": holder})
                return True
        return False

    def _reload(self) -> None:
        version = version_of(self._path)
        if version == self._version:
            return
        self._version = version
        try:
            self._cutoffs = merged(self._cutoffs, read_cutoffs(self._path))
        except CannotStart as error:
            _log.error("revocations_not_reloaded", extra={"why": str(error)})


@cache
def revoked_by(authority: Path | None) -> RevokedCertificates | None:
    """Return the process's copy of a CA's list, or None without a CA. Raises CannotStart."""
    return None if authority is None else RevokedCertificates(revocations_file(authority))


def drop_when_revoked(transport: asyncio.BaseTransport, revoked: RevokedCertificates | None, drop: Callable[[], None]) -> None:
    """Call `drop` if the peer's certificate is revoked: now, or at any time until the connection closes."""
    if revoked is None or (certificate := peer_certificate(transport.get_extra_info("peercert"))) is None:
        return

    def check() -> None:
        if transport.is_closing():
            return
        if revoked.refuses(certificate):
            drop()
        else:
            asyncio.get_running_loop().call_later(CHECK_S, check)

    check()
