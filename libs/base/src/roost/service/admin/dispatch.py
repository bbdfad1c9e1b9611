"""What a decider wants done by workers, loads and making way: each is a command to its worker, on its way beside everything else.

State: those that were not sent yet, and those under way. Invariants: both together are at most MAX_ERRANDS; a worker is told to load a
model, or to part with it, once until it has answered. What is beyond is left out, because requests go where there is room whether or not a
worker did as it was told.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, Protocol

from roost.cluster.errors import NoCapacity, RoostError
from roost.placement.effects import Errand, LoadEffect, RerouteEffect
from roost.service.admin.commands import Action, CommandResult, LoadModel, RerouteRequests, UnloadModel
from roost.service.telemetry.logs import Logger

MAX_ERRANDS: Final = 64  # a cluster's workers load one model each at a time; what is beyond is asked for again by those who wait


class Commands(Protocol):
    """How a plane reaches workers."""

    async def command(self, worker_id: str, action: Action, timeout_s: float) -> CommandResult:
        """What the worker answers within `timeout_s`, whatever it says. Raises NoCapacity, WorkerUnreachable."""
        ...


class CommandDispatcher:
    """`timeout_s`: what a worker has for each; what becomes of it is logged. Must be used from one event loop."""

    def __init__(self, *, timeout_s: float, log: Logger) -> None:
        self._timeout_s = timeout_s
        self._log = log
        self._wanted: asyncio.Queue[Errand] = asyncio.Queue(maxsize=MAX_ERRANDS)
        self._under_way: set[tuple[str, str]] = set()

    def begin(self, errand: Errand) -> None:
        """It is sent as soon as `run` comes to it, if there is room for it and the worker was not told so already."""
        key = (errand.node_id, errand.model)
        is_sent = key not in self._under_way and len(self._under_way) < MAX_ERRANDS
        if is_sent:
            self._under_way.add(key)
            self._wanted.put_nowait(errand)
        self._tell(errand)(f"{_word(errand)}_wanted", worker_id=errand.node_id, model=errand.model, is_sent=is_sent, why=errand.why)

    async def run(self, commands: Commands) -> None:
        """Sends them, side by side, until it is cancelled."""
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
        """Requests are handed on as often as they come: that is counted where they waited, and logged for who looks closely."""
        return self._log.debug if isinstance(errand, RerouteEffect) else self._log.info

    def _refused(self, errand: Errand, why: str, *, is_usual: bool = False) -> None:
        tell = self._log.info if is_usual else self._log.warning
        tell(f"{_word(errand)}_refused", worker_id=errand.node_id, model=errand.model, why=why)

    def __repr__(self) -> str:
        return f"<Errands {len(self._under_way)} under way>"


def _action(errand: Errand) -> Action:
    match errand:
        case LoadEffect(_, model, _, leaving):
            return LoadModel(model, leaving=leaving)
        case RerouteEffect(_, model, _, requests):
            return RerouteRequests(model, requests)
        case _:
            return UnloadModel(errand.model, hands_over=True)


def _may_be_outrun(errand: Errand) -> bool:
    """Whether it is for room that goes to whichever decider asks first."""
    return isinstance(errand, LoadEffect) and errand.leaving.evicts_no_other


def _word(errand: Errand) -> str:
    return "load" if isinstance(errand, LoadEffect) else "hand_on" if isinstance(errand, RerouteEffect) else "move"
