"""Price where a prompt's KV cache is.

| where the cache is        | the request pays for its known tokens |
| in a slot of the worker   | nothing                               |
| kept in the worker's RAM  | nothing, also after a model load      |
| saved on the worker       | a restore, also after a model load    |
| in its other replica      | a save, then a restore                |
| saved on another worker   | a copy, then a restore                |
| nowhere                   | their prefill                         |
"""

import math
from typing import Final

from roost.cluster.conversations import ConversationMatch
from roost.cluster.decision import CachedPrompt
from roost.cluster.prefix import COPY_SHARE, MIN_COPY_S, NO_TEXT, TextBytes, TokenSize
from roost.cluster.replica import worker_of
from roost.cluster.work import ServerSpeeds
from roost.cluster.worker_state import ModelTiming, WorkerState
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.prefixes import PrefixMatch

RESTORE_BYTES_PER_S: Final = 1e9
COPY_SETUP_S: Final = 0.02  # a call to the peer, whatever the size
FAST_COPY_BYTES_PER_S: Final = 1.25e9  # 10 Gbit/s; a worker tries any copy that would pay at this rate, until it has measured its own


class CacheLocations:
    """Where one request's prompt is cached. `in_slot`, `in_ram` and `saved` give its length by the place of a replica.

    `is_cacheable` is false if the model's engine has no prefix cache. `sessions_replica` is a worker that may have the conversation
    although no hash shows it, or "". `longest_on` is the worker with most of the prompt, or "".
    """

    def __init__(self, match: PrefixMatch, size: TokenSize) -> None:
        self.match = match
        self.size = size
        self.reported: dict[str, ConversationMatch] = {}  # each worker's best match
        self.in_slot: dict[str, TextBytes] = {}
        self.in_ram: dict[str, TextBytes] = {}
        self.saved: dict[str, TextBytes] = {}
        self.is_cacheable = False
        self.kv_token_bytes = 0
        self.sessions_replica = ""
        self._longest = NO_TEXT
        self.longest_on = ""

    def add(self, node_id: str, length: TextBytes, timing: ModelTiming, *, is_in_slot: bool, is_kept: bool) -> None:
        """Record that a worker has `length` of the prompt. With `is_kept`, that outlasts its slot where the server allows it."""
        if length <= 0:
            return
        self.is_cacheable |= timing.prompt_token_s > 0
        if length > self._longest and (is_in_slot or timing.keeps_kv_in_ram or timing.kv_token_bytes):
            self._longest = length
            self.longest_on = node_id
        if is_in_slot:
            self.in_slot[node_id] = max(length, self.in_slot.get(node_id, NO_TEXT))
        if is_kept and timing.keeps_kv_in_ram:
            self.in_ram[node_id] = max(length, self.in_ram.get(node_id, NO_TEXT))
        if is_kept and timing.kv_token_bytes:
            self.kv_token_bytes = timing.kv_token_bytes
            self.saved[node_id] = max(length, self.saved.get(node_id, NO_TEXT))

    def length_on(self, node_id: str) -> TextBytes:
        """Return how much of the prompt a worker has, in any place."""
        return max(self.in_slot.get(node_id, NO_TEXT), self.in_ram.get(node_id, NO_TEXT), self.saved.get(node_id, NO_TEXT))

    def has_last_turn(self, node_id: str) -> bool:
        """Return whether a worker has the request's own conversation, rather than a shared prefix or an earlier turn."""
        return not self.match.branches and self.longest_on == node_id

    def holders(self) -> list[str]:
        """Return the workers that have some of the prompt, and the session's replica."""
        names = {**self.in_slot, **self.in_ram, **self.saved}
        if self.sessions_replica:
            names.setdefault(self.sessions_replica, NO_TEXT)
        return list(names)

    def nearly_longest(self) -> list[str]:
        """Return the workers that have at least half as much of the prompt as any."""
        places = (self.in_slot, self.in_ram, self.saved)
        return [name for place in places for name, length in place.items() if 2 * length >= self._longest]

    def on(self, candidate: Candidate, speeds: ServerSpeeds) -> CachedPrompt | None:
        """Return the cheapest way for a worker with these speeds to get the prompt's known tokens, or None if that is their prefill."""
        if not self.is_cacheable:
            return None
        place = candidate.place
        best = None
        tokens = self.size.tokens(self.in_slot.get(place, NO_TEXT))
        if (kept_tokens := self.size.tokens(self.in_ram.get(place, NO_TEXT))) > tokens:
            best = CachedPrompt(kept_tokens, speeds.prefill_s(0, kept_tokens), is_saved=True)
        elif tokens:
            best = CachedPrompt(tokens, speeds.prefill_s(0, tokens))
        for holder, length in self.saved.items():
            tokens = self.size.tokens(length)
            prefill_s = speeds.prefill_s(0, tokens)
            saved_s = prefill_s - tokens * self.kv_token_bytes / RESTORE_BYTES_PER_S
            peer = worker_of(holder)
            if peer != candidate.node_id:
                saved_s -= self._copy_s(tokens, prefill_s, candidate.state)
            elif holder != place and holder in self.in_slot:
                saved_s -= COPY_SETUP_S + tokens * self.kv_token_bytes / RESTORE_BYTES_PER_S
            if saved_s > (0.0 if best is None else best.saved_s):
                best = CachedPrompt(tokens, saved_s, is_saved=True, peer="" if peer == candidate.node_id else peer)
        return best

    def with_trial_copy(self, candidate: Candidate, speeds: ServerSpeeds) -> CachedPrompt | None:
        """Return the result of `on`, or a copy that may pay and by which the worker measures its rate. No gain is counted for that."""
        cached = self.on(candidate, speeds)
        state = candidate.state
        if not (self.saved and self.is_cacheable) or state.copy_bytes_per_s or not state.reports_conversations:
            return cached
        own = cached or CachedPrompt(0, 0.0)
        holder = max(self.saved, key=self.saved.__getitem__)
        tokens = self.size.tokens(self.saved[holder])
        fastest_s = COPY_SETUP_S + tokens * self.kv_token_bytes / FAST_COPY_BYTES_PER_S
        if worker_of(holder) == candidate.node_id or fastest_s > COPY_SHARE * speeds.prefill_s(own.tokens, tokens):
            return cached
        return CachedPrompt(tokens, own.saved_s, is_saved=True, peer=worker_of(holder))

    def _copy_s(self, tokens: int, prefill_s: float, state: WorkerState) -> float:
        """Return the time to copy a conversation to a worker, or infinity if the worker would give the copy up."""
        bytes_per_s = state.copy_bytes_per_s or state.fetch_rates.peer_bytes_per_s
        copy_s = COPY_SETUP_S + tokens * self.kv_token_bytes / bytes_per_s
        if state.copy_bytes_per_s and copy_s > max(MIN_COPY_S, COPY_SHARE * prefill_s):
            return math.inf
        return copy_s
