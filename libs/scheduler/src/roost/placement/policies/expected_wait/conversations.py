"""Price where a conversation's KV cache is, and move a request to the worker where that saves the most time.

| where the cache is        | the request pays for its known tokens |
| in a slot of the worker   | nothing                               |
| kept in the worker's RAM  | nothing, also after a model load      |
| saved on the worker       | a restore, also after a model load    |
| saved on another worker   | a copy, then a restore                |
| nowhere                   | their prefill                         |

Workers report the conversations that they hold. The scheduler's own recent decisions (`PrefixIndex`) add what is not in a report.

Two rules protect load balance. A request queues for a cache no longer than the cache saves. And a prefix that many conversations branch
from, such as a system prompt, is sent to further replicas, because its prefill there is paid once and serves all later ones.
"""

from __future__ import annotations

import math
import zlib
from dataclasses import replace
from itertools import islice
from typing import Final

from roost.cluster.conversations import ConversationMatch, hash_tenant, is_next_turn, mark_of
from roost.cluster.prefix import COPY_SHARE, MIN_COPY_S, MIN_SAVED_TOKENS, SAVED_FOR_S, TOKEN_BYTES, PromptHashes
from roost.cluster.worker_state import ModelTiming, WorkerState
from roost.placement.cost.costs import CostModel
from roost.placement.decision import CachedPrompt, Cost
from roost.placement.policies.choice import Best, Considered
from roost.placement.request import PlacementRequest
from roost.placement.state.candidate import Candidate
from roost.placement.state.fleet import Fleet
from roost.placement.state.prefixes import MAX_HOLDERS, PrefixIndex, PrefixMatch, Rewind, Visit

RESTORE_BYTES_PER_S: Final = 1e9
COPY_SETUP_S: Final = 0.02  # a call to the peer, whatever the size
FAST_COPY_BYTES_PER_S: Final = 1.25e9  # 10 Gbit/s; a worker tries any copy that would pay at this rate, until it has measured its own
# A prefix on n replicas goes to one more after this many times n² conversations, so the share that pay its prefill keeps falling.
BRANCHES_PER_REPLICA: Final = 4
LOAD_SLACK: Final = 4.0  # a model that is ready within this many load times of a cold request is taken to be that request's load
CROWD_REQUESTS: Final = 4  # a worker is crowded with this many requests beyond twice those of the least busy replica
FAST_TOKEN_S: Final = 1e-4  # a GPU's prefill, which is the least that a cache saves
_UNMEASURED: Final = ModelTiming()


class CacheLocations:
    """Where one request's prompt is cached. `in_slot`, `in_ram` and `saved` give tokens by worker, which may be in several."""

    def __init__(self, match: PrefixMatch) -> None:
        self.match = match
        self.reported: dict[str, ConversationMatch] = {}  # each worker's best match
        self.in_slot: dict[str, int] = {}
        self.in_ram: dict[str, int] = {}
        self.saved: dict[str, int] = {}
        self.token_s = 0.0  # prefill time per token; 0.0 if no worker has measured it
        self.kv_token_bytes = 0

    def add(self, node_id: str, tokens: int, timing: ModelTiming, *, is_in_slot: bool, is_kept: bool) -> None:
        """Record that a worker has `tokens` of the prompt. With `is_kept`, they outlast their slot where the server allows it."""
        if tokens <= 0:
            return
        self.token_s = self.token_s or timing.prompt_token_s
        if is_in_slot:
            self.in_slot[node_id] = max(tokens, self.in_slot.get(node_id, 0))
        if is_kept and timing.keeps_kv_in_ram:
            self.in_ram[node_id] = max(tokens, self.in_ram.get(node_id, 0))
        if is_kept and timing.kv_token_bytes:
            self.kv_token_bytes = timing.kv_token_bytes
            self.saved[node_id] = max(tokens, self.saved.get(node_id, 0))

    def on(self, candidate: Candidate) -> CachedPrompt | None:
        """Return the cheapest way for the worker to get the prompt's known tokens, or None if that is their prefill."""
        node_id = candidate.node_id
        tokens = self.in_slot.get(node_id, 0)
        best = CachedPrompt(tokens, tokens * self.token_s)
        if (tokens := self.in_ram.get(node_id, 0)) > best.tokens:
            best = CachedPrompt(tokens, tokens * self.token_s, is_saved=True)
        restored_s = self.token_s - self.kv_token_bytes / RESTORE_BYTES_PER_S  # saved per token
        for holder, tokens in self.saved.items():
            saved_s = tokens * restored_s
            if holder != node_id:
                saved_s = saved_s - self._copy_s(tokens, candidate.state)
            if saved_s > best.saved_s:
                best = CachedPrompt(tokens, saved_s, is_saved=True, peer="" if holder == node_id else holder)
        return best if best.saved_s > 0 else None

    def with_trial_copy(self, candidate: Candidate) -> CachedPrompt | None:
        """Return the result of `on`, or a copy that may pay and by which the worker measures its rate. No gain is counted for that."""
        cached = self.on(candidate)
        state = candidate.state
        if not self.saved or state.copy_bytes_per_s or not state.reports_conversations:
            return cached
        own = cached or CachedPrompt(0, 0.0)
        holder = max(self.saved, key=self.saved.__getitem__)
        tokens = self.saved[holder]
        prefill_s = (tokens - own.tokens) * self.token_s
        fastest_s = COPY_SETUP_S + tokens * self.kv_token_bytes / FAST_COPY_BYTES_PER_S
        if holder == candidate.node_id or fastest_s > COPY_SHARE * prefill_s:
            return cached
        return CachedPrompt(tokens, own.saved_s, is_saved=True, peer=holder)

    def _copy_s(self, tokens: int, state: WorkerState) -> float:
        """Return the time to copy a conversation to a worker, or infinity if the worker would give the copy up."""
        bytes_per_s = state.copy_bytes_per_s or state.fetch_rates.peer_bytes_per_s
        copy_s = COPY_SETUP_S + tokens * self.kv_token_bytes / bytes_per_s
        if state.copy_bytes_per_s and copy_s > max(MIN_COPY_S, COPY_SHARE * tokens * self.token_s):
            return math.inf
        return copy_s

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
    """Locates a request's KV caches, and finds the worker where they are worth the most."""

    def __init__(self, fleet: Fleet, costs: CostModel) -> None:
        self._fleet = fleet
        self._costs = costs
        self._prefixes = PrefixIndex()
        self._located: tuple[PlacementRequest | None, CacheLocations] = None, CacheLocations(PrefixMatch({}, {}))  # the last search

    def record(self, candidate: Candidate, request: PlacementRequest, least_outstanding: int) -> None:
        """Record that the request was sent to the worker. `least_outstanding` is the load of the least busy worker that was compared."""
        model, now = request.model, self._costs.now
        loaded_by = now if model in candidate.ready else now + LOAD_SLACK * self._costs.estimates.full_load_s(candidate, model)
        last_mark = mark_of(request.prefix[-1]) if request.prefix else 0
        visit = Visit(now, loaded_by, candidate.state.epoch, request.prefix_bytes, last_mark, self._is_reported(candidate, request))
        self._prefixes.record(request, candidate.node_id, visit, is_crowded=_is_crowded(candidate, least_outstanding))

    def _is_reported(self, candidate: Candidate, request: PlacementRequest) -> bool:
        """Return whether the worker is likely to report the request. It cannot if an older client sends it no hashes."""
        if not candidate.state.conversations:
            return False
        located, found = self._located
        sent = found.match.holders.get(candidate.node_id) if located is request else None
        if sent is None or found.match.branches:
            return True
        tokens, visit = sent
        match = found.reported.get(candidate.node_id)
        if tokens < MIN_SAVED_TOKENS or (match is not None and match.is_extended):
            return True
        return self._fleet.conversations.was_evicted(candidate.node_id, visit.last_mark, visit.sent_at)

    def locate(self, request: PlacementRequest, best: Candidate) -> CacheLocations:
        """Return where the request's prompt is probably cached. `best` is the worker that would be chosen without any cache."""
        sent = self._prefixes.lookup(request)
        found = CacheLocations(sent)
        self._located = request, found
        prompt = PromptHashes(request.prefix, request.prefix_bytes)
        matches = self._fleet.conversations.index.matches(self._cache_name(request), _tenant_of(request), prompt)
        reported = found.reported = {match.worker: match for match in islice(matches, MAX_HOLDERS)}
        for node_id in {**sent.holders, **reported}:
            holder = self._fleet.get(node_id)
            entry = self._fleet.draining().get(node_id) if holder is None else holder.entry
            if entry is None:
                continue
            if node_id in reported:
                self._add_reported(found, sent, entry.state, request)
            if node_id in sent.holders and not _has_moved_on(request, entry.state, sent, reported):
                self._add_sent(found, sent, entry.state, request.model)
        for node_id in [each for each in found.saved if each in self._fleet.draining() and each in reported]:
            found.saved[node_id] = found.saved.pop(node_id)  # of equal copies, the one on a worker that may exit is the last choice
        found.token_s = found.token_s or self._costs.prompt_token_s(best, request.model)
        if not found.token_s and any(self._awaits_timings(node_id, request.model) for node_id in reported):
            found.token_s = FAST_TOKEN_S
        return found

    def _awaits_timings(self, node_id: str, model: str) -> bool:
        """Return whether a worker's prefill speed is yet to come. A second turn can be quicker than the gossip about the first."""
        holder = self._fleet.get(node_id)
        if holder is None:
            return False
        timing = holder.state.timings.get(model, _UNMEASURED)
        return timing.kv_token_bytes > 0 or not timing.service_time_s

    def _add_reported(self, found: CacheLocations, sent: PrefixMatch, state: WorkerState, request: PlacementRequest) -> None:
        """Add a conversation that a worker reports. What follows its last matching mark counts unless it may be another's."""
        model = request.model
        match = found.reported[state.node_id]
        timing = state.timings.get(model, _UNMEASURED)
        tokens = match.shared_bytes // TOKEN_BYTES
        is_shared_prefix = sent.branches > 0 and tokens <= sent.tokens
        if match.is_extended and not is_shared_prefix and match.held.session == request.session:
            tokens = match.held.prompt_bytes // TOKEN_BYTES
        if tokens > found.match.tokens:
            found.match = replace(sent, tokens=tokens, branches=0)
        if not match.is_extended:
            tokens -= timing.checkpoint_tokens
        holder = self._fleet.get(state.node_id)
        is_in_slot = not match.held.is_saved and holder is not None and holder.has_or_loads(model)
        found.add(state.node_id, tokens, timing, is_in_slot=is_in_slot, is_kept=True)

    def _add_sent(self, found: CacheLocations, sent: PrefixMatch, state: WorkerState, model: str) -> None:
        """Add a prompt that this scheduler has sent to a worker, unless the worker's reports say what has become of it."""
        node_id = state.node_id
        matched_tokens, visit = sent.holders[node_id]
        if state.epoch != visit.epoch or self._fleet.conversations.was_evicted(node_id, visit.last_mark, visit.sent_at):
            return
        timing = state.timings.get(model, _UNMEASURED)
        tokens = _resumable_tokens(matched_tokens, sent.rewound.get(node_id), timing)
        holder = self._fleet.get(node_id)
        match = found.reported.get(node_id)
        has_left_slot = match is not None and match.is_extended and match.held.is_saved
        is_in_slot = holder is not None and not has_left_slot and _is_in_slot(holder, model, visit)
        is_kept = tokens >= MIN_SAVED_TOKENS and self._costs.now - visit.sent_at < SAVED_FOR_S
        found.add(node_id, tokens, timing, is_in_slot=is_in_slot, is_kept=is_kept)

    def _cache_name(self, request: PlacementRequest) -> str:
        """Return the name under which workers report the request's conversation. A variant shares its model's cache."""
        if request.adapter and not self._fleet.is_variant(request.adapter):
            return request.adapter
        return request.model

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
        match = found.reported.get(best[0].node_id)
        if match is not None and match.is_extended and match.held.session == request.session:
            return best  # a session's subagents and forks may be on several replicas
        last_id = self._prefixes.worker_of_session(request)
        if not last_id:
            last_id = self._fleet.conversations.index.worker_of_session(self._cache_name(request), _tenant_of(request), request.session)
        last = replicas.get(last_id)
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


def _has_moved_on(request: PlacementRequest, state: WorkerState, sent: PrefixMatch, reported: dict[str, ConversationMatch]) -> bool:
    """Return whether a turn that was sent to a worker may have left before it ran there. Only the worker's own report then counts."""
    if not state.reports_conversations or state.node_id in sent.rewound:
        return False
    elsewhere = [match for match in reported.values() if match.worker != state.node_id and is_next_turn(match)]
    if state.node_id in request.excluded:
        return bool(elsewhere)
    tokens, visit = sent.holders[state.node_id]
    return any(match.held.prompt_bytes >= visit.prompt_bytes and match.shared_bytes >= tokens * TOKEN_BYTES for match in elsewhere)


def _weighted_s(cost: Cost, weight: float) -> float:
    return cost.total_s + (weight - 1.0) * cost.own_s


def _resumable_tokens(matched_tokens: int, rewind: Rewind | None, timing: ModelTiming) -> int:
    """Return how much of a matching prefix a model can use. After a rewind, one with checkpoints needs one before the changed turn."""
    if rewind is None or not timing.checkpoint_tokens:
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


def _tenant_of(request: PlacementRequest) -> int | None:
    """Return the hash of the request's tenant, or None if this scheduler is not told of tenants."""
    return None if request.tenant is None else hash_tenant(request.tenant.name)


def _rendezvous(session: int, node_id: str) -> int:
    """Return the worker's rank for the session. Much faster than `owner_of`, which matters with many replicas."""
    return (session ^ zlib.crc32(node_id.encode())) * 0x9E3779B97F4A7C15 & 0xFFFFFFFFFFFFFFFF
