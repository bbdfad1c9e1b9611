"""A bearer token that a service makes for itself: the one for Prometheus, or the one in the console's sign-in link."""

import hmac
import secrets
from pathlib import Path

from roost.infra.auth.callers import parse_bearer_token
from roost.infra.files import check_private, create_private
from roost.infra.process.startup import CannotStart


class TokenFile:
    """The token in a file, which is read for each request, so that it can be replaced at any time."""

    def __init__(self, path: Path) -> None:
        """Write a new token if the file is missing. Raises CannotStart."""
        self._path = path
        try:
            create_private(path, secrets.token_urlsafe(32))
            check_private(path, "the token file")
            if not self.read():
                raise CannotStart(f"the token file {path} is empty; delete it to get a new token")
        except OSError as error:
            raise CannotStart(f"the token file {path} cannot be used: {error.strerror}") from error

    def read(self) -> bytes:
        """Return the token. Raises OSError."""
        return self._path.read_bytes().strip()

    def is_in(self, authorization: str) -> bool:
        """Return whether an Authorization header has the token."""
        given = parse_bearer_token(authorization).encode()
        try:
            return bool(given) and hmac.compare_digest(given, self.read())
        except OSError:
            return False
