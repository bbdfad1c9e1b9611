"""Read or create an HTTP request's id (X-Request-Id), which identifies it in every log from the client to the model server."""

import secrets

from starlette.types import Scope

from roost.cluster.errors import InvalidField
from roost.cluster.names import check_request_id


def header(scope: Scope, name: bytes) -> str:
    """Return the value of the first header called `name` (given in lower case), or "" if there is none."""
    for key, value in scope["headers"]:
        if key == name:
            return str(value.decode("latin-1"))
    return ""


def request_id_of(scope: Scope) -> str:
    """Return the client's X-Request-Id if it is valid, or else a random id."""
    if (given := header(scope, b"x-request-id")) and given.isprintable():
        try:
            check_request_id(given)
        except InvalidField:
            pass
        else:
            return given
    return secrets.token_hex(16)
