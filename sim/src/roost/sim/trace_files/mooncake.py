"""Parse requests in Mooncake's format, and in those that borrow its field names.

Mooncake's `timestamp` is in milliseconds, but Alibaba's Bailian traces and many logs have seconds there. Unix times show their unit, and
`hash_ids` show Mooncake's own format, unless the rate speaks against it. Others must name the field `timestamp_ms` or `timestamp_s`.
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice
from typing import Final

from roost.sim.prefix_trace import TracedRequest
from roost.sim.prefixes import BlockIds
from roost.sim.trace_files.cells import model_name
from roost.sim.trace_files.json_fields import JsonFields
from roost.sim.trace_files.table import UnreadableTrace

BLOCK_TOKENS: Final = 512
NO_BLOCKS: Final = BlockIds((), BLOCK_TOKENS)
SAMPLE_ROWS: Final = 100  # from which the unit is inferred
MS_PER_S: Final = 1000.0
MAX_TIMESTAMP: Final = 1e13  # above any Unix time in milliseconds, and below one in microseconds
UNIX_SECONDS: Final = (1.5e9, 2.2e9)  # from 2017 to 2039
# These are in the file's own unit. A mean gap of 10 is 100 requests a second in milliseconds, and 6 a minute in seconds.
DOUBTFUL_GAP: Final = 10.0
MAX_DOUBTFUL_SPAN: Final = 100_000.0  # more than a day in seconds
_STATED_UNITS: Final = {"timestamp_ms": MS_PER_S, "timestamp_s": 1.0}


def read_requests(objects: Iterator[JsonFields], *, with_blocks: bool) -> Iterator[tuple[int, TracedRequest]]:
    """Yield each request with its line number. One without ids has NO_BLOCKS, and its model may be "". Raises UnreadableTrace."""
    sample = list(islice(objects, SAMPLE_ROWS))
    clock = _TraceClock(sample)
    for fields in chain(sample, objects):
        arrival_s = clock.arrival_s(fields)
        model = _model(fields)
        prompt_tokens = fields.count("input_length")
        output_tokens = fields.count("output_length")
        blocks = _blocks(fields, prompt_tokens) if with_blocks and fields.has("hash_ids") else NO_BLOCKS
        yield fields.line, TracedRequest(model, prompt_tokens, output_tokens, blocks, arrival_s)
    clock.check()


def _blocks(fields: JsonFields, prompt_tokens: int) -> BlockIds:
    """Read a row's ids. A `block_size` that does not fit them is ignored, as earlier releases ignored any."""
    with suppress(UnreadableTrace):
        block_tokens = fields.count("block_size") if fields.has("block_size") else BLOCK_TOKENS
        if block_tokens not in (0, BLOCK_TOKENS):
            return fields.blocks(prompt_tokens, block_tokens).scoped(f"blocks of {block_tokens}")
    return fields.blocks(prompt_tokens, BLOCK_TOKENS)


def _model(fields: JsonFields) -> str:
    """Read a row's model. A value that is no name is ignored, as earlier releases ignored any."""
    text = fields.text("model")
    with suppress(ValueError):
        return "" if not text or text.startswith(("{", "[")) else model_name(text)
    return ""


class _TraceClock:
    """Reads one file's arrival times, and keeps the range of those that state no unit."""

    def __init__(self, sample: Sequence[JsonFields]) -> None:
        numbers = [number for fields in sample if (number := fields.number_or_none("timestamp")) is not None]
        self._has_fractions = any(not round(number, 6).is_integer() for number in numbers)
        # A Bailian trace that was converted to milliseconds has no fractions.
        is_bailian = self._has_fractions and sample[0].has("parent_chat_id")
        is_unix = bool(numbers) and all(UNIX_SECONDS[0] <= number < UNIX_SECONDS[1] for number in numbers)
        self._is_in_seconds = is_bailian or is_unix
        self._first: JsonFields | None = None
        self._has_ids = False
        self._count = 0
        self._earliest = math.inf
        self._latest = -math.inf

    def arrival_s(self, fields: JsonFields) -> float:
        name = next(filter(fields.has, _STATED_UNITS), "timestamp")
        if not fields.has(name) and (fields.has("delay") or fields.has("session_id")):
            # Tools also disagree on whether a later turn's input_length includes the earlier turns.
            cause = "a session's delay counts from the end of a response, so it gives no arrival time"
            raise fields.error(name, f"is missing, and {cause}; give every row a timestamp, or write conversations with think_time")
        number = fields.number_or_none(name)
        if number is None:
            return fields.seconds(name)  # a date, a duration, or a number with its unit
        if not 0 <= number < MAX_TIMESTAMP:
            raise fields.error(name, f"{fields.text(name):.80} must be from 0 to {MAX_TIMESTAMP:g}; convert a finer unit to milliseconds")
        if name in _STATED_UNITS:
            return number / _STATED_UNITS[name]
        self._first = self._first or fields
        self._has_ids = self._has_ids or fields.has("hash_ids")
        self._count += 1
        self._earliest = min(self._earliest, number)
        self._latest = max(self._latest, number)
        return number if self._is_in_seconds else number / MS_PER_S

    def check(self) -> None:
        """Raise UnreadableTrace if the times that were read may have the other unit."""
        span = self._latest - self._earliest
        if self._first is None or not span or self._is_in_seconds or self._earliest >= UNIX_SECONDS[0] * MS_PER_S:
            return
        if not self._has_ids or self._is_too_dense(span):
            doubt = f"the {self._count:,} requests take {span:g} s if it is in seconds, and {span / MS_PER_S:g} s if in milliseconds"
            raise self._first.error("timestamp", f"states no unit: {doubt}; rename it to timestamp_s or timestamp_ms")

    def _is_too_dense(self, span: float) -> bool:
        """Return whether the times look like seconds, although the rows have Mooncake's ids."""
        mean_gap = span / (self._count - 1)
        if self._has_fractions:
            return mean_gap < DOUBTFUL_GAP and span < MAX_DOUBTFUL_SPAN
        # A burst is often written as 0, 1, 2 and so on, or within a few milliseconds.
        return mean_gap < 1 and DOUBTFUL_GAP <= span < MAX_DOUBTFUL_SPAN
