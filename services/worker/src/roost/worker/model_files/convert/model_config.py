"""Parse and validate values in a model's JSON config files, for its conversion to GGUF."""

import json
import sys
from typing import Final

from roost.cluster.values import Table

MAX_INT: Final = 2**32 - 1  # GGUF stores dimensions in 32 bits


class UnsupportedModel(Exception):
    """The model cannot be converted to GGUF. The message gives the reason as a verb phrase, such as "is quantized already"."""


def parse_json_object(text: str, name: str) -> Table:
    """Parse `text`, the content of the file `name`, as a JSON object. Raises UnsupportedModel."""
    try:
        found = json.loads(text)
    except ValueError as error:
        raise UnsupportedModel(f"has a {name} that is not valid JSON: {error}") from error
    if not isinstance(found, dict):
        raise UnsupportedModel(f"has a {name} that is not a JSON object")
    return found


def positive_int(config: Table, key: str, default: int | None = None, *, most: int = MAX_INT) -> int:
    """Return `config[key]` as a positive integer. Raises UnsupportedModel if it is invalid, or missing without a default."""
    value = config.get(key)
    if value is None:
        value = default
    if not isinstance(value, int) or not 1 <= value <= most:
        raise UnsupportedModel(f"has {key} = {value!r:.80}, which must be a positive integer up to {most}")
    return value


def positive_float(config: Table, key: str, default: float) -> float:
    """Return `config[key]` as a positive float, or `default` if it is missing. Raises UnsupportedModel if it is invalid."""
    value = config.get(key, default)
    if not isinstance(value, int | float) or not sys.float_info.min <= value <= sys.float_info.max:
        raise UnsupportedModel(f"has {key} = {value!r:.80}, which must be a positive number")
    return float(value)
