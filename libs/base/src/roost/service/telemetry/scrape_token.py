"""The bearer token with which Prometheus reads every metric. It grants nothing else, so it may travel in plaintext."""

from __future__ import annotations

import hmac
import os
import secrets
import tempfile
from contextlib import suppress
from pathlib import Path

from roost.service.auth.callers import parse_bearer_token
from roost.service.files import PRIVATE_FOLDER, check_private, make_folder
from roost.service.process.startup import CannotStart


class ScrapeToken:
    """The token in a file, which is read for each scrape, so that it can be replaced at any time."""

    def __init__(self, path: Path) -> None:
        """Write a new token if the file is missing. Raises CannotStart."""
        self._path = path
        try:
            if not path.exists():
                _create(path)
            check_private(path, "the metrics token file")
            if not path.read_bytes().strip():
                raise CannotStart(f"the metrics token file {path} is empty; delete it to get a new token")
        except OSError as error:
            raise CannotStart(f"the metrics token file {path} cannot be used: {error.strerror}; see --metrics-token-file") from error

    def is_in(self, authorization: str) -> bool:
        """Return whether an Authorization header has the token."""
        given = parse_bearer_token(authorization).encode()
        try:
            return bool(given) and hmac.compare_digest(given, self._path.read_bytes().strip())
        except OSError:
            return False


def _create(path: Path) -> None:
    make_folder(path.parent, PRIVATE_FOLDER)
    with tempfile.NamedTemporaryFile("w", dir=path.parent, prefix=f".{path.name}.", encoding="ascii") as file:
        file.write(f"{secrets.token_urlsafe(32)}\n")
        file.flush()
        os.fsync(file.fileno())
        with suppress(FileExistsError):  # of processes that share the file, the first wins
            os.link(file.name, path)
