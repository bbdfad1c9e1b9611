"""Measure the input of a request that has no prompt to hash, so that clients and workers agree on its size."""

from roost.relay.messages import HttpRequest
from roost.relay.routes import Task, find_route


def input_bytes_of(http: HttpRequest) -> int:
    """Return the size of what is to be embedded, ranked or transcribed, or 0 for a generation and for a request that runs no model."""
    found = find_route(http.method, http.path)
    if found is None or found[0].task in (Task.GENERATE, Task.TOKENIZE):
        return 0
    return len(http.body)
