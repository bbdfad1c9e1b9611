"""Classify a token's delta: the JSON object with whatever a model server sent besides text."""

from __future__ import annotations

from roost.cluster.chat import json_object
from roost.cluster.errors import InvalidField


def is_plain_text(delta: str) -> bool:
    """Return whether the token adds only text (and its logprobs) to the response, as opposed to a tool call or reasoning.

    Only plain text can be resumed on another worker, because only text is passed to it.
    """
    try:
        return json_object(delta, "delta").keys() <= {"logprobs"}
    except InvalidField:
        return False
