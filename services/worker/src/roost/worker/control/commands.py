"""What a worker does when a coordinator or a sidecar commands it. Every command is answered, whatever came of it."""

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
    """Whoever sent the command does not want it any more."""


class CommandHandler:
    """State: the commands under way, by id, and who of them is called off. `clock` is monotonic, in seconds."""

    def __init__(self, runtime: Runtime, *, clock: Callable[[], float]) -> None:
        self._runtime = runtime
        self._clock = clock
        self._under_way = 0
        self._called_off: dict[str, asyncio.Event] = {}

    async def carry_out(self, command: coordinator_pb2.Command) -> coordinator_pb2.CommandResult:
        """The answer to it."""
        self._under_way += 1
        started = self._clock()
        result = coordinator_pb2.CommandResult(command_id=command.command_id)
        try:
            is_order = command.WhichOneof("action") != "cancel"  # what makes room is not refused for want of it
            if is_order and self._under_way > MAX_COMMANDS:
                raise NoCapacity(f"{MAX_COMMANDS} commands are under way", 1.0)
            unfinished = await self._unless_called_off(command_from_wire(command))
            if unfinished is not None:
                result.unfinished = unfinished
        except _CalledOff:
            result.code, result.message = code_pb2.CANCELLED, "it was called off by who sent it"
        except RoostError as error:
            refusal = to_refusal(error)
            result.code, result.message, result.reason = refusal.code, refusal.message, refusal.reason
        finally:
            self._under_way -= 1
        result.elapsed_s = self._clock() - started
        tell = log.debug if command.WhichOneof("action") == "hand_on" else log.info  # as many as requests
        tell("command_done", command=command.WhichOneof("action"), term=command.term, code=result.code, message=result.message)
        return result

    async def _unless_called_off(self, command: Command) -> int | None:
        """As `_do`. Raises _CalledOff, and what has gone wrong with the action."""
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
        """After a drain, the requests still to finish."""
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
