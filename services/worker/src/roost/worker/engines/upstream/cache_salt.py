"""Give each owner its own prefix cache on vLLM and SGLang, which share cached tokens only among requests with one `cache_salt`. No IO."""

import hashlib
from collections.abc import Callable, Mapping
from typing import Final

from roost.relay.routes import ModelIn, Route, Task

SALT: Final = "cache_salt"
# A client's own fields that select a cache. Some SGLang versions append `extra_key` to the salt, so it could spell another owner's.
_CLIENT_FIELDS: Final = (SALT, "extra_key")


def salt_fields(route: Route, owner: str, client_field: Callable[[str], object], scope: str = "") -> Mapping[str, object]:
    """Return the fields to replace in a request. `client_field` returns what the client has sent under a name, or None.

    The client's own salt divides its owner's cache further. So does `scope`, the server's `cache_scope`. A request with none of them
    stays as it is.
    """
    if route.model_in is not ModelIn.JSON or route.task is Task.TOKENIZE:
        return {}
    own = {name: value for name in _CLIENT_FIELDS if (value := client_field(name)) is not None}
    if not (owner or own or scope):
        return {}
    parts = (owner, own, scope) if scope else (owner, own)
    return {**dict.fromkeys(own), SALT: hashlib.sha256(ascii(parts).encode()).hexdigest()}  # servers reject @ and / in a salt
