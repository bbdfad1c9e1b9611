"""The speeds and sizes of a simulated batching server."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

BATCHING_SLOTS: Final = 64


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchingServer:
    """The server that a worker runs for each loaded model. The defaults are a roofline estimate for an 8B model on an 80 GB GPU.

    - `cache_tokens`: the KV cache, which holds the running requests and the prefixes of earlier ones.
    - `chunk_tokens`: the most prompt tokens that one step prefills.
    - `step_s`: the fixed time of a step. `token_s`: the time of each token that it computes.
    - `attend_s`, `read_s`: the further time per token of context, for a prefilled and for a decoded token.
    - `slowness` multiplies all of these times.
    """

    cache_tokens: int = 430_000
    chunk_tokens: int = 8192
    step_s: float = 0.006
    token_s: float = 2.5e-5
    attend_s: float = 1e-9
    read_s: float = 4.9e-8
    slowness: float = 1.0
