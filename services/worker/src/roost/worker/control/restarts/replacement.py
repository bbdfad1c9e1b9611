"""Keep a worker's models up through its stop in a rollout. It goes on serving until this has finished.

1. A scheduler loads replacements into other workers' free memory.
2. Kubernetes replaces the pods of several pools at once. If those hold all replicas of a model, they stop one after the other.
"""

import asyncio
import math
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final

from roost.cluster.config_entries import EDIT_SPREAD_S
from roost.cluster.readiness import BLOCKED, LEAVING, READY, RESTORING, pool_of
from roost.infra.telemetry.logs import get_logger
from roost.v1.coordinator_pb2 import ReplaceReplicasRequest
from roost.v1.coordinator_pb2_grpc import CoordinatorStub
from roost.v1.messages_pb2 import WorkerLoadReport
from roost.worker.control.restarts.restoration import ListPeers, ready_count
from roost.worker.execution.kv_transfer import SchedulerLink
from roost.worker.tasks import task_scope

CHECK_S: Final = 0.5
SETTLE_S: Final = 2.0  # until the workers that were told to stop at the same time have all reported that
RETURN_S: Final = 120.0  # for a stopped worker's successor; under `helm uninstall` there is none
STAND_IN_S: Final = 300.0  # the same for a change, which can wait for an image to be pulled

log = get_logger()


class StopOrder:
    """Decides whether the worker `name` must wait for others before it stops. No IO."""

    def __init__(self, name: str, models: Collection[str]) -> None:
        self._name = name
        self._models = models
        self._ahead: dict[str, tuple[int, float]] = {}  # each one's epoch, and when it was last seen

    def must_wait(self, peers: Mapping[str, WorkerLoadReport], now: float) -> bool:
        """Take the other workers' reports. Return whether one that goes first is not back yet, and a model would have no replica."""
        staying = [each for each in peers.values() if not each.draining and each.readiness != LEAVING]
        at_risk = [model for model in self._models if not any(ready_count(each, model) for each in staying)]
        for name, peer in peers.items():
            goes_first = peer.readiness == LEAVING and (peer.draining or name < self._name) and pool_of(name) != pool_of(self._name)
            if name not in self._ahead and goes_first and any(ready_count(peer, model) for model in at_risk):
                self._ahead[name] = peer.epoch, now
            elif name in self._ahead:
                epoch = self._ahead.pop(name)[0]
                if peer.epoch == epoch or peer.readiness != READY:
                    self._ahead[name] = epoch, now
        return bool(at_risk) and any(now - seen_at < RETURN_S for _, seen_at in self._ahead.values())


async def wait_for_other_replica(
    model: str, stands_in_for: Mapping[str, tuple[str, float]], list_peers: ListPeers, is_serving: Callable[[str], bool]
) -> None:
    """Wait while this worker has a model's only ready replica and another is on its way. A restart would take the model down.

    The other worker is in a rollout, or is loading the model. Its load holds no turn if an undo has reached its file before this one's.
    The wait for a load ends once that undo would have come.
    """
    absent, seen_at = stands_in_for.get(model, ("", -math.inf))
    undone_by = time.monotonic() + EDIT_SPREAD_S
    while True:
        peers = await list_peers()
        if any(ready_count(each, model) and each.readiness != LEAVING and not each.draining for each in peers.values()):
            return
        away = [name for name, each in peers.items() if each.readiness != READY and _holds_or_owes(each, model)]
        if away:
            absent, seen_at = away[0], time.monotonic()
        elif (absent in peers and not peers[absent].draining) or time.monotonic() - seen_at > STAND_IN_S:
            is_loading = any(_holds(each, model) and not each.draining for each in peers.values())
            if not (is_loading and is_serving(model) and time.monotonic() < undone_by):
                return
        await asyncio.sleep(CHECK_S)


def _holds(report: WorkerLoadReport, model: str) -> bool:
    return any(each.name == model for each in report.models)


def _holds_or_owes(report: WorkerLoadReport, model: str) -> bool:
    if report.readiness in (RESTORING, BLOCKED) and not report.owed_models:  # gossip does not say which
        return True
    return _holds(report, model) or model in report.owed_models.split("\n")


async def replace_replicas(
    name: str, models: Collection[str], links: Sequence[SchedulerLink], list_peers: ListPeers, limit_s: float
) -> None:
    """Return once the worker `name` can stop with the least harm to its ready `models`."""
    order = StopOrder(name, models)
    log.info("replacing_replicas", models=sorted(models), timeout_s=limit_s, hint="a second signal stops the worker now")
    async with task_scope() as tasks:
        loading = tasks.create_task(_load_replacements(name, links, limit_s), name="replacements")
        while order.must_wait(await list_peers(), time.monotonic()) or not loading.done():  # noqa: ASYNC110
            await asyncio.sleep(CHECK_S)


async def _load_replacements(name: str, links: Sequence[SchedulerLink], limit_s: float) -> None:
    async def ask(link: SchedulerLink) -> None:
        if link.channel is None:
            raise ConnectionError("not connected")
        await CoordinatorStub(link.channel).ReplaceReplicas(ReplaceReplicasRequest(worker_id=name), timeout=limit_s)

    await asyncio.sleep(SETTLE_S)
    for link in links:
        # A link that closes its channel cancels the call. In a task of its own, that does not look like this task's cancellation.
        if (await asyncio.gather(ask(link), return_exceptions=True))[0] is None:
            return
    log.warning("replicas_not_replaced", why="no scheduler of release 0.6 or later has responded")
