"""Keep the table of conversations that the worker reports to its schedulers, and count those that rest.

A turn is in the table from the moment that it runs, so the report is out before the next turn comes. After that, it depends on the server:

- If the worker manages its slots, as for llama.cpp, `KvInventory` says what is in a slot or saved.
- Any other server owns its cache. The worker mirrors that as an LRU list, bounded by `CacheCapacity`.
"""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

from roost.cluster.conversations import (
    MAX_REPORTED,
    MAX_TOKENS,
    NO_CONVERSATIONS,
    ConversationIndex,
    HeldConversation,
    HeldConversations,
    is_next_turn,
)
from roost.cluster.prefix import MIN_SAVED_TOKENS, PromptHashes, TextBytes
from roost.cluster.replica import MAX_REPLICATED_NAME, Replica, model_of
from roost.worker.core.jobs import Job, OpenPrompt
from roost.worker.core.measurements import KnownPrompt
from roost.worker.core.reporting.cache_capacity import CacheCapacity
from roost.worker.core.timings import UNMEASURED, MeasuredTimes

HIT_SHARE: Final = 0.5  # of a conversation's own tokens, which the server must have had
CUT_TOKENS: Final = 2048  # a chat template may change fewer at a conversation's end
MAX_EVICTED: Final = 128
EVICTION_STEPS: Final = 8  # in which a partial eviction is reported, rounded down
UNMEASURED_PAUSE_S: Final = 10.0  # the median pause of traced coding agents
MIN_PAUSE_S: Final = 5.0  # scripts return at once, but other users' pauses are longer
MAX_PAUSE_S: Final = 30.0  # conversations with longer pauses seldom meet in a batch
FADE_PAUSES: Final = 3.0  # a conversation's weight falls to 1/e in this many mean pauses
PAUSE_WEIGHT: Final = 0.05


class StoredKv(NamedTuple):
    """A KV cache in an idle slot or, if it `is_saved`, in a file. `turn` describes the request that left it."""

    turn: HeldConversation
    tokens: int
    is_saved: bool


class KvInventory(Protocol):
    """The KV caches that the worker itself manages."""

    def manages(self, model: str) -> bool:
        """Return whether the worker manages the slots of this loaded model."""

    def inventory(self) -> Sequence[StoredKv]:
        """Return the caches, least recently used first."""


@dataclass(slots=True)
class _Entry:
    held: HeldConversation
    turn_id: int  # the id in its last request's own description
    replica: Replica  # for a LoRA adapter, of the base model
    is_managed: bool
    job: Job | None  # while its turn runs
    number: int  # of its last turn, among all of the worker's
    prompt_tokens: int = 0  # of its last finished turn
    shared_tokens: int = 0  # at its start, which are counted with another conversation
    sharer_id: int = -1  # that conversation, if it is known
    own_tokens: int = 0  # the rest, with the response
    depth: int = 0  # when its turn began; 0 for a first turn
    earlier: _Entry | None = None  # what the running turn has replaced


class ConversationTracker:
    """Follows the worker's conversations from turn to turn."""

    def __init__(self, times: MeasuredTimes, managed: KvInventory | None) -> None:
        self._times = times
        self._managed = managed
        self._entries: dict[int, _Entry] = {}  # least recently used first
        self._turns = 0
        self._index = ConversationIndex()
        self._evicted: dict[int, HeldConversation] = {}  # the latest that servers have had no space for
        self._evicted_index = ConversationIndex()
        self._mirrored: dict[int, HeldConversation] = {}  # the entries that are reported as they are
        self._used_tokens: Counter[Replica] = Counter()  # the sum of `own_tokens`
        self._capacities: dict[Replica, CacheCapacity] = {}  # of the loaded models
        self._inventory: Sequence[StoredKv] = ()
        self._table: HeldConversations | None = NO_CONVERSATIONS  # None once it is outdated

    def set_capacity(self, replica: Replica, tokens: int) -> None:
        """Record the size that a loaded model's server states for its cache. With LMCache, it has more than that."""
        if not self._times.timings.get(replica.model, UNMEASURED).keeps_kv_in_ram:
            self._capacities[replica] = CacheCapacity(tokens)

    def begin(self, job: Job, turn: HeldConversation, prompt: PromptHashes) -> KnownPrompt:
        """Record that a request has started to run, and return how much of its prompt the server should have."""
        is_managed = self._managed is not None and self._managed.manages(job.model)
        self._turns += 1
        turn = on_replica(turn, job.replica)
        entry = _Entry(turn, turn.id, job.replica, is_managed, job, self._turns)
        match = next(self._index.matches(turn.model, turn.tenant, prompt), None)
        if match is not None and match.held.tenant == turn.tenant and is_next_turn(match):
            earlier = entry.earlier = self._entries[match.held.id]
            self._claim_shared(earlier)
            entry.held = turn._replace(id=match.held.id)
            entry.sharer_id = earlier.sharer_id
            entry.prompt_tokens = earlier.prompt_tokens
            entry.shared_tokens = earlier.shared_tokens
            entry.own_tokens = earlier.own_tokens
            entry.depth = 0 if is_managed else self._depth(earlier)
            self._remove(earlier)
        elif match is not None:
            entry.sharer_id = match.held.id
            entry.shared_tokens = self._entries[match.held.id].prompt_tokens * match.shared_bytes // match.held.prompt_bytes
        while entry.held.id in self._entries:  # another conversation had the same start
            entry.held = entry.held._replace(id=(entry.held.id + 1) % 2**64)
        job.held_id = entry.held.id
        self._add(entry)
        if len(self._entries) > MAX_REPORTED:
            self._remove(next(iter(self._entries.values())))
        if entry.earlier is None:
            return self._with_lost(
                KnownPrompt(TextBytes(turn.prompt_bytes), TextBytes(0 if match is None else match.shared_bytes)), entry, prompt
            )
        last = entry.earlier.held
        cached = TextBytes(min(turn.prompt_bytes, last.cached_bytes))
        counted_tokens = entry.earlier.prompt_tokens * cached // last.prompt_bytes
        known = KnownPrompt(TextBytes(turn.prompt_bytes), cached, counted_tokens, entry.shared_tokens, is_next_turn=True)
        return known._replace(lost=TextBytes(last.evicted_bytes), depth_tokens=entry.depth)

    def _with_lost(self, known: KnownPrompt, entry: _Entry, prompt: PromptHashes) -> KnownPrompt:
        """Add that a prompt continues a conversation which its server has evicted, if it does."""
        match = next(self._evicted_index.matches(entry.held.model, entry.held.tenant, prompt), None) if self._evicted else None
        if match is None or not is_next_turn(match):
            return known
        self._evicted_index.remove(self._evicted.pop(match.held.id))
        lost = TextBytes(max(0, match.shared_bytes - known.cached))
        return known._replace(lost=lost, depth_tokens=self._used_tokens[entry.replica] + match.held.tokens)

    def _remember_evicted(self, held: HeldConversation) -> None:
        if held.id in self._evicted or len(self._evicted) >= MAX_EVICTED:
            self._evicted_index.remove(self._evicted.pop(held.id if held.id in self._evicted else next(iter(self._evicted))))
        self._evicted[held.id] = held
        self._evicted_index.add(held)

    def replica_with(self, prompt: OpenPrompt, replicas: Sequence[Replica]) -> Replica | None:
        """Return which of a model's replicas has the conversation that a prompt continues, or None."""
        lengths = {}
        for replica in replicas:
            match = next(self._index.matches(on_replica(prompt.turn, replica).model, prompt.turn.tenant, prompt.hashes), None)
            if match is not None and is_next_turn(match):
                lengths[replica] = match.shared_bytes
        return max(lengths, key=lengths.__getitem__, default=None)

    def capacity_tokens(self, replica: Replica) -> int:
        """Return the capacity of the cache that a loaded model's server owns, or 0 if that is unknown."""
        capacity = self._capacities.get(replica)
        return 0 if capacity is None or capacity.tokens > MAX_TOKENS else round(capacity.tokens)

    def withdraw(self, job: Job) -> None:
        """Forget a turn that has failed or never ran, and go back to the turn before it."""
        entry = self._entries.get(job.held_id)
        if entry is not None and entry.job is job:
            self._remove(entry)
            if entry.earlier is not None:
                self._add(entry.earlier)
        elif (later := _replacement_of(job, entry)) is not None and later.earlier is not None:
            later.earlier = later.earlier.earlier

    def end(self, job: Job, *, is_ok: bool) -> None:
        """Record that a request has ended. One that was cancelled as it ran stays, because a server keeps what it has computed."""
        if job.has_failed or job.granted_at is None:
            self.withdraw(job)
            return
        entry = self._entries.get(job.held_id)
        if entry is None or entry.job is not job:
            if (later := _replacement_of(job, entry)) is not None and later.earlier is not None:
                later.earlier.job = later.earlier.earlier = None
            return
        self._remove(entry)
        entry.job = entry.earlier = None
        if entry.is_managed or not is_ok:
            self._add(entry)
            return
        capacity = self._capacities.setdefault(job.replica, CacheCapacity())
        capacity.record_request()
        if job.cached_tokens >= 0:
            _learn(entry, job.cached_tokens, capacity)
        entry.prompt_tokens = job.prompt_tokens or entry.held.tokens
        tokens = min(MAX_TOKENS, max(job.tokens, entry.prompt_tokens))
        entry.held = entry.held._replace(tokens=tokens)
        entry.own_tokens = max(0, tokens - entry.shared_tokens)
        self._add(entry)
        self._evict(job.replica, capacity.tokens)

    def unloaded(self, replica: Replica) -> None:
        """Record that a model has lost its cache."""
        self._capacities.pop(replica, None)
        timing = self._times.timings.get(replica.model, UNMEASURED)
        is_kept = timing.keeps_kv_in_ram or timing.kv_token_bytes > 0
        for entry in [each for each in self._entries.values() if each.replica == replica]:
            if entry.job is not None:
                _unload_earlier(entry, is_kept=is_kept)
                continue
            self._remove(entry)
            if is_kept:
                entry.held = entry.held._replace(is_saved=True)
                self._add(entry)

    def table(self) -> HeldConversations:
        """Return the conversations to report."""
        inventory = () if self._managed is None else self._managed.inventory()
        if self._table is None or inventory != self._inventory:
            self._inventory = inventory
            self._table = self._build_table()
        return self._table

    def _build_table(self) -> HeldConversations:
        table: dict[int, HeldConversation] = {}
        entries = self._entries.items() if self._inventory else ()
        ids = {(entry.turn_id, entry.held.model): key for key, entry in entries}
        on_any_replica = {entry.turn_id: key for key, entry in entries}
        for turn, tokens, is_saved in self._inventory:
            key = ids.get((turn.id, turn.model), on_any_replica.get(turn.id, turn.id))
            if key in table and table[key].prompt_bytes > turn.prompt_bytes:
                continue
            table.pop(key, None)
            table[key] = turn._replace(id=key, tokens=min(tokens, MAX_TOKENS), is_saved=is_saved)
        table.update(self._mirrored)
        if len(table) > MAX_REPORTED:
            return dict(list(table.items())[-MAX_REPORTED:])
        return table or NO_CONVERSATIONS

    def _claim_shared(self, entry: _Entry) -> None:
        """Count a shared start with this conversation if its sharer has rested for longer, as the one from before a rewind does."""
        sharer = self._entries.get(entry.sharer_id)
        if sharer is None or sharer is entry:
            return
        tokens = min(entry.shared_tokens - sharer.shared_tokens, sharer.own_tokens)
        if tokens <= 0:
            entry.sharer_id = sharer.sharer_id
        elif sharer.number < entry.number and sharer.job is None:
            entry.sharer_id = sharer.sharer_id
            entry.shared_tokens -= tokens
            entry.own_tokens += tokens
            sharer.sharer_id = entry.held.id
            sharer.shared_tokens += tokens
            sharer.own_tokens -= tokens

    def _depth(self, wanted: _Entry) -> int:
        depth = 0
        for entry in reversed(self._entries.values()):
            if entry.replica == wanted.replica:
                depth += entry.own_tokens
            if entry is wanted:
                break
        return depth

    def _evict(self, replica: Replica, capacity_tokens: float) -> None:
        """Drop the conversations that no longer fit, and shorten the next. Servers evict a conversation's last tokens first."""
        while self._used_tokens[replica] > capacity_tokens:
            oldest = next((each for each in self._entries.values() if each.replica == replica and each.job is None), None)
            if oldest is None:
                return
            excess_tokens = self._used_tokens[replica] - capacity_tokens
            if excess_tokens < oldest.own_tokens:
                self._shorten(oldest, excess_tokens)
                return
            self._remove(oldest)
            self._remember_evicted(oldest.held)

    def _shorten(self, entry: _Entry, excess_tokens: float) -> None:
        """Report that a conversation has lost its last tokens. It keeps its place in the LRU list."""
        held = entry.held
        steps = EVICTION_STEPS * excess_tokens // entry.own_tokens
        own_share = min(1.0, entry.own_tokens / held.tokens)  # a cancelled turn has only its prompt's estimate
        evicted_bytes = int(held.prompt_bytes * own_share * steps / EVICTION_STEPS)
        if evicted_bytes <= held.evicted_bytes:
            return
        entry.held = self._mirrored[held.id] = held._replace(evicted_bytes=evicted_bytes)
        self._index.remove(held)
        self._index.add(entry.held)
        self._table = None

    def _add(self, entry: _Entry) -> None:
        self._entries[entry.held.id] = entry
        self._index.add(entry.held)
        self._used_tokens[entry.replica] += entry.own_tokens
        if entry.job is not None or not entry.is_managed:
            self._mirrored[entry.held.id] = entry.held
        self._table = None

    def _remove(self, entry: _Entry) -> None:
        del self._entries[entry.held.id]
        self._index.remove(entry.held)
        self._used_tokens[entry.replica] -= entry.own_tokens
        self._mirrored.pop(entry.held.id, None)
        self._table = None


def on_replica(turn: HeldConversation, replica: Replica) -> HeldConversation:
    """Return a turn as it is reported from this replica's cache. The name of its model or adapter gets the replica's number."""
    model = model_of(turn.model)
    return turn if replica.number == 1 or len(model) > MAX_REPLICATED_NAME else turn._replace(model=Replica(model, replica.number))


def _replacement_of(job: Job, entry: _Entry | None) -> _Entry | None:
    """Return the turn, at or before `entry`, that began while this job ran and has replaced it."""
    while entry is not None and entry.earlier is not None:
        if entry.earlier.job is job:
            return entry
        entry = entry.earlier
    return None


def _unload_earlier(entry: _Entry, *, is_kept: bool) -> None:
    """Record that the finished turn before a running one has left its server's cache."""
    while entry.earlier is not None and entry.earlier.job is not None:
        entry = entry.earlier
    if entry.earlier is not None and is_kept:
        entry.earlier.held = entry.earlier.held._replace(is_saved=True)
    else:
        entry.earlier = None


def _learn(entry: _Entry, cached_tokens: int, capacity: CacheCapacity) -> None:
    """Correct the mirror by the tokens that the server has found in its cache."""
    if not entry.prompt_tokens:
        entry.shared_tokens = cached_tokens
        return
    expected = entry.prompt_tokens - entry.shared_tokens
    found = min(expected, cached_tokens - entry.shared_tokens)
    entry.shared_tokens = min(entry.shared_tokens, cached_tokens)
    if expected < MIN_SAVED_TOKENS:
        return
    depth = entry.depth - entry.own_tokens + max(0, found)
    if 0 < found < expected - CUT_TOKENS:
        capacity.record_cut(depth)
    if found >= HIT_SHARE * expected:
        capacity.record_hit(depth)
    else:
        capacity.record_miss(depth)


class RestingConversations:
    """`count` and `tokens` are sums over the resting conversations, each with a weight that fades from 1."""

    def __init__(self) -> None:
        self.count = 0.0
        self.tokens = 0.0
        self.fade_s = FADE_PAUSES * UNMEASURED_PAUSE_S
        self._pause_s = UNMEASURED_PAUSE_S
        self._faded = 0.0  # the time so far, in units of `fade_s`, which changes
        self._as_of = -math.inf
        self._resting: dict[int, tuple[float, float, int]] = {}  # by id: since when, `_faded` then, and its tokens

    def advance(self, now: float) -> None:
        """Fade the weights."""
        if self._resting:
            faded = max(0.0, now - self._as_of) / self.fade_s
            self._faded += faded
            self.count *= math.exp(-faded)
            self.tokens *= math.exp(-faded)
        self._as_of = now

    def add(self, held_id: int, tokens: int, now: float) -> None:
        """Record that a conversation's turn has ended."""
        self.advance(now)
        self._remove(held_id)
        self._resting[held_id] = now, self._faded, tokens
        self.count += 1.0
        self.tokens += tokens
        if len(self._resting) > MAX_REPORTED:
            self._remove(next(iter(self._resting)))

    def wake(self, held_id: int, now: float) -> None:
        """Record that a conversation's next turn has begun."""
        self.advance(now)
        if held_id in self._resting:
            pause_s = min(now - self._resting[held_id][0], 2.0 * self.fade_s)
            self._pause_s += PAUSE_WEIGHT * (pause_s - self._pause_s)
            self.fade_s = FADE_PAUSES * min(MAX_PAUSE_S, max(MIN_PAUSE_S, self._pause_s))
            self._remove(held_id)

    def _remove(self, held_id: int) -> None:
        if held_id not in self._resting:
            return
        _, faded, tokens = self._resting.pop(held_id)
        weight = math.exp(faded - self._faded)
        self.count = max(0.0, self.count - weight) if self._resting else 0.0
        self.tokens = max(0.0, self.tokens - weight * tokens) if self._resting else 0.0
