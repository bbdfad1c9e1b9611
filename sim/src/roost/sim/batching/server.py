"""The speeds and sizes of a simulated batching server."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

BATCHING_SLOTS: Final = 64


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchingServer:
    """The server that a worker runs for each loaded model. The defaults are a roofline estimate for an 8B model on an 80 GB GPU.

    - `cache_tokens`: the KV cache, which holds the running requests and the prefixes of earlier ones.
    - `kv_token_bytes`, `fixed_bytes`: if the first is set, the cache is instead what the model's memory leaves beside the second.
    - `chunk_tokens`: the most prompt tokens that one step prefills.
    - `step_s`: the fixed time of a step. `token_s`: the time of each token that it computes.
    - `attend_s`, `read_s`: the further time per token of context, for a prefilled and for a decoded token.
    - `slowness` multiplies all of these times.
    - `reports_cached`: a response says how much of its prompt was cached.
    """

    cache_tokens: int = 430_000
    chunk_tokens: int = 8192
    step_s: float = 0.006
    token_s: float = 2.5e-5
    attend_s: float = 1e-9
    read_s: float = 4.9e-8
    slowness: float = 1.0
    reports_cached: bool = True
    kv_token_bytes: int = 0
    fixed_bytes: int = 0

    def in_memory(self, size_bytes: int) -> BatchingServer:
        """Return the server as it runs with this much memory."""
        if not self.kv_token_bytes:
            return self
        return replace(self, cache_tokens=max(0, size_bytes - self.fixed_bytes) // self.kv_token_bytes)

    def lone_s(self, prompt_tokens: int, cached_tokens: int, output_tokens: int) -> float:
        """Return the time of a request that has the server to itself."""
        new_tokens = max(1, prompt_tokens - cached_tokens)
        prefill_s = math.ceil(new_tokens / self.chunk_tokens) * self.step_s
        prefill_s += new_tokens * (self.token_s + self.attend_s * (prompt_tokens - new_tokens / 2))
        steps = max(0, output_tokens - 1)
        decode_s = steps * (self.step_s + self.token_s + self.read_s * (prompt_tokens + output_tokens / 2))
        return self.slowness * (prefill_s + decode_s)


Servers = Sequence[BatchingServer] | Mapping[str, BatchingServer]  # by worker, or by model
