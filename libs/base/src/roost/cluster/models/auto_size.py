"""What a worker has chosen for a vLLM or SGLang server whose entry leaves it open."""

from typing import Final, NamedTuple

# The space that a response without a limit is sure of, and that of a model which reasons.
RESPONSE_TOKENS: Final = 16_384
REASONING_TOKENS: Final = 32_768


class AutoSize(NamedTuple):
    """The memory of a server without a `size`, on a worker whose models must share.

    - `cache_tokens`: the KV cache that it is expected to get.
    - `size_bytes`: the `size` that it runs with, or 0 for whole GPUs or the whole RAM budget. `buffer_bytes` of that are for activations.
    - `gpus`: how many it runs on.
    - `context_limit`: the longest context that the model supports, or the one that its entry fixes.
    - `reachable_tokens`: the context that it is expected to have at its largest.
    - `response_tokens`: the space that a response without a limit is sure of.
    """

    cache_tokens: int
    size_bytes: int
    buffer_bytes: int
    gpus: int
    context_limit: int
    reachable_tokens: int
    response_tokens: int
