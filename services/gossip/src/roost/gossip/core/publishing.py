"""Publish the local worker's slow-changing state, such as its loaded models, as gossiped key-value records."""

import math
from collections.abc import Callable, Mapping, Sequence
from collections.abc import Set as AbstractSet

from roost.cluster.conversations import MAX_GOSSIPED, NO_CONVERSATIONS, HeldConversations
from roost.cluster.memory.pools import MemoryPool
from roost.cluster.models.replicas import all_replicas
from roost.cluster.replica import ModelOrReplica, Replica
from roost.cluster.report_fields import gossiped_values
from roost.cluster.worker_state import CacheCounters, CatalogueModel, Liveness, ModelStatus, ModelTiming, WorkerState
from roost.gossip.core.conversation_records import ConversationRecords
from roost.gossip.core.records import (
    CATALOGUE,
    CONVERSATION,
    COUNTERS,
    DEMAND,
    MODEL,
    REPLICA,
    SIDECAR,
    STORED,
    TIMING,
    Record,
    SidecarRecord,
    demand_records,
    is_significant_change,
    pool_records,
    published_pool,
    records_of,
    replica_records,
)
from roost.gossip.protocol.counters import Counters
from roost.gossip.protocol.state.cold_state import MAX_COLD_KEYS, StateTooLarge
from roost.scheduler.cost.demand import Demand

SHORT_REQUEST_S = 0.5  # about the time an update takes to reach all members
IDLE_AFTER_S = 1.0  # limits changes to 1 per second per model
Changes = Mapping[str, bytes | None]
ReportWithLiveness = tuple[WorkerState, Liveness]
COUNTERS_EVERY_S = 5.0  # cache counters are only displayed; scheduling does not use them
TIMINGS_EVERY_S = 2.0  # after the first measurement; a mean of a few requests moves by 10% several times a second
READINGS_EVERY_S = 10.0  # a GPU's utilisation and other programs' use are only displayed; scheduling uses its capacity
REPLICA_REQUESTS_EVERY_S = 0.5
DEMAND_EVERY_S = 2.0  # request rates are averaged over 30 s
MAX_OTHER_KEYS = MAX_COLD_KEYS - MAX_GOSSIPED - 128  # beside conversations; deleted keys count for a while, and need the rest
WITHDRAWN_FOR_S = 150.0  # conversations that did not fit are tried again once their tombstones have gone
MIN_DEMAND_REQUESTS = 0.3  # per demand window; more than this remains of a single request while its model counts as in use


class ModelsInUse:
    """Decides which of a worker's models to gossip as "in use", so that other schedulers do not plan to evict them.

    The flag is set immediately and cleared after IDLE_AFTER_S without requests, which limits gossip traffic. A model whose requests take
    less than SHORT_REQUEST_S is never flagged, because it would be idle again before the update arrived.
    """

    def __init__(self) -> None:
        self._idle_since: dict[Replica, float] = {}  # when each model became idle; infinite while it has running or queued requests

    def update(self, state: WorkerState, now: float) -> AbstractSet[Replica]:
        """Apply a worker report and return the replicas to publish as in use."""
        idle_since: dict[Replica, float] = {}
        for status in all_replicas(state.models):
            replica = status.replica
            if not status.is_ready:
                continue
            if status.in_flight or status.queued:
                if replica in self._idle_since or not _has_short_requests(state, status.name):
                    idle_since[replica] = math.inf
            elif replica in self._idle_since:
                at = min(now, self._idle_since[replica])
                if now - at < IDLE_AFTER_S:
                    idle_since[replica] = at
        self._idle_since = idle_since
        return idle_since.keys()


def _has_short_requests(state: WorkerState, model: str) -> bool:
    """Return whether the model's measured service time is below SHORT_REQUEST_S."""
    timing = state.timings.get(model)
    return timing is not None and 0.0 < timing.service_time_s < SHORT_REQUEST_S


class ReplicaRequests:
    """Throttles gossip about how a worker's requests are divided among the replicas of one model. The load record has only their total."""

    def __init__(self) -> None:
        self.counts: Mapping[Replica, int] = {}
        self._counted_at = -math.inf

    def update(self, state: WorkerState, now: float) -> bool:
        """Apply a worker report, and return whether `counts` has changed."""
        if now - self._counted_at < REPLICA_REQUESTS_EVERY_S:
            return False
        before = self.counts
        self.counts = {each.replica: each.in_flight + each.queued for status in state.models.values() for each in status.replicas}
        if self.counts != before:
            self._counted_at = now
        return self.counts != before


class PublishedPools:
    """Throttles gossip about a worker's GPU and host memory: a capacity change is sent at once, other readings every READINGS_EVERY_S."""

    def __init__(self) -> None:
        self.pools: tuple[MemoryPool, ...] = ()
        self._read_at = -math.inf

    def update(self, reported: tuple[MemoryPool, ...], now: float) -> bool:
        """Take the worker's latest GPU and host memory readings, and return whether the values to gossip (`self.pools`) changed."""
        before = self.pools
        if not reported and not before:
            return False
        if now - self._read_at >= READINGS_EVERY_S or len(reported) != len(before):
            self._read_at, self.pools = now, tuple(map(published_pool, reported))
        else:
            self.pools = tuple(
                old if (old.name, old.capacity_bytes) == (new.name, new.capacity_bytes) else published_pool(new)
                for old, new in zip(before, reported, strict=True)
            )
        return self.pools != before


class Publisher:
    """Gossips the key-value records that describe the local worker, sending only those that changed.

    The `write` callback encodes a record. The `publish` callback hands changes to the gossip node, and raises StateTooLarge if too large.
    """

    def __init__(self, publish: Callable[[Changes], None], counters: Counters, *, write: Callable[[Record], bytes]) -> None:
        self._publish = publish
        self._write = write
        self._counters = counters
        self._published: dict[str, Record] = {}  # updated only after the gossip node accepts a change
        self._catalogue: tuple[CatalogueModel, ...] | None = None  # kept because only the worker's first report includes it
        self._epoch = 0
        self._last: ReportWithLiveness | None = None
        self._counted_at = -math.inf
        self._counts: CacheCounters | None = None  # as last published
        self._timed_at = -math.inf
        self._timings: Mapping[ModelOrReplica, ModelTiming] | None = None  # as last published
        self.sidecar = SidecarRecord()  # empty until the gRPC server has started
        self._demand_published_at = -math.inf
        self._models_in_use = ModelsInUse()
        self._in_use: AbstractSet[Replica] = frozenset()
        self._pools = PublishedPools()
        self._replica_requests = ReplicaRequests()
        self._conversations = ConversationRecords()
        self._conversations_from = -math.inf

    def publish_addresses(self, sidecar: SidecarRecord) -> None:
        """Publish this sidecar's gRPC addresses."""
        self.sidecar = sidecar
        self._apply({SIDECAR: sidecar})

    def publish_worker(self, state: WorkerState, liveness: Liveness, now: float) -> None:
        """Gossip the parts of the local worker's state that changed.

        If the state exceeds the size limit, omit in this order: conversations, timings, stored models, model definitions, loaded models.
        """
        if state.catalogue is not None or state.epoch != self._epoch:
            self._catalogue, self._epoch, self._last = state.catalogue, state.epoch, None
        before, self._in_use = self._in_use, self._models_in_use.update(state, now)
        is_recount_due = now - self._counted_at >= COUNTERS_EVERY_S and (self._last is None or self._counts != state.cache)
        is_retiming_due = now - self._timed_at >= TIMINGS_EVERY_S and self._timings != state.timings
        is_due = self._pools.update(state.pools, now) or is_recount_due or is_retiming_due or self._in_use != before
        is_due |= self._replica_requests.update(state, now)
        if self._last is not None and not is_due and _has_same_records(self._last, (state, liveness)):
            return
        wanted = records_of(state, liveness, self._catalogue, self._in_use)
        wanted.update(pool_records(self._pools.pools))
        if liveness is not Liveness.DEAD:
            wanted.update(replica_records(state, self._in_use, self._replica_requests.counts))
        if is_recount_due or COUNTERS not in self._published:
            self._counted_at, self._counts = now, state.cache
        else:
            wanted[COUNTERS] = self._published[COUNTERS]
        if is_retiming_due or self._last is None:
            self._timed_at, self._timings = now, state.timings
        else:
            wanted.update({key: published for key, published in self._published.items() if key in wanted and _is_measured(published)})
        self._last = state, liveness
        droppable: tuple[str, ...] = (TIMING, STORED, CATALOGUE, MODEL) if state.stored else (TIMING, CATALOGUE, MODEL)
        if self._replica_requests.counts:
            droppable = (*droppable[:-1], REPLICA, MODEL)
        for count in range(len(droppable) + 1):
            dropped = droppable[:count]
            kept = {key: value for key, value in wanted.items() if not key.startswith(dropped)} if dropped else wanted
            try:
                self._apply_before_conversations(self._changes_to(kept), now)
            except StateTooLarge:
                self._counters.count("publish_too_large")
                continue
            return

    def publish_conversations(self, table: HeldConversations, members: int, now: float) -> None:
        """Gossip the local worker's conversations. Call this before `publish_worker`, so that no member sees the worker without them."""
        if now < self._conversations_from:
            return
        if len(self._published) - len(self._conversations) > MAX_OTHER_KEYS:
            table = NO_CONVERSATIONS
        try:
            self._apply(self._conversations.changes(table, max(1, members), now))
        except StateTooLarge:
            self._withdraw_conversations(now)

    def _apply_before_conversations(self, changes: Mapping[str, Record | None], now: float) -> None:
        """Publish changes, if need be in the space of the conversations. Raises StateTooLarge."""
        try:
            self._apply(changes)
        except StateTooLarge:
            if not any(key.startswith(CONVERSATION) for key in self._published):
                raise
            self._withdraw_conversations(now)
            self._apply(changes)

    def _withdraw_conversations(self, now: float) -> None:
        self._counters.count("publish_too_large")
        self._apply({key: None for key in self._published if key.startswith(CONVERSATION)})
        self._conversations = ConversationRecords()
        self._conversations_from = now + WITHDRAWN_FOR_S

    def publish_demand(self, demand: Demand, now: float) -> None:
        """Publish this sidecar's request rate per model, at most once every DEMAND_EVERY_S."""
        if now - self._demand_published_at < DEMAND_EVERY_S:
            return
        self._demand_published_at = now
        published = [key for key in self._published if key.startswith(DEMAND)]
        try:
            self._apply(self._changes(published, demand_records(rates_to_publish(demand, now))))
        except StateTooLarge:
            self._counters.count("publish_too_large")

    def _changes_to(self, wanted: Mapping[str, Record]) -> Mapping[str, Record | None]:
        return self._changes([key for key in self._published if key != SIDECAR and not key.startswith((DEMAND, CONVERSATION))], wanted)

    def _changes(self, published: Sequence[str], wanted: Mapping[str, Record]) -> Mapping[str, Record | None]:
        """Return the updates to gossip: each `wanted` record that changed significantly, and None for each key to delete."""
        changed = {
            key: value for key, value in wanted.items() if key not in self._published or is_significant_change(self._published[key], value)
        }
        for key in [MODEL + key.removeprefix(STORED) for key in changed if key.startswith(STORED)]:
            if key in wanted and wanted[key] != self._published.get(key):
                changed[key] = wanted[key]  # a fetch's time left is renewed with its progress, since the first estimate can be far off
        if COUNTERS in changed:  # each request changes an eviction rank, so the ranks are sent only as often as the counters
            changed.update({key: value for key, value in wanted.items() if _has_new_rank(self._published.get(key), value)})
        gone = [key for key in published if key not in wanted]
        return {**dict.fromkeys(gone), **changed}

    def _apply(self, changes: Mapping[str, Record | None]) -> None:
        if not changes:
            return
        self._publish({key: None if record is None else self._write(record) for key, record in changes.items()})
        for key, value in changes.items():
            if value is None:
                del self._published[key]
            else:
                self._published[key] = value


def rates_to_publish(demand: Demand, now: float) -> Mapping[str, float]:
    """Return the request rates that other sidecars must know. The window grows with load times, so no fixed rate is small enough."""
    return demand.local_rates(now, MIN_DEMAND_REQUESTS / demand.window_s)


def _has_new_rank(before: Record | None, after: Record) -> bool:
    return isinstance(before, ModelStatus) and isinstance(after, ModelStatus) and before.eviction_rank != after.eviction_rank


def _is_measured(record: Record) -> bool:
    """Return whether the gossip record holds a model's measured time per request."""
    return isinstance(record, ModelTiming) and record.service_time_s > 0


def _has_same_records(one: ReportWithLiveness, other: ReportWithLiveness) -> bool:
    """Return whether 2 worker reports agree in their slow-changing state, such as models and addresses, so that none needs gossiping."""
    (before, liveness), (after, liveness_after) = one, other
    return (
        liveness is liveness_after
        and before.models == after.models
        and before.timings == after.timings
        and before.failing == after.failing
        and (before.stored is after.stored or before.stored == after.stored)
        and before.fetch_rates == after.fetch_rates
        and gossiped_values(before) == gossiped_values(after)
        and before.gpu_source is after.gpu_source
    )
