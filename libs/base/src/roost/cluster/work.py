"""What a worker reports about the work on one model's server: what it holds now, how fast it is, and what its requests are like."""

import math
from typing import Final, NamedTuple

from roost.cluster.errors import InvalidField

MAX_NUMBER: Final = 1e12  # far above any count of tokens or seconds, and low enough that no product overflows
MAX_COUNTED_REQUESTS: Final = 20  # a typical request that rests on this many has full weight
# Until a server has shown how context slows it, these are the contexts that double its times. They are those of an 8B model.
PREFILL_DOUBLING_TOKENS: Final = 50_000
DECODE_DOUBLING_TOKENS: Final = 120_000
MIN_TOKEN_BYTES: Final = 0.25  # a large picture's, which counts as 2 KB
MIN_REQUEST_TOKENS: Final = 4000  # that each further request in a batch counts as, so that short ones show their cost too


def read_tokens(requests: float, batch_tokens: float) -> float:
    """Return the size of a batch, in the unit of `ServerSpeeds.read_s`."""
    return max(batch_tokens, MIN_REQUEST_TOKENS * (requests - 1.0))


class ModelWork(NamedTuple):
    """The work on a loaded model's server.

    - `prefill_s`: the time until every request in the server has its first token, with any wait inside the server.
    - `batch_tokens`: the prompt tokens of those requests, and of the ones that decode.
    - `cache_tokens`: the capacity of a KV cache that the server owns; 0 if unknown, or if the worker manages it.
    - `conversations`: the running requests, and the resting conversations. Each of those counts less the longer it has rested.
    - `conversation_tokens`: their lengths without shared prefixes, weighted alike.
    - `parallel_share`: how far requests run side by side without delaying each other; 1 for a provider. `prefill_s` allows for it.
    - `confirmed_wait_s`: the longest recent wait in the server that was both predicted and observed.
    """

    prefill_s: float = 0.0
    batch_tokens: int = 0
    cache_tokens: int = 0
    conversations: float = 0.0
    conversation_tokens: int = 0
    parallel_share: float = 0.0
    confirmed_wait_s: float = 0.0


class ServerSpeeds(NamedTuple):
    """A server's measured speeds. Either pair is 0.0 until it has been measured.

    - `token_s`: the time to prefill a token. `attend_s`: the further time for each token before it.
    - `step_s`: the time of a decode step. `read_s`: the further time for each token in the batch.
    """

    token_s: float = 0.0
    attend_s: float = 0.0
    step_s: float = 0.0
    read_s: float = 0.0

    def prefill_s(self, start: float, end: float) -> float:
        """Return the time to prefill a prompt from token `start` to token `end`."""
        return (end - start) * (self.token_s + self.attend_s * (start + end) / 2)

    def decode_s(self, requests: float, batch_tokens: float) -> float:
        """Return the time of a step that decodes one token for each of `requests`."""
        if requests <= 1:
            return self.step_s + self.read_s * batch_tokens
        return self.step_s + self.token_s * (requests - 1) + self.read_s * read_tokens(requests, batch_tokens)


class TypicalRequest(NamedTuple):
    """The means over a model's recent `requests`, which are counted up to MAX_COUNTED_REQUESTS.

    `new_tokens` of the prompt were not expected in the cache. `return_share` of the requests continued a conversation, and added
    `turn_tokens` to it. A prompt has `token_bytes` for each token; 0.0 if that is not known.
    """

    requests: int = 0
    prompt_tokens: float = 0.0
    new_tokens: float = 0.0
    answer_tokens: float = 0.0
    return_share: float = 0.0
    turn_tokens: float = 0.0
    token_bytes: float = 0.0


NO_WORK: Final = ModelWork()
UNMEASURED_SPEEDS: Final = ServerSpeeds()


def checked[T: (ModelWork, ServerSpeeds, TypicalRequest)](numbers: T, field: str) -> T:
    """Return numbers that have come from another process. Raises InvalidField."""
    if not (0 <= min(numbers) <= max(numbers) <= MAX_NUMBER and math.isfinite(sum(numbers))):
        raise InvalidField(field, f"each number must be 0-{MAX_NUMBER:g} (got {tuple(numbers)})")
    return numbers
