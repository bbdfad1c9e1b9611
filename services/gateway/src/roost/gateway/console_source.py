"""Supply the gateway's web console with the cluster state from the scheduler, and with the gateway's own recent requests."""

import time
from collections.abc import Callable, Sequence

from roost.client import RoostClient
from roost.client.results import ClusterState
from roost.cluster.worker_state import CacheCounters
from roost.console.snapshots import ConsoleSnapshot, ConsoleWorker, RecentRequest
from roost.console.traffic import TrafficSummary
from roost.gateway.requests.generations import Generations
from roost.gateway.requests.request import ServedRequest
from roost.infra.auth.callers import authenticated_operator
from roost.v1 import scheduler_pb2


class GatewayConsoleSource:
    """Supplies the cluster state and the recent requests that a gateway's web console shows."""

    def __init__(self, client: RoostClient, generations: Generations, *, clock: Callable[[], float]) -> None:
        self._client = client
        self._generations = generations
        self._clock = clock  # must be the clock that `generations` uses

    async def capture(self) -> Callable[[], ConsoleSnapshot]:
        """Fetch the cluster state, and return a function that formats it for the web console. Raises ClusterUnreachable."""
        read = await self._client.unread_state()
        wall_offset_s = time.time() - self._clock()
        recent_requests = [_to_latest_request(served, wall_offset_s) for served in reversed(self._generations.reporter.latest)]
        waiting = sum(not (served.worker_id or served.is_background) for served in self._generations.admission.running)
        traffic = self._generations.reporter.traffic.summary(self._clock())
        return lambda: _build_snapshot(read(), recent_requests, waiting, traffic)

    async def explain(self, request_id: str) -> Callable[[], Sequence[scheduler_pb2.DecisionRecord]]:
        """Fetch a request's logged routing decisions from the schedulers. Raises UnknownRequest, NotAllowed, ClusterUnreachable."""
        records = await self._client.decision_records(request_id, on_behalf_of=authenticated_operator())
        return lambda: records


def _build_snapshot(
    state: ClusterState, recent_requests: Sequence[RecentRequest], waiting: int, traffic: TrafficSummary
) -> ConsoleSnapshot:
    return ConsoleSnapshot(
        title="gateway",
        plane=state.plane.value,
        policy=state.policy,
        at=time.time(),
        workers=[ConsoleWorker(worker.state, worker.liveness, worker.age_s) for worker in state.workers],
        counts=CacheCounters(state.cache_hits, state.cold_starts, state.joins),
        waiting=waiting,
        recent_requests=recent_requests,
        traffic=traffic,
    )


def _to_latest_request(served: ServedRequest, wall_offset_s: float) -> RecentRequest:
    """Convert a request into a row of the web console's recent requests. The row's `wait_s` is its TTFT, or -1 without a token."""
    request = served.request
    return RecentRequest(
        at=served.began_at + wall_offset_s,
        request_id=request.request_id,
        model=request.model,
        worker_id=served.worker_id,
        action=served.action if served.result in {"", "ok"} else served.result,
        wait_s=served.first_token_s,
        reason=served.reason,
        error=served.error,
    )
