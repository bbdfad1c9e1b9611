"""Provide the gateway's console with the scheduler's view of the cluster, and the gateway's own recent requests."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from roost.client import RoostClient
from roost.client.results import ClusterState
from roost.cluster.worker_state import CacheCounters
from roost.gateway.generations import Generations, ServedRequest
from roost.service.auth.delegation import authenticated_operator
from roost.service.console.snapshots import ConsoleSnapshot, ConsoleWorker, LatestRequest
from roost.v1 import scheduler_pb2


class GatewayConsoleSource:
    """A `ConsoleSource` for a gateway. `clock` must be the clock that `generations` uses."""

    def __init__(self, client: RoostClient, generations: Generations, *, clock: Callable[[], float]) -> None:
        self._client = client
        self._generations = generations
        self._clock = clock

    async def look(self) -> Callable[[], ConsoleSnapshot]:
        """Fetch the cluster state, and return a function that builds the snapshot. Raises ClusterUnreachable."""
        read = await self._client.unread_state()
        wall_offset_s = time.time() - self._clock()
        told = [_told(account, wall_offset_s) for account in reversed(self._generations.latest)]
        waiting = sum(not account.worker_id and not account.result for account in self._generations.latest)
        return lambda: _look(read(), told, waiting)

    async def explain(self, request_id: str) -> Callable[[], Sequence[scheduler_pb2.DecisionRecord]]:
        """Fetch a request's recorded decisions from the schedulers. Raises UnknownRequest, NotAllowed, ClusterUnreachable."""
        records = await self._client.decision_records(request_id, on_behalf_of=authenticated_operator())
        return lambda: records


def _look(state: ClusterState, told: Sequence[LatestRequest], waiting: int) -> ConsoleSnapshot:
    return ConsoleSnapshot(
        who="gateway",
        plane=state.plane.value,
        policy=state.policy,
        at=time.time(),
        workers=[ConsoleWorker(worker.state, worker.liveness, worker.age_s) for worker in state.workers],
        counts=CacheCounters(state.cache_hits, state.cold_starts, state.joins),
        waiting=waiting,
        told=told,
    )


def _told(account: ServedRequest, wall_offset_s: float) -> LatestRequest:
    """Convert a request for the console, with its TTFT as the wait."""
    asked = account.asked
    return LatestRequest(
        at=account.began_at + wall_offset_s,
        request_id=asked.request_id,
        model=asked.model,
        worker_id=account.worker_id,
        action=account.action if account.result in {"", "ok"} else account.result,
        wait_s=max(0.0, account.first_token_s),
        reason=account.reason,
    )
