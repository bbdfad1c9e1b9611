"""The placement rules, and the switches that turn them off. `bench/placement/bench_ablation.py` measures each rule."""

from collections.abc import Mapping
from typing import Final

RULES: Final[Mapping[str, str]] = frozendict(
    {
        # Order the queue.
        "starvation-deadline": "Load a model once its requests have queued too long, even if that evicts a model in demand.",
        # Price the workers.
        "crowding-cost": "Avoid loading a model on a busy worker, where its requests would compete for slots.",
        "backlog-cost": "Swap models less often when queues are long, because slots sit idle during a swap.",
        "replacement-cost": "Put a model's first replica before another's spare one, and a tenant with less memory before one with more.",
        "free-memory-first": "Until a request's run time has been measured, prefer to load models where nothing is evicted.",
        "prefix-affinity": "Count the prefill that a worker saves with the conversation's KV cache: in a slot, saved, or on a peer.",
        # Bind or wait.
        "late-binding": "Keep a request in the scheduler's queue until a worker can start it soon.",
        "prefetch": "Send a busy worker its next requests early, so that its slots do not idle.",
        "load-deferral": "Postpone a model load until its requests' total wait equals the delay that its evictions would cause.",
        "agent-turn": "Count an agent's unfinished task in that delay, for at most 4 load times.",
        # Replicate.
        "work-replica": "Add a replica when the delay that it would remove from a model's batches outweighs its load and its evictions.",
        "queue-replica": "Add a replica when one request's expected wait exceeds the load time plus the delay to other requests.",
        "spare-replica": "Add a replica in memory that no other model needs, once a model's requests have queued long enough.",
        "burst-replica": "Add a replica while a burst of requests waits for a model's first load, if all models fit on a worker.",
        "headroom-replica": "Add a replica in free memory before requests queue, when a model's workers are nearly out of slots.",
        "housing": "Replace a quiet model with a replica of a busy one, when memory is full and workers are unevenly busy.",
        "migration": "Move running streams to other replicas, to free memory for a model that is not loaded anywhere.",
        # Sidecars, which schedule independently from stale state.
        "rerouting": "Let a sidecar move requests queued at its own worker to a worker that can start them sooner.",
        # Tenants.
        "tenant-binding": "With tenants, keep workers' own queues short, so that one tenant's requests cannot block another's.",
        "tenant-replicas": "Do not let the long queue of a tenant over its fair share justify replicas that evict other models.",
        "tenant-deadline": "Load a quiet tenant's model at once during another's burst, and never count a moving queue as starved.",
        "tenant-housing": "With tenants, never rebalance by evicting the last replica of a model that has a worker to itself.",
    }
)
"""What each rule does, by name."""


class RuleSwitches:
    """Enables and disables the scheduler's placement rules by name, and records in `fired` which rules have been used.

    A rule affects a decision only after `apply` returns True for it, so disabling a rule that never fired changes nothing.
    """

    def __init__(self, disabled: frozenset[str] = frozenset()) -> None:
        self._disabled = disabled
        self.fired: set[str] = set()

    def apply(self, rule: str) -> bool:
        """Return whether the named scheduling rule is enabled and, if it is, record that the rule was used.

        Call this only when the rule would otherwise take effect, so that the usage record is accurate.
        """
        if rule in self._disabled:
            return False
        self.fired.add(rule)
        return True

    def charge(self, rule: str, seconds: float) -> float:
        """Return the `seconds` that a rule adds to a price, or 0.0 if it is disabled."""
        return seconds if seconds and self.apply(rule) else 0.0
