"""Find where a request's prompt is cached.

Workers report the conversations that they hold. The scheduler's own recent decisions (`PrefixIndex`) add what is not in a report.
"""

import math
import zlib
from dataclasses import replace
from itertools import islice
from typing import Final

from roost.cluster.conversations import MIN_PROMPT_BYTES, ConversationMatch, hash_tenant, is_next_turn, mark_of
from roost.cluster.decision import PlacementRequest
from roost.cluster.prefix import MIN_SAVED_TOKENS, NO_TEXT, SAVED_FOR_S, PromptHashes, TextBytes, TokenSize
from roost.cluster.replica import worker_of
from roost.cluster.worker_state import ModelTiming, WorkerState
from roost.scheduler.cost.caches import CacheLocations
from roost.scheduler.cost.costs import CostModel
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.fleet import Fleet
from roost.scheduler.state.prefixes import MAX_HOLDERS, Earlier, PrefixIndex, PrefixMatch, Rewind, Visit
from roost.scheduler.state.sent_conversations import SentConversations

LOAD_SLACK: Final = 4.0  # a model that is ready within this many load times of a cold request is taken to be that request's load
_UNMEASURED: Final = ModelTiming()


class Conversations:
    """Locates a request's KV caches."""

    def __init__(self, fleet: Fleet, costs: CostModel) -> None:
        self._fleet = fleet
        self._costs = costs
        self._prefixes = PrefixIndex()

    def record(self, candidate: Candidate, request: PlacementRequest, found: CacheLocations | None) -> None:
        """Record that the request was sent to the worker. `found` is the result of `locate`, if that was called."""
        model, now = request.model, self._costs.now
        loaded_by = now if model in candidate.ready else now + LOAD_SLACK * self._costs.estimates.loads.full_load_s(candidate, model)
        last_mark = mark_of(request.prefix[-1]) if request.prefix else 0
        is_reported = self._is_reported(candidate, found)
        earlier = None if found is None else _earlier_on(candidate.place, found)
        visit = Visit(now, loaded_by, candidate.state.epoch, request.prefix_bytes, last_mark, is_reported, earlier)
        for node_id in request.excluded:
            if (tried := self._fleet.get(node_id)) is not None and tried.state.reports_conversations:
                for place in _places_on(tried, model):
                    self._prefixes.withdraw(request, place, last_mark)
        self._prefixes.record(request, candidate.place, visit)
        status = candidate.state.models.get(model)
        is_next = found is not None and found.has_last_turn(candidate.place)
        if request.prefix and not is_next and (status is None or status.work is None):
            sent = candidate.sent.get(model) or SentConversations()
            candidate.sent[model] = sent.with_another(self._costs.prospects.prompt_tokens(request), now)

    def _is_reported(self, candidate: Candidate, found: CacheLocations | None) -> bool:
        """Return whether the worker is likely to report the request. It cannot if the client sends it no hashes."""
        if not candidate.state.conversations:
            return False
        if found is None or found.match.branches or candidate.place not in found.match.holders:
            return True
        length, visit = found.match.holders[candidate.place]
        match = found.reported.get(candidate.place)
        if length < MIN_PROMPT_BYTES or (match is not None and match.is_extended):
            return True
        return self._fleet.conversations.was_evicted(candidate.place, visit.last_mark, visit.sent_at)

    def locate(self, request: PlacementRequest) -> CacheLocations:
        """Return where the request's prompt is probably cached."""
        sent = self._prefixes.lookup(request)
        attempts = self._undo_attempts(request, sent)
        found = CacheLocations(sent, self._costs.estimates.workloads.token_size(request.model))
        prompt = PromptHashes(request.prefix, request.prefix_bytes)
        matches = self._fleet.conversations.index.matches(self._cache_name(request), _owner_of(request), prompt)
        max_matches = min(
            MAX_HOLDERS, max(self._fleet.conversations.workers, len(self._fleet.ready_on(request.model)))
        )  # a shared system prompt soon matches on all
        reported = found.reported = {match.worker: match for match in islice(matches, max_matches)}
        for place in {**sent.holders, **reported}:
            holder = self._fleet.get(worker_of(place))
            entry = self._fleet.draining().get(worker_of(place)) if holder is None else holder.entry
            if entry is None:
                continue
            is_draining = holder is None  # it may have run the attempt
            if place in reported and not is_draining and _lists_attempt(request, reported[place]):
                timing = entry.state.timings.get(request.model, _UNMEASURED)
                found.add(place, attempts.get(place, NO_TEXT), timing, is_in_slot=False, is_kept=True)
            elif place in reported:
                self._add_reported(found, sent, entry.state, place, request)
            if place in sent.holders and not _has_moved_on(entry.state, place, sent, reported):
                self._add_sent(found, sent, entry.state, place, request.model)
        for place in [each for each in found.saved if worker_of(each) in self._fleet.draining() and each in reported]:
            found.saved[place] = found.saved.pop(place)  # of equal copies, the one on a worker that may exit is the last choice
        if not found.is_cacheable:
            found.is_cacheable = any(self._may_cache(place, request.model, is_reported=place in reported) for place in found.holders())
        if request.session:
            found.sessions_replica = self._sessions_replica(request, found)
        return found

    def _undo_attempts(self, request: PlacementRequest, sent: PrefixMatch) -> dict[str, TextBytes]:
        """Take a retry's own attempts out of `sent`. Return how much of its prompt each of those workers had before."""
        before = {}
        for place in [each for each in sent.holders if worker_of(each) in request.excluded] if request.excluded else ():
            entry = self._fleet.get(worker_of(place)) or self._fleet.draining().get(worker_of(place))
            if entry is None or not entry.state.reports_conversations:
                continue
            visit = sent.holders[place][1]
            if visit.last_mark != mark_of(request.prefix[-1]):
                continue
            sent.rewound.pop(place, None)
            earlier = visit.earlier or Earlier(NO_TEXT)
            before[place] = earlier.cached_length
            if earlier.visit is None:
                del sent.holders[place]
            else:
                sent.holders[place] = earlier.sent_length, earlier.visit
        return before

    def _may_cache(self, place: str, model: str, *, is_reported: bool) -> bool:
        """Return whether a worker without a prefill time may yet have a cache. A second turn can overtake the gossip about the first."""
        holder = self._fleet.get(worker_of(place))
        if holder is None:
            return False
        timing = holder.state.timings.get(model, _UNMEASURED)
        if is_reported and (timing.kv_token_bytes or not timing.service_time_s):
            return True
        others = islice(self._fleet.ready_on(model).values(), MAX_HOLDERS)
        return any(each.state.timings.get(model, _UNMEASURED).prompt_token_s for each in others)

    def _add_reported(self, found: CacheLocations, sent: PrefixMatch, state: WorkerState, place: str, request: PlacementRequest) -> None:
        """Add a conversation that a worker reports. What follows its last matching mark counts unless it may be another's."""
        model = request.model
        match = found.reported[place]
        timing = state.timings.get(model, _UNMEASURED)
        length = match.shared_bytes
        is_shared_prefix = sent.branches > 0 and length <= sent.length
        if match.is_extended and not is_shared_prefix and match.held.session == request.session:
            length = match.held.prompt_bytes
        if length > found.match.length:
            found.match = replace(sent, length=TextBytes(length), branches=0)
        if not match.is_extended:
            length -= found.size.length(timing.checkpoint_tokens)
        length = min(length, match.held.cached_bytes)
        holder = self._fleet.at(place, model)
        is_in_slot = not match.held.is_saved and holder is not None and holder.has_or_loads(model)
        found.add(place, TextBytes(length), timing, is_in_slot=is_in_slot, is_kept=True)

    def _add_sent(self, found: CacheLocations, sent: PrefixMatch, state: WorkerState, place: str, model: str) -> None:
        """Add a prompt that this scheduler has sent to a worker, unless the worker's reports say what has become of it."""
        matched, visit = sent.holders[place]
        if state.epoch != visit.epoch or self._fleet.conversations.was_evicted(place, visit.last_mark, visit.sent_at):
            return
        timing = state.timings.get(model, _UNMEASURED)
        length = _resumable(matched, sent.rewound.get(place), timing, found.size)
        holder = self._fleet.at(place, model)
        match = found.reported.get(place)
        if match is not None and match.held.evicted_bytes and match.held.marks[-1] == visit.last_mark:
            length = min(length, TextBytes(match.held.cached_bytes))
        has_left_slot = match is not None and match.is_extended and match.held.is_saved
        is_in_slot = holder is not None and not has_left_slot and _is_in_slot(holder, model, visit)
        is_kept = found.size.tokens(length) >= MIN_SAVED_TOKENS and self._costs.now - visit.sent_at < SAVED_FOR_S
        found.add(place, length, timing, is_in_slot=is_in_slot, is_kept=is_kept)

    def _cache_name(self, request: PlacementRequest) -> str:
        """Return the name under which workers report the request's conversation. A variant shares its model's cache."""
        if request.adapter and not self._fleet.is_variant(request.adapter):
            return request.adapter
        return request.model

    def _sessions_replica(self, request: PlacementRequest, found: CacheLocations) -> str:
        """Return the replica that may have a session's conversation although no hash shows it, or "".

        That is the session's last replica. A new session whose prompt is too short to be reported is hashed to one, so that schedulers
        agree without sharing anything.
        """
        if found.in_slot and found.is_cacheable and not found.match.branches:
            return ""  # a session's subagents and forks may be on several replicas
        replicas = self._fleet.ready_on(request.model)
        last_id = self._prefixes.worker_of_session(request)
        if not last_id:
            last_id = self._fleet.conversations.index.worker_of_session(self._cache_name(request), _owner_of(request), request.session)
        if last_id in replicas:
            return last_id
        are_reporting = all(each.state.reports_conversations for each in islice(replicas.values(), MAX_HOLDERS))
        if are_reporting and request.prefix_bytes >= MIN_PROMPT_BYTES:
            return ""
        return max(replicas, key=lambda place: _rendezvous(request.session, place), default="")


def _places_on(worker: Candidate, model: str) -> list[str]:
    return [worker.place, *[each.place for replica, each in worker.further.items() if replica.model == model]]


def _earlier_on(place: str, found: CacheLocations) -> Earlier:
    """Return what a worker has of a prompt before it is sent there."""
    if place not in found.match.holders:
        return Earlier(found.length_on(place))
    sent_length, visit = found.match.holders[place]
    return Earlier(found.length_on(place), sent_length, visit.alone())


def _lists_attempt(request: PlacementRequest, match: ConversationMatch) -> bool:
    """Return whether a report is from the time when this very request was at a worker that has since given it back."""
    is_same_prompt = match.held.marks[-1] == mark_of(request.prefix[-1])
    return worker_of(match.worker) in request.excluded and is_same_prompt and not match.held.is_saved


def _has_moved_on(state: WorkerState, place: str, sent: PrefixMatch, reported: dict[str, ConversationMatch]) -> bool:
    """Return whether a turn that was sent to a worker may have left before it ran there. Only the worker's own report then counts."""
    if not state.reports_conversations or place in sent.rewound:
        return False
    elsewhere = [match for match in reported.values() if match.worker != place and is_next_turn(match)]
    length, visit = sent.holders[place]
    return any(match.held.prompt_bytes >= visit.prompt_bytes and match.shared_bytes >= length for match in elsewhere)


def _resumable(matched: TextBytes, rewind: Rewind | None, timing: ModelTiming, size: TokenSize) -> TextBytes:
    """Return how much of a matching prefix a model can use. After a rewind, one with checkpoints needs one before the changed turn."""
    if rewind is None or not timing.checkpoint_tokens:
        return matched
    if rewind.is_fork and timing.kv_token_bytes:  # the first request that diverged there has left a saved prefix or a checkpoint
        return matched
    return TextBytes(max(0, rewind.turn_length - size.length(timing.checkpoint_tokens)))


def _is_in_slot(holder: Candidate, model: str, visit: Visit) -> bool:
    """Return whether the replica that served the visit is still there. A reloaded model has an empty cache."""
    return (
        holder.has_or_loads(model)
        and (model in holder.ready or visit.loaded_by > visit.sent_at)
        and (holder.ready_since.get(model, -math.inf) <= visit.loaded_by)
    )


def _owner_of(request: PlacementRequest) -> int | None:
    """Return the hash of the request's owner, or None if this scheduler is not told of it."""
    owner = request.cache_owner
    return None if owner is None else hash_tenant(owner)


def _rendezvous(session: int, place: str) -> int:
    """Return the worker's rank for the session. Much faster than `owner_of`, which matters with many replicas."""
    return (session ^ zlib.crc32(place.encode())) * 0x9E3779B97F4A7C15 & 0xFFFFFFFFFFFFFFFF
