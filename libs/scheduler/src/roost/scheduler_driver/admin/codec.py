"""Convert worker commands, their results and admin API requests to and from protobuf."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from typing import Final

from roost.cluster.errors import InvalidField, RoostError
from roost.cluster.memory.victims import Victims
from roost.cluster.names import check_model_name
from roost.cluster.replica import from_wire_name, replicas_to_wire, to_wire_name, victims_from_wire, worker_of
from roost.cluster.values import attributes
from roost.scheduler.forecast.forecaster import Forecast
from roost.scheduler.load_targets import LoadRequest
from roost.scheduler.plans.plan import PlannedLoad
from roost.scheduler_driver.admin.commands import (
    Action,
    Cancel,
    Command,
    CommandResult,
    Drain,
    LoadModel,
    ReadModelAhead,
    RerouteRequests,
    UnloadModel,
    UnpinModel,
)
from roost.scheduler_driver.admin.operations import OperationResult, PlanStepResult
from roost.v1 import coordinator_pb2, worker_pb2

MAX_GRACE_S: Final = 86_400.0  # a day
MAX_RESULT_TEXT: Final = 2_000  # characters of a worker's error message to keep


def result_from_wire(result: coordinator_pb2.CommandResult) -> CommandResult:
    """Decode a command result. Raises InvalidField."""
    if not math.isfinite(result.elapsed_s) or result.elapsed_s < 0:
        raise InvalidField("result.elapsed_s", "must be a finite number of seconds, 0 or more")
    return CommandResult(
        command_id=result.command_id,
        code=result.code,
        message=result.message[:MAX_RESULT_TEXT],
        reason=result.reason[:MAX_RESULT_TEXT],
        elapsed_s=result.elapsed_s,
        unfinished=result.unfinished if result.HasField("unfinished") else None,
    )


def result_to_wire(result: CommandResult) -> coordinator_pb2.CommandResult:
    return coordinator_pb2.CommandResult(**asdict(result))


def command_to_wire(command: Command) -> coordinator_pb2.Command:
    wire = coordinator_pb2.Command(command_id=command.command_id, term=command.term)
    action = command.action
    match action:
        case LoadModel(model, is_pinned, victims, operator, stands_in_for):
            load = coordinator_pb2.LoadModelCommand(
                model=to_wire_name(model),
                pin=is_pinned,
                operator=operator,
                in_place_of=replicas_to_wire(victims.in_place_of),
                spare_copies=replicas_to_wire(victims.spare_copies),
                evicts_no_other=victims.evicts_no_other,
                stands_in_for=stands_in_for,
            )
            wire.load_model.CopyFrom(load)
        case UnloadModel(model, when_free, migrates, operator):
            wire.unload_model.CopyFrom(
                coordinator_pb2.UnloadModelCommand(model=to_wire_name(model), when_free=when_free, hand_over=migrates, operator=operator)
            )
        case RerouteRequests(model, requests):
            wire.hand_on.CopyFrom(coordinator_pb2.HandOnCommand(model=to_wire_name(model), requests=requests))
        case ReadModelAhead(model):
            wire.read_ahead.CopyFrom(coordinator_pb2.ReadAheadCommand(model=model))
        case UnpinModel(model):
            wire.unpin_model.CopyFrom(coordinator_pb2.UnpinModelCommand(model=model))
        case Drain(is_resume, grace_s, restarts):
            wire.drain.CopyFrom(coordinator_pb2.DrainCommand(resume=is_resume, grace_s=grace_s, restart=restarts))
        case Cancel(command_id):
            wire.cancel.CopyFrom(coordinator_pb2.CancelCommand(command_id=command_id))
    return wire


def command_from_wire(command: coordinator_pb2.Command) -> Command:
    """Decode a command. Raises InvalidField, also for an unknown action."""
    return Command(command.command_id, _action_from_wire(command), command.term)


def _action_from_wire(command: coordinator_pb2.Command) -> Action:  # noqa: PLR0911 - one for each action
    match command.WhichOneof("action"):
        case "load_model":
            load = command.load_model
            named, spare_copies = victims_from_wire(load.in_place_of, "in_place_of"), victims_from_wire(load.spare_copies, "spare_copies")
            victims = Victims(named, spare_copies, load.evicts_no_other)
            return LoadModel(from_wire_name(check_model_name(load.model)), load.pin, victims, load.operator, load.stands_in_for)
        case "unload_model":
            unload = command.unload_model
            return UnloadModel(
                from_wire_name(check_model_name(unload.model)),
                when_free=unload.when_free,
                migrates=unload.hand_over,
                operator=unload.operator,
            )
        case "hand_on":
            return RerouteRequests(from_wire_name(check_model_name(command.hand_on.model)), command.hand_on.requests)
        case "read_ahead":
            return ReadModelAhead(check_model_name(command.read_ahead.model))
        case "unpin_model":
            return UnpinModel(check_model_name(command.unpin_model.model))
        case "drain":
            return drain_from_wire(command.drain)
        case "cancel":
            return Cancel(command.cancel.command_id)
        case _:
            raise InvalidField("action", "must be one of load_model, unload_model, hand_on, read_ahead, unpin_model, drain, cancel")


def drain_from_wire(drain: coordinator_pb2.DrainCommand | coordinator_pb2.DrainWorkerRequest) -> Drain:
    """Decode a drain request. Raises InvalidField."""
    if drain.resume and drain.restart:
        raise InvalidField("restart", "cannot be given together with resume; leave one of them out")
    return Drain(is_resume=drain.resume, grace_s=grace_from_wire(drain), restarts=drain.restart)


def grace_from_wire(
    drain: coordinator_pb2.DrainCommand | coordinator_pb2.DrainWorkerRequest | worker_pb2.DrainRequest,
) -> float | None:
    """Decode a drain's grace period: the seconds that running requests get to finish, or None for no limit. Raises InvalidField."""
    if not drain.HasField("grace_s"):
        return None
    if not 0 <= drain.grace_s <= MAX_GRACE_S:
        raise InvalidField("grace_s", f"must be 0-{MAX_GRACE_S:g} seconds (got {drain.grace_s:g})")
    return drain.grace_s


def load_request_from_wire(request: coordinator_pb2.LoadModelRequest) -> LoadRequest:
    """Decode an admin API request to load a model. Raises InvalidField."""
    return LoadRequest(request.model, request.replicas or 1, request.worker_id, is_pinned=request.pin)


def outcomes_to_wire(outcomes: Iterable[OperationResult]) -> Sequence[coordinator_pb2.WorkerOutcome]:
    return [_outcome_to_wire(outcome) for outcome in outcomes]


def _outcome_to_wire(outcome: OperationResult) -> coordinator_pb2.WorkerOutcome:
    return coordinator_pb2.WorkerOutcome(worker_id=outcome.worker_id, elapsed_s=outcome.elapsed_s, unchanged=outcome.is_unchanged)


def planned_to_wire(planned: PlanStepResult) -> coordinator_pb2.PlannedStep:
    (plan, step, is_on), outcome = planned.proposal, planned.outcome
    return coordinator_pb2.PlannedStep(
        plan=plan,
        worker_id=worker_of(step.node_id),
        model=step.model,
        action=coordinator_pb2.PLANNED_ACTION_LOAD if isinstance(step, PlannedLoad) else coordinator_pb2.PLANNED_ACTION_MOVE,
        reason=step.why,
        automatic=is_on,
        outcome=_outcome_to_wire(outcome) if isinstance(outcome, OperationResult) else None,
        failure=str(outcome) if isinstance(outcome, RoostError) else "",
    )


def forecast_to_wire(forecast: Forecast) -> coordinator_pb2.ModelForecast:
    return coordinator_pb2.ModelForecast(
        **attributes(forecast, "model", "rate", "copies_wanted", "copies_held", "idle_s"),
        held_for_s=forecast.held_for_s if math.isfinite(forecast.held_for_s) else None,
        loads_in_s=forecast.loads_in_s if math.isfinite(forecast.loads_in_s) else None,
        **attributes(forecast, "prewarmed_used", "prewarmed_wasted", "min_copies", "max_copies"),
    )
