"""Send the model loads, evictions and request re-routes that the scheduler decides on to the workers, as concurrent commands.

At most MAX_PENDING_COMMANDS are queued or in flight, and at most 1 per worker and model. Excess commands are dropped. That is safe, because
requests are placed by the workers' reported state whether or not a command was executed.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from roost.cluster.errors import NoCapacity, RoostError
from roost.cluster.replica import ModelOrReplica, as_replica, log_fields
from roost.infra.telemetry.logs import Logger
from roost.scheduler.effects import CommandEffect, LoadEffect, MigrateEffect, ReadAheadEffect, RerouteEffect
from roost.scheduler_driver.admin.commands import Action, LoadModel, ReadModelAhead, RerouteRequests, UnloadModel
from roost.scheduler_driver.admin.operations import CommandRouter

MAX_PENDING_COMMANDS: Final = 64  # each worker loads 1 model at a time; queued requests trigger a dropped load again
_EVENT_PREFIXES: Final = {LoadEffect: "load", RerouteEffect: "hand_on", MigrateEffect: "move", ReadAheadEffect: "read_ahead"}


class CommandDispatcher:
    """Sends the scheduler's commands to workers, each with a timeout of `timeout_s`, and logs the results. Use from one event loop."""

    def __init__(self, *, timeout_s: float, log: Logger) -> None:
        self._timeout_s = timeout_s
        self._log = log
        self._queue: asyncio.Queue[CommandEffect] = asyncio.Queue(maxsize=MAX_PENDING_COMMANDS)
        self._pending: set[tuple[str, ModelOrReplica]] = set()

    def submit(self, effect: CommandEffect) -> None:
        """Queue a command for `run` to send. Drop it if the queue is full or a command is pending for the same worker and model."""
        key = (effect.node_id, effect.model)
        is_sent = key not in self._pending and len(self._pending) < MAX_PENDING_COMMANDS
        if is_sent:
            self._pending.add(key)
            self._queue.put_nowait(effect)
        self._log_method(effect)(
            f"{_EVENT_PREFIXES[type(effect)]}_wanted",
            worker_id=effect.node_id,
            **log_fields(as_replica(effect.model)),
            is_sent=is_sent,
            why=effect.why,
        )

    async def run(self, commands: CommandRouter) -> None:
        """Send queued commands concurrently until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                tasks.create_task(self._send(await self._queue.get(), commands))

    async def _send(self, effect: CommandEffect, commands: CommandRouter) -> None:
        model = effect.model
        try:
            result = await commands.command(effect.node_id, _action(effect), self._timeout_s)
            if result.code:
                self._log_rejection(effect, result.message, is_expected=result.reason == NoCapacity.reason and _may_lose_race(effect))
            else:
                self._log_method(effect)(
                    f"{_EVENT_PREFIXES[type(effect)]}_ended",
                    worker_id=effect.node_id,
                    **log_fields(as_replica(model)),
                    elapsed_s=round(result.elapsed_s, 3),
                )
        except RoostError as error:
            self._log_rejection(effect, str(error))
        finally:
            self._pending.discard((effect.node_id, model))

    def _log_method(self, effect: CommandEffect) -> Callable[..., object]:
        """Return the logging function for a command: debug level for re-routes and read-aheads, which are frequent, and info otherwise."""
        return self._log.debug if isinstance(effect, RerouteEffect | ReadAheadEffect) else self._log.info

    def _log_rejection(self, effect: CommandEffect, why: str, *, is_expected: bool = False) -> None:
        log_method = self._log.info if is_expected else self._log.warning
        log_method(f"{_EVENT_PREFIXES[type(effect)]}_refused", worker_id=effect.node_id, **log_fields(as_replica(effect.model)), why=why)


def _action(effect: CommandEffect) -> Action:
    match effect:
        case LoadEffect(_, model, _, victims):
            return LoadModel(model, victims=victims)
        case RerouteEffect(_, model, _, requests):
            return RerouteRequests(model, requests)
        case ReadAheadEffect(_, model):
            return ReadModelAhead(model)
        case _:
            return UnloadModel(effect.model, migrates=True)


def _may_lose_race(effect: CommandEffect) -> bool:
    """Return whether the command is a model load that may fail harmlessly, because another scheduler takes the free memory first."""
    return isinstance(effect, LoadEffect) and effect.victims.evicts_no_other
