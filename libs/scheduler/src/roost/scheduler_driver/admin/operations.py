"""Admin actions on the cluster: load, unload or unpin a model, drain a worker, rebalance. Each is sent as concurrent worker commands.

A `CommandRouter` delivers the commands, over the coordinator's worker streams or through gossip sidecars. A failed command does not stop
the others. The final error lists the workers that failed, the reasons, and the workers that succeeded.
"""

import asyncio
import math
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final, Protocol

from roost.cluster.errors import CommandFailed, InvalidField, NoCapacity, NoWorkers, RoostError, UnknownModel, WorkerUnreachable
from roost.cluster.memory.victims import Victims
from roost.cluster.models.tiers import StorageTier
from roost.cluster.names import check_model_name, check_worker_name
from roost.cluster.replica import model_of
from roost.cluster.view import WorkerEntry
from roost.cluster.worker_state import Liveness
from roost.infra.auth.callers import caller_name
from roost.infra.errors import status_of
from roost.infra.telemetry.logs import Logger
from roost.scheduler.forecast.forecaster import Forecast
from roost.scheduler.load_targets import LoadRequest, LoadTargets, load_targets, unsized_gpu_workers
from roost.scheduler.plans.background import COOLDOWN_S, MAX_PER_MINUTE, Proposal
from roost.scheduler.plans.plan import PlannedAction, PlannedLoad
from roost.scheduler.plans.registry import plan_factory
from roost.scheduler.replacements import last_replicas, next_replacements, replicas_to_keep
from roost.scheduler_driver.admin.commands import Action, CommandResult, Drain, LoadModel, UnloadModel, UnpinModel
from roost.scheduler_driver.metrics import CommandMetrics
from roost.scheduler_driver.shell import DeciderShell

REPORT_WAIT_S: Final = 2.0  # for a worker's report of a model that it has just loaded


class CommandRouter(Protocol):
    """Delivers commands to workers."""

    def __contains__(self, worker_id: object, /) -> bool:
        """Return whether a command can be sent to this worker now."""

    async def command(self, worker_id: str, action: Action, timeout_s: float) -> CommandResult:
        """Send a command and return its result, even a failed one, within `timeout_s`. Raises NoCapacity, WorkerUnreachable."""
        ...


@dataclass(frozen=True, slots=True)
class OperationResult:
    """One worker's result of an admin action. `unfinished` is the number of requests left after a drain, or None if unknown."""

    worker_id: str
    elapsed_s: float = 0.0
    is_unchanged: bool = False
    unfinished: int | None = None


@dataclass(frozen=True, slots=True)
class PlanStepResult:
    """A model load or migration that the scheduler proposed, and the outcome of executing it (None for a dry run)."""

    proposal: Proposal
    outcome: OperationResult | RoostError | None = None


Attempts = Mapping[str, OperationResult | RoostError]


class Operations:
    """Runs admin actions by sending commands to workers. If a command fails, a method raises the worker's error or CommandFailed."""

    def __init__(self, scheduler: DeciderShell, router: CommandRouter, *, metrics: CommandMetrics, log: Logger) -> None:
        self._scheduler = scheduler
        self._router = router
        self._metrics = metrics
        self._log = log

    async def load(self, request: LoadRequest, timeout_s: float) -> list[OperationResult]:
        """Load a model and wait until it is ready on all target workers. Raises an error if no suitable workers can be chosen."""
        request = replace(request, model=self._resolve(request.model))
        try:
            targets = self._targets(request)
        except NoWorkers:
            if not (unsized := unsized_gpu_workers(self._scheduler.view, request)):
                raise
            await self._command(unsized, LoadModel(request.model, operator=caller_name()), timeout_s)
            with suppress(TimeoutError):
                async with asyncio.timeout(REPORT_WAIT_S):
                    await self._scheduler.changes.until(lambda: not unsized_gpu_workers(self._scheduler.view, request))
            targets = self._targets(request)
        action = LoadModel(request.model, request.is_pinned, operator=caller_name())
        async with asyncio.TaskGroup() as tasks:
            running = {
                worker_id: [
                    tasks.create_task(self._attempt(worker_id, replace(action, model=name), timeout_s))
                    for name in targets.replicas.get(worker_id) or (request.model,)
                ]
                for worker_id in targets.to_load
            }
        done = _results_or_raise({worker_id: _worst([each.result() for each in attempts]) for worker_id, attempts in running.items()})
        return _sort_by_worker([*done, *(OperationResult(worker_id, is_unchanged=True) for worker_id in targets.unchanged)])

    def _targets(self, request: LoadRequest) -> LoadTargets:
        return load_targets(self._scheduler.view, request, self._scheduler.placer.reserved, self._router.__contains__)

    async def unload(self, model: str, worker_id: str, timeout_s: float, *, when_free: bool = False) -> list[OperationResult]:
        """Unload a model from one worker, or from all live workers if `worker_id` is empty. Raises UnknownModel, UnknownWorker."""
        return await self._command_replicas(UnloadModel(model, when_free, operator=caller_name()), worker_id, timeout_s)

    async def unpin(self, model: str, worker_id: str, timeout_s: float) -> list[OperationResult]:
        """Let one worker evict a pinned model again, or all live workers if `worker_id` is empty. Raises UnknownModel, UnknownWorker."""
        return await self._command_replicas(UnpinModel(model), worker_id, timeout_s)

    def _resolve(self, name: str) -> str:
        """Return a model's canonical name, or for a variant its model's. Raises InvalidField for a group."""
        if (group := self._scheduler.view.group_of(name)) is not None:
            raise InvalidField("model", f"{name} is a group; name one of its models: {', '.join(group.models)}")
        known = self._scheduler.view.model(name := self._scheduler.view.resolve_alias(name))
        return known.base if known is not None and known.is_variant else name

    async def _command_replicas(self, action: UnloadModel | UnpinModel, worker_id: str, timeout_s: float) -> list[OperationResult]:
        view = self._scheduler.view
        model = self._resolve(check_model_name(model_of(action.model)))
        action = replace(action, model=model)
        view.check_known(model)
        if worker_id:
            holders = [view.entry(check_worker_name(worker_id, "worker_id"))]
        else:
            live = [entry for entry in view.entries.values() if entry.liveness is Liveness.LIVE]
            holders = [entry for entry in live if _holds(entry, model) or _may_await_pin(entry, model)]
        affected = {entry.node_id for entry in holders if _is_affected(entry, action, view.base_of(model))}
        if isinstance(action, UnloadModel):
            unaffected = [entry for entry in (holders if worker_id else live) if entry.node_id not in affected]
            await self._cancel_restoration(unaffected, action, min(timeout_s, REPORT_WAIT_S))
        done = await self._command(sorted(affected), action, timeout_s)
        return _sort_by_worker(
            [*done, *(OperationResult(entry.node_id, is_unchanged=True) for entry in holders if entry.node_id not in affected)]
        )

    async def _cancel_restoration(self, workers: list[WorkerEntry], action: UnloadModel, timeout_s: float) -> None:
        """Send an unload to workers that seem not to hold the model. After a restart, one with GPUs may be about to bring it back."""

        async def send(worker_id: str) -> None:
            with suppress(RoostError):  # as far as anyone can see, it has nothing to unload
                await self._router.command(worker_id, action, timeout_s)

        await asyncio.gather(*(send(entry.node_id) for entry in workers if len(entry.state.pools) > 1))

    async def drain(self, worker_id: str, drain: Drain, timeout_s: float) -> int:
        """Drain a worker and return the number of requests that it still has to finish.

        Requests that outlast the grace period migrate, if another worker is available. An unknown `worker_id` raises UnknownWorker.
        """
        entry = self._scheduler.view.entry(check_worker_name(worker_id, "worker_id"))
        if drain.grace_s is not None and not any(
            other.is_available for other in self._scheduler.view.entries.values() if other is not entry
        ):
            self._log.warning("nobody_to_hand_over_to", worker_id=entry.node_id)
            drain = replace(drain, grace_s=None)
        [drained] = await self._command([entry.node_id], drain, timeout_s)
        if drained.unfinished is not None:
            return drained.unfinished
        state = self._scheduler.view.entries.get(worker_id, entry).state
        return state.queue_depth + state.busy_slots

    async def replace_replicas(self, worker_id: str, timeout_s: float) -> list[OperationResult]:
        """Load replacements for a worker's replicas where memory is free, and return the loads that succeed. Raises UnknownWorker."""
        leaving = self._scheduler.view.entry(check_worker_name(worker_id, "worker_id")).state
        context = self._scheduler.placer.plan_context
        wanted, tried, outcomes = replicas_to_keep(context, leaving), set[PlannedLoad](), []
        while loads := next_replacements(context, leaving, wanted, tried):
            tried.update(loads)
            outcomes += await asyncio.gather(*(self._load_replacement(each, timeout_s) for each in loads))
        for last in last_replicas(context, leaving):
            holder, name = context.fleet.address(last.node_id, last.model)
            action = LoadModel(name, victims=Victims(evicts_no_other=True), stands_in_for=worker_id)
            await self._attempt(holder, action, REPORT_WAIT_S)
        return [each for each in outcomes if isinstance(each, OperationResult)]

    async def _load_replacement(self, load: PlannedLoad, timeout_s: float) -> OperationResult | RoostError:
        fleet = self._scheduler.placer.fleet
        worker_id, name = fleet.address(load.node_id, load.model)
        is_under_way = load.node_id in fleet.loading_on(load.model)
        outcome = await self._attempt(worker_id, LoadModel(name, victims=Victims(evicts_no_other=not is_under_way)), timeout_s)
        if isinstance(outcome, OperationResult):
            with suppress(TimeoutError):
                async with asyncio.timeout(REPORT_WAIT_S):
                    await self._scheduler.changes.until(lambda: load.node_id in fleet.ready_on(load.model))
        return outcome

    async def plan(self, names: Sequence[str], timeout_s: float, *, execute: bool) -> list[PlanStepResult]:
        """Return the model loads and migrations that the named rebalancing rules (default: all) propose. `execute` runs them too.

        A failed step is returned with its error. Raises InvalidField for an unknown rule name.
        """
        for name in names:
            plan_factory(name)
        proposals = [each for each in self._scheduler.planner.proposals if not names or each.plan in names]
        if not execute:
            return [PlanStepResult(each) for each in proposals]
        async with asyncio.TaskGroup() as tasks:
            running = [tasks.create_task(self._execute_step(each.step, timeout_s)) for each in proposals]
        return [PlanStepResult(each, task.result()) for each, task in zip(proposals, running, strict=True)]

    def forecast(self) -> list[Forecast]:
        """Return the demand forecast for each model that has had requests."""
        placer, now = self._scheduler.placer, self._scheduler.now
        fleet, costs, forecaster = placer.plan_context
        return forecaster.forecasts(fleet, costs, now)

    async def _execute_step(self, step: PlannedAction, timeout_s: float) -> OperationResult | RoostError:
        if not self._scheduler.planner.try_start(step, self._scheduler.now):
            return NoCapacity(
                f"rate limited: this step ran in the last {COOLDOWN_S:g} s, or {MAX_PER_MINUTE} steps ran in a minute", COOLDOWN_S
            )
        worker_id, name = self._scheduler.placer.fleet.address(step.node_id, step.model)
        action = LoadModel(name) if isinstance(step, PlannedLoad) else UnloadModel(name, migrates=True)
        return await self._attempt(worker_id, action, timeout_s)

    async def _command(self, worker_ids: Iterable[str], action: Action, timeout_s: float) -> list[OperationResult]:
        async with asyncio.TaskGroup() as tasks:
            running = {worker_id: tasks.create_task(self._attempt(worker_id, action, timeout_s)) for worker_id in worker_ids}
        return _results_or_raise({worker_id: task.result() for worker_id, task in running.items()})

    async def _attempt(self, worker_id: str, action: Action, timeout_s: float) -> OperationResult | RoostError:
        try:
            outcome: OperationResult | RoostError = await self._send(worker_id, action, timeout_s)
        except (CommandFailed, WorkerUnreachable, NoCapacity) as failure:
            outcome = failure
        self._metrics.record_command(action.kind, outcome)
        self._log_outcome(worker_id, action, outcome)
        return outcome

    async def _send(self, worker_id: str, action: Action, timeout_s: float) -> OperationResult:
        result = await self._router.command(worker_id, action, timeout_s)
        if result.code:
            is_missing = result.reason == UnknownModel.reason
            elsewhere = self._where_else(model_of(action.model), worker_id) if is_missing and isinstance(action, LoadModel) else ""
            raise CommandFailed(worker_id, result.code, result.reason, elsewhere or result.message)
        return OperationResult(worker_id, result.elapsed_s, unfinished=result.unfinished)

    def _where_else(self, model: str, worker_id: str) -> str:
        """Say which other worker has a model of its own, and how to share it. Return "" if none has."""
        view = self._scheduler.view
        listed = [(name, view.model_on(entry, model)) for name, entry in view.entries.items() if entry.catalogue is not None]
        holders = [name for name, known in listed if known is not None and name != worker_id]
        if not holders or any(name == worker_id and known is not None for name, known in listed):
            return ""
        return (
            f"{model} is only in the folder or models file of {min(holders)}, and such models are not copied; "
            f"for every worker to serve it, run `roost models add {model} --cluster --source FILE` where its file is"
        )

    def _log_outcome(self, worker_id: str, action: Action, outcome: OperationResult | RoostError) -> None:
        if isinstance(outcome, RoostError):
            self._log.warning("command_failed", worker_id=worker_id, command=action.kind, why=str(outcome))
        else:
            self._log.info("command_done", worker_id=worker_id, command=action.kind, elapsed_s=round(outcome.elapsed_s, 3))


def _worst(outcomes: list[OperationResult | RoostError]) -> OperationResult | RoostError:
    """Return a worker's result for several commands: an error if there is one, or else that of the slowest."""
    return max(outcomes, key=lambda each: math.inf if isinstance(each, RoostError) else each.elapsed_s)


def _results_or_raise(attempts: Attempts) -> list[OperationResult]:
    """Return each worker's result if an admin action succeeded on all workers. Otherwise raise one error that covers all failures."""
    failures = {worker_id: outcome for worker_id, outcome in sorted(attempts.items()) if isinstance(outcome, RoostError)}
    done = [outcome for outcome in attempts.values() if isinstance(outcome, OperationResult)]
    if not failures:
        return done
    first = next(iter(failures.values()))
    if len(attempts) == 1:
        raise first
    finished = f" (done on {', '.join(outcome.worker_id for outcome in _sort_by_worker(done))})" if done else ""
    named, summary = _summarize_failures(failures)
    reason = first.worker_reason if isinstance(first, CommandFailed) else first.reason
    raise CommandFailed(named, status_of(first).value[0], reason, summary + finished)


def _summarize_failures(failures: Mapping[str, RoostError]) -> tuple[str, str]:
    """Summarize several workers' errors by cause, as in "w1, w2: cause; w3: other cause". Return that text split at the first ": "."""
    workers: dict[str, list[str]] = {}
    for worker_id, failure in failures.items():
        why = str(failure).removeprefix(f"{worker_id}: ").removeprefix(f"{worker_id} ")
        workers.setdefault(why, []).append(worker_id)
    (why, first), *others = workers.items()
    return ", ".join(first), "; ".join([why, *(f"{', '.join(names)}: {why}" for why, names in others)])


def _holds(entry: WorkerEntry, model: str) -> bool:
    """Return whether the worker has the model in any form other than files on disk: loaded, loading, sleeping or downloading."""
    stored = [each for name, each in entry.state.stored.items() if model_of(name) == model]
    return model in entry.state.models or any(each.tier is not StorageTier.DISK for each in stored)


def _may_await_pin(entry: WorkerEntry, model: str) -> bool:
    """Return whether the worker may hold a pin of the model that its report does not show, because the model has failed or cannot load."""
    return model in map(model_of, entry.state.failing)


def _is_affected(entry: WorkerEntry, action: UnloadModel | UnpinModel, base: str) -> bool:
    """Return whether an unload or unpin command would change anything on this worker.

    `base` is the base model if the action names a LoRA adapter, else the action's own model.
    """
    if _may_await_pin(entry, base) and base not in entry.state.models:
        return True
    if isinstance(action, UnloadModel):
        return _holds(entry, model_of(action.model))
    status = entry.state.models.get(base)
    return status is not None and (status.is_pinned or not status.is_ready)


def _sort_by_worker(outcomes: list[OperationResult]) -> list[OperationResult]:
    return sorted(outcomes, key=lambda outcome: outcome.worker_id)
