"""Price where a conversation's KV cache is, and move a request to the worker where that saves the most time.

| where the cache is        | the request pays for its known tokens |
| in a slot of the worker   | nothing                               |
| kept in the worker's RAM  | nothing, also after a model load      |
| saved on the worker       | a restore, also after a model load    |
| saved on another worker   | a copy, then a restore                |
| nowhere                   | their prefill                         |

Two rules protect load balance. A request queues for a cache no longer than the cache saves. And a prefix that many conversations branch
from, such as a system prompt, is sent to further replicas, because its prefill there is paid once and serves all later ones.
"""

from __future__ import annotations

import math
import zlib
from dataclasses import replace
from typing import Final

from roost.cluster.prefix import MIN_SAVED_TOKENS, SAVED_FOR_S
from roost.cluster.worker_state import ModelTiming
from roost.placement.cost.costs import CostModel
from roost.placement.decision import CachedPrompt, Cost
from roost.placement.plans.background import owner_of
from roost.placement.policies.choice import Best, Considered
from roost.placement.request import PlacementRequest
from roost.placement.state.candidate import Candidate
from roost.placement.state.fleet import Fleet
from roost.placement.state.prefixes import MAX_HOLDERS, PrefixIndex, PrefixMatch, Rewind, Visit

RESTORE_BYTES_PER_S: Final = 1e9
COPY_SETUP_S: Final = 0.02  # a call to the peer, whatever the size
# A prefix on n replicas goes to one more after this many times n² conversations, so the share that pay its prefill keeps falling.
BRANCHES_PER_REPLICA: Final = 4
LOAD_SLACK: Final = 4.0  # a model that is ready within this many load times of a cold request is taken to be that request's load
CROWD_REQUESTS: Final = 4  # a worker is crowded with this many requests beyond twice those of the least busy replica


class CacheLocations:
    """Where one request's prompt is cached. `in_slot`, `in_ram` and `saved` give tokens by worker, which may be in several."""

    def __init__(self, match: PrefixMatch) -> None:
        self.match = match
        self.in_slot: dict[str, int] = {}
        self.in_ram: dict[str, int] = {}
        self.saved: dict[str, int] = {}
        self.token_s = 0.0  # prefill time per token; 0.0 if no worker has measured it
        self.kv_token_bytes = 0

    def on(self, candidate: Candidate) -> CachedPrompt | None:
        """Return the cheapest way for the worker to get the prompt's known tokens, or None if that is their prefill."""
        node_id = candidate.node_id
        tokens = self.in_slot.get(node_id, 0)
        best = CachedPrompt(tokens, tokens * self.token_s)
        if (tokens := self.in_ram.get(node_id, 0)) > best.tokens:
            best = CachedPrompt(tokens, tokens * self.token_s, is_saved=True)
        restored_s = self.token_s - self.kv_token_bytes / RESTORE_BYTES_PER_S  # saved per token
        copied_s = restored_s - self.kv_token_bytes / candidate.state.fetch_rates.peer_bytes_per_s
        for holder, tokens in self.saved.items():
            saved_s = tokens * restored_s if holder == node_id else tokens * copied_s - COPY_SETUP_S
            if saved_s > best.saved_s:
                best = CachedPrompt(tokens, saved_s, is_saved=True, peer="" if holder == node_id else holder)
        return best if best.saved_s > 0 else None

    def saved_s(self, candidate: Candidate) -> float:
        """Return the seconds by which caches shorten the request's TTFT on the worker."""
        cached = self.on(candidate)
        return 0.0 if cached is None else cached.saved_s

    def replicas_to_outgrow(self) -> list[str]:
        """Return the workers that have the longest known prefix in a slot, if it is shared enough to be worth another. Otherwise none."""
        holders = [node_id for node_id, tokens in self.in_slot.items() if tokens == self.match.tokens]
        is_popular = len(holders) < MAX_HOLDERS and self.match.branches + 1 >= BRANCHES_PER_REPLICA * len(holders) ** 2
        return holders if is_popular else []


class Conversations:
    """Tracks which prompts and sessions were sent to which workers, and finds the worker where a request's cache is worth the most."""

    def __init__(self, fleet: Fleet, costs: CostModel) -> None:
        self._fleet = fleet
        self._costs = costs
        self._prefixes = PrefixIndex()

    def record(self, candidate: Candidate, request: PlacementRequest, least_outstanding: int) -> None:
        """Record that the request was sent to the worker. `least_outstanding` is the load of the least busy worker that was compared."""
        model, now = request.model, self._costs.now
        loaded_by = now if model in candidate.ready else now + LOAD_SLACK * self._costs.estimates.full_load_s(candidate, model)
        token_s = self._costs.prompt_token_s(candidate, model)
        visit = Visit(now, loaded_by, candidate.state.epoch, token_s, _kv_token_bytes(candidate, model), request.prefix_bytes)
        self._prefixes.record(request, candidate.node_id, visit, is_crowded=_is_crowded(candidate, least_outstanding))

    def locate(self, request: PlacementRequest, best: Candidate) -> CacheLocations:
        """Return where the request's prompt is probably cached. `best` is the worker that would be chosen without any cache."""
        model, found = request.model, CacheLocations(self._prefixes.lookup(request))
        for node_id, (matched_tokens, visit) in found.match.holders.items():
            holder = self._fleet.get(node_id)
            entry = self._fleet.draining().get(node_id) if holder is None else holder.entry
            timing = None if entry is None else entry.state.timings.get(model)
            tokens = _resumable_tokens(matched_tokens, found.match.rewound.get(node_id), timing)
            if not tokens:
                continue
            is_same_run = entry is not None and entry.state.epoch == visit.epoch
            if is_same_run and holder is not None and _is_in_slot(holder, model, visit):
                found.in_slot[node_id] = tokens
            if timing is not None:
                found.token_s = found.token_s or timing.prompt_token_s
                if is_same_run and timing.keeps_kv_in_ram and self._is_worth_saving(tokens, visit):
                    found.in_ram[node_id] = tokens
            kv_token_bytes = timing.kv_token_bytes if is_same_run and timing is not None else visit.kv_token_bytes
            if not is_same_run:  # its first request may have been sent before the worker had measured anything
                kv_token_bytes, found.token_s = kv_token_bytes or _kv_token_bytes(best, model), found.token_s or visit.token_s
            if kv_token_bytes and self._is_worth_saving(tokens, visit):
                heir = "" if is_same_run or found.saved else self._heir_of(node_id)
                keeper = node_id if is_same_run else heir
                if keeper:
                    found.kv_token_bytes = kv_token_bytes
                    found.saved.setdefault(keeper, tokens)
        found.token_s = found.token_s or self._costs.prompt_token_s(best, model)
        return found

    def _is_worth_saving(self, tokens: int, visit: Visit) -> bool:
        return tokens >= MIN_SAVED_TOKENS and self._costs.now - visit.sent_at < SAVED_FOR_S

    def _heir_of(self, node_id: str) -> str:
        """Return the worker to which this one sent its saved conversations, if it shut down gracefully."""
        return owner_of(node_id, [each.node_id for each in self._fleet.candidates() if each.node_id != node_id])

    def best(self, request: PlacementRequest, found: CacheLocations, considered: Considered, best: Best, weight: float) -> Best:
        """Return the worker with the lowest cost once caches are counted: `best`, or one that has the conversation.

        A cache never adds a model load, but it does decide where a needed one happens. `weight` requests wait for that load.
        """
        model, first = request.model, best[0]
        is_load = not first.has_or_loads(model)
        least = (_weighted_s(best[1], weight) - found.saved_s(first), first.outstanding)
        for node_id in {**found.in_slot, **found.in_ram, **found.saved}:
            holder = self._fleet.get(node_id)
            if holder is None or holder is first or node_id in request.excluded:
                continue
            if holder.has_or_loads(model):
                if model in first.ready and model not in holder.ready:
                    continue
            elif not is_load or holder.group not in self._fleet.groups_for(model):
                continue
            saved_s = found.saved_s(holder)
            cost, _ = considered[holder] = self._costs.of(holder, request)
            key = (_weighted_s(cost, weight) - saved_s, holder.outstanding)
            if cost.queue_s <= saved_s and key < least:
                best, least = (holder, cost), key
        return best

    def by_session(self, request: PlacementRequest, found: CacheLocations, considered: Considered, best: Best, idlest: Candidate) -> Best:
        """Return the replica of the request's session if it is as good as `best`, else `best`.

        A session stays on its last replica. A new one is hashed to a replica, so that schedulers agree without sharing anything.
        """
        replicas = self._fleet.ready_on(request.model)
        last = replicas.get(self._prefixes.worker_of_session(request))
        replica = last or max(replicas.values(), key=lambda each: _rendezvous(request.session, each.node_id), default=None)
        if replica is None or replica is best[0] or replica.node_id in request.excluded or _is_crowded(replica, idlest.outstanding):
            return best
        is_only_shared = last is not None and found.match.branches > 0  # the session's own turns may have passed another scheduler
        if found.saved_s(replica) < found.saved_s(best[0]) and not is_only_shared:
            return best
        cost, _ = considered[replica] = self._costs.of(replica, request)
        return (replica, cost) if cost.queue_s <= best[1].queue_s else best


def with_saving(cost: Cost, cached: CachedPrompt) -> Cost:
    """Return the cost without the prefill that the cache saves."""
    return replace(cost, first_token_s=max(0.0, cost.first_token_s - cached.saved_s))


def _weighted_s(cost: Cost, weight: float) -> float:
    return cost.total_s + (weight - 1.0) * cost.own_s


def _resumable_tokens(matched_tokens: int, rewind: Rewind | None, timing: ModelTiming | None) -> int:
    """Return how much of a matching prefix a model can use. After a rewind, one with checkpoints needs one before the changed turn."""
    if rewind is None or timing is None or not timing.checkpoint_tokens:
        return matched_tokens
    if rewind.is_fork and timing.kv_token_bytes:  # the first request that diverged there has left a saved prefix or a checkpoint
        return matched_tokens
    return max(0, rewind.turn_tokens - timing.checkpoint_tokens)


def _is_in_slot(holder: Candidate, model: str, visit: Visit) -> bool:
    """Return whether the replica that served the visit is still there. A reloaded model has an empty cache."""
    return (
        holder.has_or_loads(model)
        and (model in holder.ready or visit.loaded_by > visit.sent_at)
        and (holder.ready_since.get(model, -math.inf) <= visit.loaded_by)
    )


def _is_crowded(candidate: Candidate, least_outstanding: int) -> bool:
    return candidate.outstanding >= 2 * least_outstanding + CROWD_REQUESTS


def _kv_token_bytes(candidate: Candidate, model: str) -> int:
    timing = candidate.state.timings.get(model)
    return 0 if timing is None else timing.kv_token_bytes


def _rendezvous(session: int, node_id: str) -> int:
    """Return the worker's rank for the session. Much faster than `owner_of`, which matters with many replicas."""
    return (session ^ zlib.crc32(node_id.encode())) * 0x9E3779B97F4A7C15 & 0xFFFFFFFFFFFFFFFF
