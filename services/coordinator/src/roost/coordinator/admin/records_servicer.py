"""gRPC handlers of `roost.v1.Records`, and the upkeep of the records."""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

lazy from sqlalchemy import Connection

from roost.cluster.errors import DatabaseUnavailable, InvalidField, NotAllowed
from roost.cluster.lineage import Lineage
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import Liveness
from roost.coordinator.admin.config import ClusterConfig
from roost.coordinator.admin.last_database import WrongDatabase
from roost.coordinator.admin.servicer import Context
from roost.coordinator.lease.leadership import Leadership
from roost.infra.auth.callers import caller, check_worker_identity
from roost.infra.auth.roles import Role
from roost.infra.records.queries import MAX_LAST_USES, REPORT_RUNNING_S, restrict
from roost.infra.times import DAY_S, LAST_TIME_S
from roost.v1 import records_pb2 as wire
from roost.v1 import records_pb2_grpc
lazy from roost.coordinator.database import entries, record_reads, record_writes  # SQLAlchemy takes 0.2 s to import
lazy from roost.coordinator.database.record_reads import last_use, model_events, requests, usage
lazy from roost.coordinator.database.record_writes import record_lost, record_returned, remove_old
lazy from roost.coordinator.database.running_records import count_silent, silent_since

UPKEEP_S: Final = 2.0  # also the time that a restarted worker has to send the last events of its previous run
LOST_AFTER_S: Final = 4 * REPORT_RUNNING_S
REMOVE_EVERY_S: Final = 60.0
REMOVE_PAUSE_S: Final = 0.05  # lets other writers in
READ_TIMEOUT_S: Final = 60.0
MAX_READS: Final = 2  # leaves threads for writes


class RecordsServicer(records_pb2_grpc.RecordsServicer):
    """Serves the Records RPCs from the database of `config`, which keeps single records for `keep_days`."""

    def __init__(self, config: ClusterConfig, view: ClusterView, leadership: Leadership, keep_days: float) -> None:
        self._config, self._view, self._leadership, self._keep_s = config, view, leadership, keep_days * DAY_S
        self._reads = asyncio.Semaphore(MAX_READS)
        self._writing = asyncio.Lock()
        self._reachable_since = time.time()  # an earlier silence is not the gateways' doing

    async def AddRecords(self, request: wire.AddRecordsRequest, context: Context) -> wire.AddRecordsResponse:
        self._leadership.check()
        if self._config.optional_database is None:
            return wire.AddRecordsResponse()
        _check_batches(request)
        names = {record.model for batch in request.batches for record in (*batch.requests, *batch.running)}
        models, known = {name: self._view.resolve_alias(name) for name in names}, self._view.catalogue() if names else {}
        listed = {name for name in names if models[name] in known}

        followed = Lineage(request.database[:64], request.revision)

        def add(connection: Connection) -> wire.AddRecordsResponse:
            now, found = time.time(), entries.read_lineage(connection)[0]
            if not found.continues(followed):  # the sender keeps the batches
                raise WrongDatabase(found, followed, "the sender")
            # Totals stay for ever, so a name that a client has made up must not get one.
            record_writes.store(
                connection, request.batches, now, lambda name, worker: models.get(name, name) if worker or name in listed else ""
            )
            totals = record_reads.key_tokens(connection, request.totals_since, now) if request.HasField("totals_since") else ()
            return wire.AddRecordsResponse(totals=totals, as_of=now)

        async with self._writing:
            return await self._config.transact(add, writes=bool(request.batches))

    async def GetUsage(self, request: wire.GetUsageRequest, context: Context) -> wire.GetUsageResponse:
        self._check(request.filter)
        return await self._read(partial(usage, request=request))

    async def ListRequests(self, request: wire.ListRequestsRequest, context: Context) -> wire.ListRequestsResponse:
        self._check(request.filter)
        if not request.outcome.isprintable():
            raise InvalidField("outcome", "has characters that cannot be printed")
        if not 0 <= request.min_wait_s <= LAST_TIME_S:
            raise InvalidField("min_wait_s", "must be a number of seconds, 0 or more")
        return await self._read(partial(requests, request=request))

    async def ListModelEvents(self, request: wire.ListModelEventsRequest, context: Context) -> wire.ListModelEventsResponse:
        self._check(request.filter)
        return await self._read(partial(model_events, request=request))

    async def GetLastUse(self, request: wire.GetLastUseRequest, context: Context) -> wire.GetLastUseResponse:
        self._check(wire.RecordFilter())
        if len(request.keys) > MAX_LAST_USES or not all(map(str.isprintable, request.keys)):
            raise InvalidField("keys", f"must be at most {MAX_LAST_USES} printable names")
        return await self._read(partial(last_use, request=request))

    def _check(self, chosen: wire.RecordFilter) -> None:
        """Validate a filter, narrow it to what the caller may read, and resolve its model."""
        self._leadership.check()
        _ = self._config.database
        if (identity := caller.get()) is not None:
            restrict(chosen, identity)
        for field in ("since", "until"):
            if not 0 <= getattr(chosen, field) <= LAST_TIME_S:
                raise InvalidField(field, "must be a Unix time in seconds, or 0")
        if 0 < chosen.until <= chosen.since:
            raise InvalidField("until", "must be later than since")
        for field in ("key", "tenant", "model"):
            if not getattr(chosen, field).isprintable():
                raise InvalidField(field, "has characters that cannot be printed")
        chosen.model = chosen.model and self._view.resolve_alias(chosen.model)

    async def _read[T](self, query: Callable[[Connection], T]) -> T:
        async with self._reads:
            return await self._config.transact(query, timeout_s=READ_TIMEOUT_S)

    async def run(self) -> None:
        """Record what lost workers and gateways have left open, and remove old records, until cancelled."""
        if self._config.optional_database is None:
            return
        handled: dict[str, tuple[int, bool]] = {}
        remove_at, transact = 0.0, self._config.transact
        while True:
            runs = {name: (entry.state.epoch, entry.liveness is Liveness.DEAD) for name, entry in self._view.entries.items()}
            now = time.time()
            await asyncio.sleep(UPKEEP_S)
            # A worker's epoch is its start, by which its previous run was over.
            lost_at = {name: now if run[1] else run[0] / 1e9 for name, run in runs.items() if handled.get(name) != run}
            with suppress(DatabaseUnavailable):  # ClusterConfig logs that
                await self._count_lost_requests()
                if self._leadership.is_leading and lost_at:
                    started_at = {name: at for name, at in lost_at.items() if not runs[name][1]}
                    await transact(partial(record_returned, started_at=started_at), writes=True)
                    await transact(partial(record_lost, lost_at=lost_at), writes=True)
                    handled = runs
                if self._leadership.is_leading and now >= remove_at:
                    while await transact(partial(remove_old, before=now - self._keep_s, now=now), writes=True):  # noqa: ASYNC110
                        await asyncio.sleep(REMOVE_PAUSE_S)
                    remove_at = now + min(REMOVE_EVERY_S, self._keep_s)

    async def _count_lost_requests(self) -> None:
        """Record the running requests of gateways that have fallen silent. Raises DatabaseUnavailable."""
        now = time.time()
        if not self._leadership.is_leading or self._config.problem:
            self._reachable_since = now
        before = now - LOST_AFTER_S
        if self._reachable_since >= before:
            return
        silent = await self._config.transact(partial(silent_since, before=before))
        if silent:
            async with self._writing:
                await self._config.transact(partial(count_silent, before=before, now=now), writes=True)


def _check_batches(request: wire.AddRecordsRequest) -> None:
    """Raise InvalidField for a batch without an identity, and NotAllowed if a worker sends anything but its own events."""
    identity = caller.get()
    is_worker = identity is not None and identity.role is Role.WORKER
    if is_worker and (request.HasField("totals_since") or any(batch.requests or batch.running for batch in request.batches)):
        raise NotAllowed(str(identity), "add or read the records of requests")
    for batch in request.batches:
        if not (0 < len(batch.source) <= 64 and batch.source.isprintable() and 0 < batch.sequence < 2**63):
            raise InvalidField("batches", "must each have a source of 1-64 printable characters and a sequence number from 1")
        for worker in {event.worker for event in batch.events}:
            check_worker_identity(worker)
