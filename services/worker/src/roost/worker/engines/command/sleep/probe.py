"""Ask a server a short question before a sleep, and again after a wake.

A false alarm costs a start, and kernels may round differently from run to run. So the prompt has only one likely continuation, and
numbers may differ a little. It is too short for a prefix cache's block. A wrong wake gives garbage.
"""

import json
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from roost.worker.engines.managed.control_api import ControlApi, ControlError
from roost.worker.engines.managed.endpoints import ControlCall

TOLERANCE: Final = 0.05  # of a vector's length
MIN_LENGTH: Final = 0.2  # a score near 0 has the noise of a larger one
_TEXT: Final = "1, 2, 3, 4,"
_QUESTIONS: Final[Mapping[str, Mapping[str, object]]] = {
    "/v1/completions": {"prompt": _TEXT, "max_tokens": 4, "temperature": 0, "stream": False},
    "/v1/embeddings": {"input": _TEXT},
    "/v1/rerank": {"query": _TEXT, "documents": [_TEXT]},
    "/classify": {"input": _TEXT},
    "/pooling": {"input": _TEXT},
}
_RESULT_FIELDS: Final = frozenset({"choices", "text", "data", "embedding", "results", "relevance_score", "score", "probs"})


@dataclass(frozen=True, slots=True)
class WakeResult:
    """What a response says, without its ids, times and counts."""

    text: str
    numbers: tuple[float, ...]

    def matches(self, other: WakeResult) -> bool:
        if self.text != other.text or len(self.numbers) != len(other.numbers):
            return False
        return math.dist(self.numbers, other.numbers) <= TOLERANCE * max(MIN_LENGTH, math.hypot(*self.numbers))


@dataclass(frozen=True, slots=True)
class WakeProbe:
    """A request, and its result before the server's first sleep."""

    call: ControlCall
    expected: WakeResult

    async def passes(self, api: ControlApi) -> bool:
        """Return whether the server still gives that result. Raises ControlError."""
        return self.expected.matches(result_of(await api.send(self.call, None)))


async def find_probe(api: ControlApi) -> WakeProbe | None:
    """Return the first question that the server answers, or None, as for a model that takes only audio. Raises ControlError."""
    for path, fields in _QUESTIONS.items():
        call = ControlCall(path, {"model": api.server.model, **fields})
        try:
            result = result_of(await api.send(call, None))
        except ControlError as error:
            if not error.status:
                raise
            continue
        if (result.text or result.numbers) and result.matches(result):  # NaN matches nothing
            return WakeProbe(call, result)
    return None


def result_of(response: str) -> WakeResult:
    """Parse a response's body. One that is not JSON has an empty result."""
    try:
        values = list(_values(json.loads(response)))
    except ValueError, RecursionError:
        values = []
    text = "".join(value for value in values if isinstance(value, str))
    return WakeResult(text, tuple(value for value in values if isinstance(value, int | float)))


def _values(node: object) -> Iterator[object]:
    if isinstance(node, dict):
        for name in sorted(node.keys() & _RESULT_FIELDS):
            yield from _values(node[name])
    elif isinstance(node, list):
        for each in node:
            yield from _values(each)
    else:
        yield node
