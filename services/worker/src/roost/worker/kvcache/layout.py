"""The size and shape of a llama.cpp server's KV cache."""

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class SlotLayout:
    """How a server was started. A slot is one of its parallel sequences. Sizes are in tokens.

    - `capacity`: of its whole KV cache. `context`: the most that a request can have now, and `context_limit` after a restart.
    - `server_context`: the most that the server itself accepts, if that is more than `context`.
    - `parts`: by how much more than a slot's context the cache must grow, for an old build that divides it among its slots.
    - `state_bytes`: returns the size of a slot's file with a given number of tokens.
    - `draft_tokens`: how much of a restored conversation is computed again, because its file lacks the draft model's cache.
    - `checkpoint_tokens`: the distance between context checkpoints, for a model that can go back only to one of them. Otherwise 0.
    """

    count: int
    capacity: int
    context: int
    context_limit: int
    state_bytes: Callable[[int], int]
    server_context: int = 0
    parts: int = 1
    is_on_gpu: bool = False
    draft_tokens: int = 0
    checkpoint_tokens: int = 0

    @property
    def has_checkpoints(self) -> bool:
        return self.checkpoint_tokens > 0

    @property
    def is_divided(self) -> bool:
        """Whether each slot has a whole context to itself."""
        return self.capacity >= self.count * self.context
