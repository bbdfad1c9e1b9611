"""Execute a scheduler's commands to this worker, such as load, unload and drain. Every command gets a result, even if it fails."""

import asyncio
from collections.abc import Callable
from typing import Final

from google.rpc import code_pb2

from roost.cluster.errors import NoCapacity, RoostError
from roost.cluster.replica import model_of
from roost.infra.errors import to_refusal
from roost.infra.telemetry.logs import get_logger
from roost.scheduler_driver.admin.codec import command_from_wire
from roost.scheduler_driver.admin.commands import (
    Action,
    Cancel,
    Command,
    Drain,
    LoadModel,
    ReadModelAhead,
    RerouteRequests,
    UnloadModel,
    UnpinModel,
)
from roost.scheduler_driver.admin.streams import MAX_COMMANDS
from roost.v1 import coordinator_pb2
from roost.worker.execution.runtime import Runtime
from roost.worker.hosting.model_history import commanded_by
from roost.worker.tasks import until

log: Final = get_logger()


class _CommandCancelled(Exception):
    """The sender cancelled the command."""


class CommandHandler:
    """Runs schedulers' commands (such as load or drain), tracked by id so that they can be cancelled. `clock` gives monotonic seconds."""

    def __init__(self, runtime: Runtime, *, clock: Callable[[], float]) -> None:
        self._runtime = runtime
        self._clock = clock
        self._in_progress = 0
        self._cancel_events: dict[str, asyncio.Event] = {}

    async def execute(self, command: coordinator_pb2.Command) -> coordinator_pb2.CommandResult:
        """Execute a scheduler's command, such as a model load. A failure is reported in the result instead of being raised."""
        self._in_progress += 1
        started = self._clock()
        result = coordinator_pb2.CommandResult(command_id=command.command_id)
        try:
            is_limited = command.WhichOneof("action") != "cancel"  # a cancel frees capacity, so it is exempt from the limit
            if is_limited and self._in_progress > MAX_COMMANDS:
                raise NoCapacity(f"{MAX_COMMANDS} commands are already in progress", 1.0)
            unfinished = await self._run_cancellable(command_from_wire(command))
            if unfinished is not None:
                result.unfinished = unfinished
        except _CommandCancelled:
            result.code, result.message = code_pb2.CANCELLED, "the sender cancelled the command"
        except RoostError as error:
            rejection = to_refusal(error)
            result.code, result.message, result.reason = rejection.code, rejection.message, rejection.reason
        finally:
            self._in_progress -= 1
        result.elapsed_s = self._clock() - started
        log_result = log.debug if command.WhichOneof("action") in ("hand_on", "read_ahead") else log.info  # these are frequent
        log_result("command_done", command=command.WhichOneof("action"), term=command.term, code=result.code, message=result.message)
        return result

    async def _run_cancellable(self, command: Command) -> int | None:
        """Run the command's action until it finishes or is cancelled. Raises _CommandCancelled or the action's error."""
        cancelled = self._cancel_events[command.command_id] = asyncio.Event()
        try:
            unfinished = await until(cancelled, self._run_action(command.action))
        finally:
            del self._cancel_events[command.command_id]
        if cancelled.is_set():
            if isinstance(command.action, LoadModel):
                self._runtime.cancel_load(command.action.model)
            raise _CommandCancelled
        return unfinished

    async def _run_action(self, action: Action) -> int | None:  # noqa: C901 - one case for each command
        """Perform a scheduler's command, such as a model load. For a drain, return the number of unfinished requests; otherwise None."""
        match action:
            case LoadModel(model, is_pinned, leaving, operator, stands_in_for):
                if stands_in_for and self._runtime.core.cache.serving(model_of(model)):
                    self._runtime.stands_in_for[model_of(model)] = stands_in_for, self._clock()
                else:
                    await self._runtime.load(model, is_pinned=is_pinned, leaving=leaving, cause=commanded_by(operator))
            case UnloadModel(model, when_free, migrates, operator):
                await self._runtime.unload(model, when_free=when_free, migrates=migrates, cause=commanded_by(operator))
            case RerouteRequests(model, requests):
                self._runtime.reroute(model, requests)
            case ReadModelAhead(model):
                self._runtime.expect_load(model)
            case UnpinModel(model):
                self._runtime.unpin(model)
                await self._runtime.pins.save()
            case Drain(is_resume, grace_s, restarts):
                if restarts:
                    await self._runtime.restart.check()
                return self._runtime.drain(resume=is_resume, grace_s=grace_s, restarts=restarts)
            case Cancel(command_id):
                if command_id in self._cancel_events:
                    self._cancel_events[command_id].set()
        return None
