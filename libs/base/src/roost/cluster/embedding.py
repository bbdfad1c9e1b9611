"""A validated embedding request, as passed from clients to engines."""

from dataclasses import dataclass
from typing import Final

from roost.cluster.chat import Prompt
from roost.cluster.errors import InvalidField
from roost.cluster.limits import MAX_PROMPT_BYTES

MAX_INPUTS: Final = 2048  # the OpenAI API's limit
MAX_DIMENSIONS: Final = 65_536  # more than any model has


@dataclass(frozen=True, slots=True)
class Embedding:
    """The strings to embed. `dimensions` shortens each vector if the model supports that; 0 keeps all. Raises InvalidField."""

    inputs: tuple[str, ...]
    dimensions: int = 0
    owner: str = ""  # set by a worker: whose prefix cache the model's server may use

    @property
    def input_bytes(self) -> int:
        """The size of the strings together."""
        return sum([len(each.encode("utf-8", "replace")) for each in self.inputs])

    def __post_init__(self) -> None:
        if not 1 <= len(self.inputs) <= MAX_INPUTS:
            raise InvalidField("input", f"must have 1-{MAX_INPUTS} strings (got {len(self.inputs)})")
        if not all(self.inputs):
            raise InvalidField("input", "must not contain an empty string")
        if not 0 <= self.dimensions <= MAX_DIMENSIONS:
            raise InvalidField("dimensions", f"must be 1-{MAX_DIMENSIONS}, or 0 for all (got {self.dimensions})")
        size_bytes = sum(len(text) for text in self.inputs)
        if size_bytes <= MAX_PROMPT_BYTES:
            size_bytes = sum(len(text.encode("utf-8", "replace")) for text in self.inputs)
        if size_bytes > MAX_PROMPT_BYTES:
            raise InvalidField("input", f"is at least {size_bytes} bytes; at most {MAX_PROMPT_BYTES} (8 MiB) are allowed")


Input = Prompt | Embedding
