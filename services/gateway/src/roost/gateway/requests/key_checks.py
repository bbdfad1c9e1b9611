"""Keep one request within its API key's models and quota, which are checked on arrival and again on the way to a slot."""

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing

from roost.cluster.errors import UnknownModel
from roost.flow.stream_events import Accepted, Phase, Progress
from roost.gateway.models.limits import ModelLimits
from roost.gateway.records.recorder import RequestRecorder
from roost.gateway.router.messages import Event, Scheduled
from roost.infra.auth.callers import Caller
from roost.relay.routes import HttpChunk

Events = AsyncGenerator[Event | HttpChunk]


class KeyChecks:
    """The checks of a request for the name `asked`. Without `quotas`, only its model is checked."""

    def __init__(self, identity: Caller, asked: str, limits: ModelLimits, quotas: RequestRecorder | None) -> None:
        self._identity, self._asked, self._limits, self._quotas = identity, asked, limits, quotas

    async def admit(self) -> None:
        """Raise NotAllowed, NotIdentified or QuotaExceeded if the request may not enter."""
        await self._limits.check(self._asked)
        await self._check_quota()

    async def watch(self, events: Events, on_start: Callable[[Progress], None]) -> Events:
        """Pass on the request's events, and raise as `admit` does.

        The model is checked as the scheduler and the worker name it. A request that waits ends when its quota is spent, but one that has
        output is never cut. `on_start` gets the report that it has left a queue, which is not passed on.
        """
        is_waiting, model = True, self._asked
        async with aclosing(events):
            while (event := await (self._next_while_waiting(events) if is_waiting else anext(events, None))) is not None:
                was_waiting, is_waiting = is_waiting, False
                if type(event) is HttpChunk:
                    self._quotas = None
                elif type(event) is Scheduled:
                    model = event.decision.model or self._asked
                    await self._check_served(model)
                    await self._check_quota()
                elif type(event) is Accepted:
                    is_waiting = event.is_waiting
                    if event.model:
                        model = event.model
                        await self._check_served(model)
                elif type(event) is Progress:
                    is_waiting = event.phase in (Phase.QUEUED, Phase.LOADING)
                    if was_waiting and event.phase is Phase.PREFILL:
                        await self._check_served(model)
                        on_start(event)
                        continue
                yield event

    async def _next_while_waiting(self, events: Events) -> Event | HttpChunk | None:
        try:
            event = anext(events, None)
            if self._quotas is None or not self._quotas.has_quota(self._identity):
                return await event
            return await self._quotas.unless_spent(self._identity, event)
        except UnknownModel:  # which would suggest other models
            if self._is_listed():
                raise
            raise self._limits.rejection(self._asked) from None

    async def _check_served(self, model: str) -> None:
        if not self._is_listed():
            await self._limits.check(model, is_final=True)

    async def _check_quota(self) -> None:
        if self._quotas is not None:
            await self._quotas.check_quota(self._identity)

    def _is_listed(self) -> bool:
        """Return whether the key may use whatever is behind the requested name."""
        return (listed := self._limits.listed()) is None or self._asked in listed
