"""The secret that a caller shows with every call, read from a file of its own."""

from __future__ import annotations

import contextlib
from pathlib import Path

import grpc

from roost.cluster.encodings import decoded
from roost.service.private_files import check_private
from roost.service.process.startup import CannotStart


class BearerToken(grpc.AuthMetadataPlugin):
    """State: the token as it was last read. One that is replaced counts from the next call on."""

    def __init__(self, path: Path) -> None:
        """Raises CannotStart if it cannot be read, or by others, too."""
        self._path = path
        self._token, self._seen = _read(path)

    def __call__(self, context: grpc.AuthMetadataContext, callback: grpc.AuthMetadataPluginCallback) -> None:
        """Shows it with one of gRPC's own calls."""
        del context  # every server that is called hears the same
        callback(self.metadata(), None)

    def metadata(self) -> tuple[tuple[str, str], ...]:
        """What goes with a call."""
        with contextlib.suppress(CannotStart, OSError):  # the old one may still do
            if self._path.stat().st_mtime_ns != self._seen:
                self._token, self._seen = _read(self._path)
        return (("authorization", f"Bearer {self._token}"),)


def _read(path: Path) -> tuple[str, int]:
    try:
        check_private(path, "token file")
        found, token = path.stat(), decoded(path.read_bytes()).strip()
    except (OSError, UnicodeDecodeError) as error:
        raise CannotStart(f"token file {path} cannot be read: {getattr(error, 'strerror', None) or error}") from error
    if not (token.isascii() and token.isprintable()) or len(token.split()) != 1:
        raise CannotStart(f"token file {path} must hold one token and nothing else")
    return token, found.st_mtime_ns
