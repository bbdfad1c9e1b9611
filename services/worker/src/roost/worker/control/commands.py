"""Execute commands from a coordinator or sidecar. Every command gets a result, even if it fails."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from google.rpc import code_pb2

from roost.cluster.errors import NoCapacity, RoostError
from roost.service.admin.codec import command_from_wire
from roost.service.admin.commands import Action, Cancel, Command, Drain, LoadModel, RerouteRequests, UnloadModel, UnpinModel
from roost.service.admin.streams import MAX_COMMANDS
from roost.service.errors import to_refusal
from roost.service.telemetry.logs import get_logger
from roost.v1 import coordinator_pb2
from roost.worker.runtime import Runtime
from roost.worker.tasks import until

log: Final = get_logger()


class _CalledOff(Exception):
    """The sender cancelled the command."""


class CommandHandler:
    """Runs commands and tracks them by id so that they can be cancelled. `clock` returns monotonic seconds."""

    def __init__(self, runtime: Runtime, *, clock: Callable[[], float]) -> None:
        self._runtime = runtime
        self._clock = clock
        self._under_way = 0
        self._called_off: dict[str, asyncio.Event] = {}

    async def carry_out(self, command: coordinator_pb2.Command) -> coordinator_pb2.CommandResult:
        """Execute a command and return its result, with any error encoded in it."""
        self._under_way += 1
        started = self._clock()
        result = coordinator_pb2.CommandResult(command_id=command.command_id)
        try:
            is_order = command.WhichOneof("action") != "cancel"  # a cancel frees capacity, so it is exempt from the limit
            if is_order and self._under_way > MAX_COMMANDS:
                raise NoCapacity(f"{MAX_COMMANDS} commands are already in progress", 1.0)
            unfinished = await self._unless_called_off(command_from_wire(command))
            if unfinished is not None:
                result.unfinished = unfinished
        except _CalledOff:
            result.code, result.message = code_pb2.CANCELLED, "the sender cancelled the command"
        except RoostError as error:
            refusal = to_refusal(error)
            result.code, result.message, result.reason = refusal.code, refusal.message, refusal.reason
        finally:
            self._under_way -= 1
        result.elapsed_s = self._clock() - started
        tell = log.debug if command.WhichOneof("action") == "hand_on" else log.info  # re-routes are as frequent as requests
        tell("command_done", command=command.WhichOneof("action"), term=command.term, code=result.code, message=result.message)
        return result

    async def _unless_called_off(self, command: Command) -> int | None:
        """Run the command's action until it finishes or is cancelled. Raises _CommandCancelled or the action's error."""
        called_off = self._called_off[command.command_id] = asyncio.Event()
        try:
            unfinished = await until(called_off, self._do(command.action))
        finally:
            del self._called_off[command.command_id]
        if called_off.is_set():
            if isinstance(command.action, LoadModel):
                self._runtime.call_off(command.action.model)
            raise _CalledOff
        return unfinished

    async def _do(self, action: Action) -> int | None:
        """Run one action. Return the number of unfinished requests for a drain, else None."""
        match action:
            case LoadModel(model, is_pinned, leaving):
                await self._runtime.load(model, is_pinned=is_pinned, leaving=leaving)
            case UnloadModel(model, when_free, hands_over):
                await self._runtime.unload(model, when_free=when_free, hands_over=hands_over)
            case RerouteRequests(model, requests):
                self._runtime.hand_on(model, requests)
            case UnpinModel(model):
                self._runtime.unpin(model)
            case Drain(is_resume, grace_s, restarts):
                return self._runtime.drain(resume=is_resume, grace_s=grace_s, restarts=restarts)
            case Cancel(command_id):
                if command_id in self._called_off:
                    self._called_off[command_id].set()
        return None
