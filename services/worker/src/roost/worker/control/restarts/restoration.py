"""Decide when a rollout may go on past this worker, and load the replicas that its stop took away.

The worker loads them itself, even if they have replacements, because only that shows whether its new image and settings work. It serves
requests meanwhile, so nothing that it waits for can wait for it. Without a record of them, it waits for the minimums of the models that
work elsewhere.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from typing import Final

from roost.cluster.errors import NoCapacity, RoostError, WorkerDraining
from roost.cluster.memory.victims import Victims
from roost.cluster.model_spec import engine_kind
from roost.cluster.readiness import BLOCKED, LEAVING, MAX_PROBLEM, READY, RESTORING, blocked_remedy
from roost.cluster.redaction import without_secrets
from roost.cluster.replica import Replica
from roost.cluster.worker_state import CacheResult
from roost.infra.catalogue_file import CatalogueFile
from roost.infra.telemetry.logs import get_logger
from roost.scheduler.state.failures import backoff_s
from roost.v1.messages_pb2 import MODEL_PHASE_READY, WorkerLoadReport
from roost.worker.control.restarts.former_replicas import FormerReplicas
from roost.worker.core.cache.residency import Cause, Stage
from roost.worker.execution.runtime import Runtime
from roost.worker.tasks import task_scope

CHECK_S: Final = 0.5
PLAN_S: Final = 10.0  # for a scheduler to begin the load that a minimum needs
MIN_RETRY_S: Final = 10.0

ListPeers = Callable[[], Awaitable[Mapping[str, WorkerLoadReport]]]
OnChange = Callable[[str, str, Collection[str]], None]  # takes the readiness, its problem and the owed models

log = get_logger()


def ready_count(report: WorkerLoadReport, model: str) -> int:
    """Count a worker's ready replicas of a model."""
    statuses = [each for status in report.models if status.name == model for each in status.replicas or [status]]
    return sum([each.phase == MODEL_PHASE_READY for each in statuses])


class Restoration:
    """Has the worker's `readiness`. `problems` says why each failed replica blocks the rollout."""

    def __init__(self, runtime: Runtime, file: CatalogueFile, former: FormerReplicas, list_peers: ListPeers, on_change: OnChange) -> None:
        self.readiness = READY
        self.problems: dict[Replica, str] = {}
        self._runtime = runtime
        self._core = runtime.core
        self._file = file
        self._former = former
        self._list_peers = list_peers
        self._on_change = on_change
        replicas = former.read()
        self._has_record = replicas is not None
        self._owed = {Replica(spec.name) for spec in file.catalogue if spec.is_kept} if replicas is None else set(replicas)
        runtime.on_operators_unload.append(self._release)
        self._update()

    async def run(self, is_linked: Callable[[], bool]) -> None:
        """Return once the rollout may go on. `is_linked` tells whether a scheduler knows this worker."""
        if not self._has_record:
            await self._wait_for_minimums(is_linked)
            return
        async with task_scope() as tasks:
            await asyncio.gather(*(tasks.create_task(self._restore(replica), name="restoration") for replica in sorted(self._owed)))
        if self.readiness != LEAVING:
            self._former.write(None)

    def leave(self) -> None:
        """Report that the worker is about to stop in a rollout."""
        self.readiness = LEAVING
        self._on_change(LEAVING, "", self._owed_models())

    def save(self, changing: Iterable[str]) -> None:
        """Record the replicas that the next process is to load: those that have worked, such as the models `changing`, and those owed."""
        cache, catalogue = self._core.cache, self._file.catalogue
        replicas = {each.replica for each in (*cache.resident, *cache.waiting) if each.stage is Stage.READY or each.is_restart}
        listed = {each.model for each in replicas}
        replicas.update(Replica(model) for model in changing if model not in listed)
        specs = {replica: catalogue.get(replica.model) for replica in replicas if replica.model in catalogue}
        replicas = {replica for replica, spec in specs.items() if not (spec.is_found and engine_kind(spec.engine).is_external)}
        self._former.write(replicas.union(self._owed if self._has_record else self.problems))

    def _release(self, model: str) -> None:
        self._owed = {each for each in self._owed if each.model != model}
        self.problems = {replica: why for replica, why in self.problems.items() if replica.model != model}
        self._update()

    def _update(self) -> None:
        if self.readiness == LEAVING:
            return
        self.readiness = RESTORING if self._owed else READY
        if self.problems:
            self.readiness = BLOCKED
        problem = "; ".join([why if replica.model in why else f"{replica.model}: {why}" for replica, why in sorted(self.problems.items())])
        problem = without_secrets(problem).encode("utf-8", "replace").decode()
        self._on_change(self.readiness, problem[:MAX_PROBLEM], self._owed_models())

    def _owed_models(self) -> set[str]:
        return {each.model for each in self._owed}

    def _set_problem(self, replica: Replica, why: str) -> None:
        if why and replica not in self.problems:
            log.error("rollout_blocked", model=replica.model, why=why, fix=blocked_remedy(self._core.node_id))
        self.problems.pop(replica, None)
        if why:
            self.problems[replica] = why
        self._update()

    async def _restore(self, replica: Replica) -> None:
        """Load a replica. After a failure, try again once its entry has changed or its backoff has passed."""
        attempts = 0
        while replica in self._owed and (why := await self._attempt(replica, is_retry=attempts > 0)) and replica in self._owed:
            self._set_problem(replica, why)
            attempts += 1
            failed_with, until = self._file.catalogue, time.monotonic() + max(MIN_RETRY_S, backoff_s(attempts))
            while time.monotonic() < until and self._file.catalogue is failed_with:
                await asyncio.sleep(CHECK_S)
                if self._core.cache.find(replica) is CacheResult.HIT:  # a request has loaded it
                    break
            await asyncio.sleep(CHECK_S)
        self._owed.discard(replica)
        self._set_problem(replica, "")

    async def _attempt(self, replica: Replica, *, is_retry: bool) -> str:
        """Return why a replica blocks the rollout, or "" if it is back or no longer wanted here."""
        model, cache = replica.model, self._core.cache
        if model not in self._core.catalogue:
            refusal = self._file.refusals.get(model)
            return "" if refusal is None or refusal.field == "workers" else str(refusal)
        spec, is_cold = self._core.catalogue.get(model), cache.find(replica) is CacheResult.COLD_START
        if is_cold and spec.copies.at_most and await self._count_elsewhere(model) + len(cache.replicas_of(model)) >= spec.copies.at_most:
            return ""
        return await self._load(replica, is_retry=is_retry and is_cold)

    async def _count_elsewhere(self, model: str) -> int:
        return sum([ready_count(each, model) for each in (await self._list_peers()).values()])

    async def _load(self, replica: Replica, *, is_retry: bool) -> str:
        model = replica.model
        try:
            victims = Victims(evicts_no_other=is_retry)
            await self._runtime.load(replica, leaving=victims, cause=Cause("restarted", "in a rollout"))
        except WorkerDraining:  # it takes no part in serving, and its next process gets the record
            await asyncio.sleep(CHECK_S)
            while self._core.is_draining:  # noqa: ASYNC110
                await asyncio.sleep(CHECK_S)
            return await self._attempt(replica, is_retry=is_retry)
        except NoCapacity as error:  # other models need the memory now
            is_served = self._core.cache.serving(model) or await self._count_elsewhere(model)
            return self.problems.get(replica, "" if is_served else str(error))
        except RoostError as error:
            return str(error)
        return ""

    async def _wait_for_minimums(self, is_linked: Callable[[], bool]) -> None:
        while self._owed and not is_linked():  # noqa: ASYNC110
            await asyncio.sleep(CHECK_S / 5)
        plans_until = time.monotonic() + PLAN_S
        while self._owed:
            peers = [each for each in (await self._list_peers()).values() if not each.draining]
            for model in sorted(self._owed_models()):
                if not self._is_short(model, peers, may_be_planned=time.monotonic() < plans_until):
                    self._release(model)
                elif (failure := self._core.failures.snapshot.get(model)) is not None:
                    self._set_problem(Replica(model), failure.why or "it fails here")
            if self._owed:
                await asyncio.sleep(2 * CHECK_S)

    def _is_short(self, model: str, peers: list[WorkerLoadReport], *, may_be_planned: bool) -> bool:
        """Return whether a model works elsewhere, is below its minimum, and may still reach that."""
        core, elsewhere = self._core, sum([ready_count(each, model) for each in peers])
        if model not in core.catalogue or not elsewhere:
            return False
        here = len(core.cache.serving(model))
        if elsewhere + here >= core.catalogue.get(model).copies.at_least_at(time.time()):
            return False
        is_loading = len(core.cache.replicas_of(model)) > here or model in core.tiers.fetches
        is_loading |= any(status.name == model and status.phase != MODEL_PHASE_READY for each in peers for status in each.models)
        return may_be_planned or is_loading or (not here and model in core.failures.snapshot)
