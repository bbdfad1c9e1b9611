"""Interpret the `priority` field of a forwarded request, which both Roost and the model server may schedule by.

0-9 is Roost's scale, highest first. Any other whole number is on the model server's own scale, and only the server reads it.
"""

from collections.abc import Mapping

from roost.cluster.names import PRIORITIES


def scheduled_priority(priority: int) -> int:
    """Return the priority with which Roost queues a forwarded request."""
    return priority if 0 <= priority < PRIORITIES else 0


def lowest_first_fields(priority: int) -> Mapping[str, object]:
    """Return the request fields that keep Roost's order on a server that serves the lowest priority first, as vLLM does."""
    return {"priority": -priority} if scheduled_priority(priority) else {}
