"""Read a client's bearer token from a file and attach it to every call."""

import contextlib
from pathlib import Path

import grpc

from roost.cluster.encodings import decoded
from roost.infra.files import check_private
from roost.infra.process.startup import CannotStart


class BearerToken(grpc.AuthMetadataPlugin):
    """Supplies the token from a file. A replaced token is used from the next call on."""

    def __init__(self, path: Path) -> None:
        """Read the token. Raises CannotStart if the file is unreadable or world-readable."""
        self._path = path
        self._token, self._mtime_ns = _read(path)

    def __call__(self, context: grpc.AuthMetadataContext, callback: grpc.AuthMetadataPluginCallback) -> None:
        """Attach the token to a grpcio call."""
        del context  # the token is the same for every server
        callback(self.metadata(), None)

    def metadata(self) -> tuple[tuple[str, str], ...]:
        """Return the `authorization` header, reloading the token if its file has changed."""
        with contextlib.suppress(CannotStart, OSError):  # the previous token may still be valid
            if self._path.stat().st_mtime_ns != self._mtime_ns:
                self._token, self._mtime_ns = _read(self._path)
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
