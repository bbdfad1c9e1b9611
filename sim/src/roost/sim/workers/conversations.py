"""Model where simulated conversations are cached. Every worker saves all of its conversations, and loses them when it restarts."""

from typing import NamedTuple

from roost.cluster.prefix import MIN_SAVED_TOKENS
from roost.scheduler.cost.caches import RESTORE_BYTES_PER_S
from roost.sim.load.request import SimRequest
from roost.worker.core.cache.residency import Residency
from roost.worker.core.published_speeds import KV_BYTES_PER_TOKEN, SimulatedSpeed


class _Cache(NamedTuple):
    tokens: int
    residency_key: int  # the load of the model that has it in a slot


_NOTHING = _Cache(0, -1)


def kv_token_bytes(speed: SimulatedSpeed) -> int:
    """Return the size per token of the model's KV cache."""
    return max(1, round(KV_BYTES_PER_TOKEN * speed.size_bytes))


class SimConversations:
    """The KV caches on all workers of a simulated cluster."""

    def __init__(self) -> None:
        self._caches: dict[str, dict[tuple[str, int], _Cache]] = {}

    def prefill_s(self, node_id: str, req: SimRequest, residency: Residency, speed: SimulatedSpeed, running: int) -> float:
        """Return the time that a turn needs for its prompt, from the best cache that the worker can reach. Its own then has the turn."""
        key, own = (req.model, req.conversation), self._caches.setdefault(node_id, {})
        cache = own.get(key, _NOTHING)
        copy = self._caches.get("" if req.decision is None else req.decision.cache_peer, {}).get(key, _NOTHING)
        own[key] = _Cache(req.prompt_tokens + req.output_tokens, residency.key)
        tokens, ready_s = max(cache.tokens, copy.tokens), 0.0
        if copy.tokens > cache.tokens or cache.residency_key != residency.key:
            tokens = tokens if tokens >= MIN_SAVED_TOKENS else 0
            ready_s = speed.time_scale * tokens * kv_token_bytes(speed) / RESTORE_BYTES_PER_S
            ready_s += speed.kv_transfer_s(tokens) if copy.tokens > cache.tokens else 0.0
        return ready_s + speed.prefill_s(max(1, req.prompt_tokens - tokens), running)

    def forget(self, node_id: str) -> None:
        """Drop the caches of a restarted worker."""
        self._caches.pop(node_id, None)
