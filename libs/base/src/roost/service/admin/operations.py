"""Operator actions on the cluster: load, unload, unpin, drain and plan. Each is sent to workers as concurrent commands.

A `CommandRouter` delivers the commands, over the coordinator's worker streams or through gossip sidecars. A failed command does not stop
the others. The final error lists the workers that failed, the reasons, and the workers that succeeded.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

from roost.cluster.errors import CommandFailed, NoCapacity, RoostError, WorkerUnreachable
from roost.cluster.names import check_model_name, check_worker_name
from roost.cluster.view import ClusterView, WorkerEntry
from roost.cluster.worker_state import Liveness
from roost.placement.forecast.forecaster import Forecast
from roost.placement.load_targets import LoadRequest, load_targets
from roost.placement.placer import Placer
from roost.placement.plans.background import MOST_A_MINUTE, RESTS_S, BackgroundPlanner, Proposal
from roost.placement.plans.plan import PlannedLoad, Step
from roost.placement.plans.registry import plan_factory
from roost.service.admin.commands import Action, CommandResult, Drain, LoadModel, UnloadModel, UnpinModel
from roost.service.errors import status_of
from roost.service.telemetry.logs import Logger


class ClusterSource(Protocol):
    """Provides the scheduler's current view of the cluster."""

    @property
    def view(self) -> ClusterView: ...

    @property
    def placer(self) -> Placer: ...

    @property
    def initiative(self) -> BackgroundPlanner: ...

    @property
    def now(self) -> float: ...


class CommandRouter(Protocol):
    """Delivers commands to workers."""

    def __contains__(self, worker_id: object, /) -> bool:
        """Return whether the worker is reachable."""

    async def command(self, worker_id: str, action: Action, timeout_s: float) -> CommandResult:
        """Send a command and return its result, even a failed one, within `timeout_s`. Raises NoCapacity, WorkerUnreachable."""
        ...


class CommandCounter(Protocol):
    """Counts finished commands. The outcome is a RoostError if the command failed."""

    def commanded(self, command: str, outcome: object) -> None: ...


@dataclass(frozen=True, slots=True)
class OperationResult:
    """One worker's result of an operation. `unfinished` is the number of requests left after a drain, or None if unknown."""

    worker_id: str
    elapsed_s: float = 0.0
    is_unchanged: bool = False
    unfinished: int | None = None


@dataclass(frozen=True, slots=True)
class Planned:
    """A step proposed by a plan, and its outcome. The outcome is None for a dry run."""

    proposal: Proposal
    outcome: OperationResult | RoostError | None = None


Attempts = Mapping[str, OperationResult | RoostError]


class Operations:
    """Executes operator actions. `timeout_s` is each worker's time to respond. Failures are raised as in `_results_or_raise`."""

    def __init__(self, knowledge: ClusterSource, reach: CommandRouter, *, metrics: CommandCounter, log: Logger) -> None:
        self._knowledge = knowledge
        self._reach = reach
        self._metrics = metrics
        self._log = log

    async def load(self, wish: LoadRequest, timeout_s: float) -> list[OperationResult]:
        """Load a model and wait until it is ready on all target workers. Also raises the errors of `load_targets`."""
        wish = replace(wish, model=self._knowledge.view.meant(wish.model))
        targets = load_targets(self._knowledge.view, wish, self._knowledge.placer.reserved, self._reach.__contains__)
        done = await self._command(targets.to_load, LoadModel(wish.model, wish.is_pinned), timeout_s)
        return _ordered([*done, *(OperationResult(worker_id, is_unchanged=True) for worker_id in targets.unchanged)])

    async def unload(self, model: str, worker_id: str, timeout_s: float, *, when_free: bool = False) -> list[OperationResult]:
        """Unload a model from `worker_id`, or from every live worker that has it. Also raises UnknownModel, UnknownWorker."""
        return await self._at_holders(UnloadModel(model, when_free), worker_id, timeout_s)

    async def unpin(self, model: str, worker_id: str, timeout_s: float) -> list[OperationResult]:
        """Unpin a model on `worker_id`, or on every live worker that has it. Also raises UnknownModel, UnknownWorker."""
        return await self._at_holders(UnpinModel(model), worker_id, timeout_s)

    async def _at_holders(self, action: UnloadModel | UnpinModel, worker_id: str, timeout_s: float) -> list[OperationResult]:
        view = self._knowledge.view
        model = view.meant(check_model_name(action.model))
        action = replace(action, model=model)
        view.check_known(model)
        if worker_id:
            holders = [view.entry(check_worker_name(worker_id, "worker_id"))]
        else:
            holders = [entry for entry in view.entries.values() if entry.liveness is Liveness.LIVE and model in entry.state.models]
        concerned = {entry.node_id for entry in holders if _concerns(entry, action)}
        done = await self._command(sorted(concerned), action, timeout_s)
        return _ordered(
            [*done, *(OperationResult(entry.node_id, is_unchanged=True) for entry in holders if entry.node_id not in concerned)]
        )

    async def drain(self, worker_id: str, asked: Drain, timeout_s: float) -> int:
        """Drain a worker and return the number of requests that it still has to finish.

        Requests that outlast the grace period migrate, if another worker is available. Also raises UnknownWorker.
        """
        entry = self._knowledge.view.entry(check_worker_name(worker_id, "worker_id"))
        if asked.grace_s is not None and not any(
            other.is_available for other in self._knowledge.view.entries.values() if other is not entry
        ):
            self._log.warning("nobody_to_hand_over_to", worker_id=entry.node_id)
            asked = replace(asked, grace_s=None)
        [drained] = await self._command([entry.node_id], asked, timeout_s)
        if drained.unfinished is not None:
            return drained.unfinished
        return _unfinished(self._knowledge.view.entries.get(worker_id, entry))

    async def plan(self, names: Sequence[str], timeout_s: float, *, carries_out: bool) -> list[Planned]:
        """Return the steps that the named plans (or all plans) propose. With `execute`, also run the steps concurrently.

        A failed step is returned with its error. Raises InvalidField for an unknown plan.
        """
        for name in names:
            plan_factory(name)
        proposals = [each for each in self._knowledge.initiative.proposals if not names or each.plan in names]
        if not carries_out:
            return [Planned(each) for each in proposals]
        async with asyncio.TaskGroup() as tasks:
            running = [tasks.create_task(self._carry_out(each.step, timeout_s)) for each in proposals]
        return [Planned(each, task.result()) for each, task in zip(proposals, running, strict=True)]

    def forecast(self) -> list[Forecast]:
        """Return the demand forecast for each model that has had requests."""
        placer, now = self._knowledge.placer, self._knowledge.now
        fleet, costs, foresight = placer.ground
        return foresight.forecasts(fleet, costs, now)

    async def _carry_out(self, step: Step, timeout_s: float) -> OperationResult | RoostError:
        if not self._knowledge.initiative.begins(step, self._knowledge.now):
            return NoCapacity(f"rate limited: this step ran in the last {RESTS_S:g} s, or {MOST_A_MINUTE} steps ran in a minute", RESTS_S)
        action = LoadModel(step.model) if isinstance(step, PlannedLoad) else UnloadModel(step.model, hands_over=True)
        return await self._attempt(step.node_id, action, timeout_s)

    async def _command(self, worker_ids: Iterable[str], action: Action, timeout_s: float) -> list[OperationResult]:
        async with asyncio.TaskGroup() as tasks:
            running = {worker_id: tasks.create_task(self._attempt(worker_id, action, timeout_s)) for worker_id in worker_ids}
        return _settled({worker_id: task.result() for worker_id, task in running.items()})

    async def _attempt(self, worker_id: str, action: Action, timeout_s: float) -> OperationResult | RoostError:
        try:
            outcome: OperationResult | RoostError = await self._one(worker_id, action, timeout_s)
        except (CommandFailed, WorkerUnreachable, NoCapacity) as failure:
            outcome = failure
        self._metrics.commanded(action.kind, outcome)
        self._log_outcome(worker_id, action, outcome)
        return outcome

    async def _one(self, worker_id: str, action: Action, timeout_s: float) -> OperationResult:
        result = await self._reach.command(worker_id, action, timeout_s)
        if result.code:
            raise CommandFailed(worker_id, result.code, result.reason, result.message)
        return OperationResult(worker_id, result.elapsed_s, unfinished=result.unfinished)

    def _log_outcome(self, worker_id: str, action: Action, outcome: OperationResult | RoostError) -> None:
        if isinstance(outcome, RoostError):
            self._log.warning("command_failed", worker_id=worker_id, command=action.kind, why=str(outcome))
        else:
            self._log.info("command_done", worker_id=worker_id, command=action.kind, elapsed_s=round(outcome.elapsed_s, 3))


def _settled(attempts: Attempts) -> list[OperationResult]:
    """Return the results if all commands succeeded. Otherwise raise a single command's error, or a CommandFailed that lists all."""
    failures = {worker_id: outcome for worker_id, outcome in sorted(attempts.items()) if isinstance(outcome, RoostError)}
    done = [outcome for outcome in attempts.values() if isinstance(outcome, OperationResult)]
    if not failures:
        return done
    first = next(iter(failures.values()))
    if len(attempts) == 1:
        raise first
    finished = f" (done on {', '.join(outcome.worker_id for outcome in _ordered(done))})" if done else ""
    named, told = _told(failures)
    raise CommandFailed(named, _code(first), _reason(first), told + finished)


def _told(failures: Mapping[str, RoostError]) -> tuple[str, str]:
    """Group the failed workers by reason. Return the first group's worker ids, and a message that covers all groups."""
    workers: dict[str, list[str]] = {}
    for worker_id, failure in failures.items():
        why = str(failure).removeprefix(f"{worker_id}: ").removeprefix(f"{worker_id} ")
        workers.setdefault(why, []).append(worker_id)
    (why, first), *others = workers.items()
    return ", ".join(first), "; ".join([why, *(f"{', '.join(names)}: {why}" for why, names in others)])


def _code(failure: RoostError) -> int:
    """Return the error's google.rpc.Code."""
    number: int = status_of(failure).value[0]
    return number


def _reason(failure: RoostError) -> str:
    return failure.worker_reason if isinstance(failure, CommandFailed) else failure.reason


def _concerns(entry: WorkerEntry, action: UnloadModel | UnpinModel) -> bool:
    """Return whether the action affects this worker. Only the worker knows whether a model that is still loading is pinned."""
    status = entry.state.models.get(action.model)
    return status is not None and (isinstance(action, UnloadModel) or status.is_pinned or not status.is_ready)


def _unfinished(entry: WorkerEntry) -> int:
    return entry.state.queue_depth + entry.state.busy_slots


def _ordered(outcomes: list[OperationResult]) -> list[OperationResult]:
    return sorted(outcomes, key=lambda outcome: outcome.worker_id)
