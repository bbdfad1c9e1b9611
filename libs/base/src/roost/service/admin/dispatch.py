"""Send the scheduler's load, evict and re-route effects to workers as concurrent commands.

At most MAX_PENDING_COMMANDS are queued or in flight, and at most 1 per worker and model. Excess commands are dropped. That is safe, because
requests are placed by the workers' reported state whether or not a command was executed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, Protocol

from roost.cluster.errors import NoCapacity, RoostError
from roost.placement.effects import Errand, LoadEffect, RerouteEffect
from roost.service.admin.commands import Action, CommandResult, LoadModel, RerouteRequests, UnloadModel
from roost.service.telemetry.logs import Logger

MAX_ERRANDS: Final = 64  # each worker loads 1 model at a time; queued requests trigger a dropped load again


class Commands(Protocol):
    """Delivers commands to workers."""

    async def command(self, worker_id: str, action: Action, timeout_s: float) -> CommandResult:
        """Send a command and return its result, even a failed one, within `timeout_s`. Raises NoCapacity, WorkerUnreachable."""
        ...


class CommandDispatcher:
    """Sends commands with a timeout of `timeout_s` each, and logs their results. Use from one event loop only."""

    def __init__(self, *, timeout_s: float, log: Logger) -> None:
        self._timeout_s = timeout_s
        self._log = log
        self._wanted: asyncio.Queue[Errand] = asyncio.Queue(maxsize=MAX_ERRANDS)
        self._under_way: set[tuple[str, str]] = set()

    def begin(self, errand: Errand) -> None:
        """Queue a command for `run`, unless the queue is full or one is pending for the same worker and model."""
        key = (errand.node_id, errand.model)
        is_sent = key not in self._under_way and len(self._under_way) < MAX_ERRANDS
        if is_sent:
            self._under_way.add(key)
            self._wanted.put_nowait(errand)
        self._tell(errand)(f"{_word(errand)}_wanted", worker_id=errand.node_id, model=errand.model, is_sent=is_sent, why=errand.why)

    async def run(self, commands: Commands) -> None:
        """Send queued commands concurrently until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                tasks.create_task(self._one(await self._wanted.get(), commands))

    async def _one(self, errand: Errand, commands: Commands) -> None:
        model = errand.model
        try:
            result = await commands.command(errand.node_id, _action(errand), self._timeout_s)
            if result.code:
                self._refused(errand, result.message, is_usual=result.reason == NoCapacity.reason and _may_be_outrun(errand))
            else:
                self._tell(errand)(f"{_word(errand)}_ended", worker_id=errand.node_id, model=model, elapsed_s=round(result.elapsed_s, 3))
        except RoostError as refusal:
            self._refused(errand, str(refusal))
        finally:
            self._under_way.discard((errand.node_id, model))

    def _tell(self, errand: Errand) -> Callable[..., object]:
        """Choose the log level. Re-routes are frequent and workers count them, so they are logged at debug level."""
        return self._log.debug if isinstance(errand, RerouteEffect) else self._log.info

    def _refused(self, errand: Errand, why: str, *, is_usual: bool = False) -> None:
        tell = self._log.info if is_usual else self._log.warning
        tell(f"{_word(errand)}_refused", worker_id=errand.node_id, model=errand.model, why=why)

    def __repr__(self) -> str:
        return f"<CommandDispatcher {len(self._under_way)} pending>"


def _action(errand: Errand) -> Action:
    match errand:
        case LoadEffect(_, model, _, leaving):
            return LoadModel(model, leaving=leaving)
        case RerouteEffect(_, model, _, requests):
            return RerouteRequests(model, requests)
        case _:
            return UnloadModel(errand.model, hands_over=True)


def _may_be_outrun(errand: Errand) -> bool:
    """Return whether this load uses only free memory, which another scheduler may claim first."""
    return isinstance(errand, LoadEffect) and errand.leaving.evicts_no_other


def _word(errand: Errand) -> str:
    return "load" if isinstance(errand, LoadEffect) else "hand_on" if isinstance(errand, RerouteEffect) else "move"
