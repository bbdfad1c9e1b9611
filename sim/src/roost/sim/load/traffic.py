"""Feed requests to the simulated clients, in an open or a closed loop. An open loop schedules only its next arrival."""

from __future__ import annotations

import math
from collections.abc import Iterator
from random import Random

from roost.sim.event_queue import EventQueue
from roost.sim.load.arrivals import ClosedLoop
from roost.sim.load.clients import Clients
from roost.sim.load.request import SimRequest
from roost.sim.request_log import RequestLog
from roost.sim.workload import Ask, Drawn


class TrafficSource:
    """Base class of request sources. `homes` sidecars are the first contacts, assigned round-robin per request or closed-loop client."""

    def __init__(self, agenda: EventQueue, ledger: RequestLog, clients: Clients, homes: int) -> None:
        self.is_asking = True
        self.last_s = math.inf
        self._agenda = agenda
        self._ledger = ledger
        self._clients = clients
        self._homes = homes
        self._left = 0

    def begin(self, requests: int | None, duration_s: float | None) -> None:
        """Start generating at most `requests` requests, for at most `duration_s` seconds."""
        self._left = 1 << 60 if requests is None else requests
        self.last_s = math.inf if duration_s is None else duration_s

    def has_ended(self) -> bool:
        """Return whether all requests have arrived and finished."""
        return not self.is_asking and self._ledger.closed == len(self._ledger)

    def _start(self, ask: Ask, client: int) -> None:
        self._left -= 1
        number = self._ledger.open(ask.at_s, ask.model)
        flight = SimRequest(number, self._ledger.models[ask.model], ask.at_s, ask.service_s, ask.prompt_tokens, ask.output_tokens, client)
        flight.priority, flight.tenant, flight.excluded = ask.priority, ask.tenant, ask.excluded
        flight.home = (number if client < 0 else client) % self._homes
        self._clients.begin(flight)


class OpenSource(TrafficSource):
    """An open loop: requests arrive on schedule, whether or not earlier ones have finished."""

    def __init__(self, agenda: EventQueue, ledger: RequestLog, clients: Clients, homes: int, asks: Iterator[Ask]) -> None:
        super().__init__(agenda, ledger, clients, homes)
        self._asks = asks

    def begin(self, requests: int | None, duration_s: float | None) -> None:
        super().begin(requests, duration_s)
        self._expect()

    def _expect(self) -> None:
        ask = next(self._asks, None)
        if ask is None or ask.at_s > self.last_s or self._left <= 0:
            self.is_asking = False
        else:
            self._agenda.arrival(ask.at_s, self._arrive, ask)

    def _arrive(self, ask: Ask) -> None:
        self._start(ask, -1)
        self._expect()


class ClosedSource(TrafficSource):
    """A closed loop: each client waits for its response, pauses for a random think time, and sends its next request."""

    def __init__(  # noqa: PLR0913
        self, agenda: EventQueue, ledger: RequestLog, clients: Clients, homes: int, *, loop: ClosedLoop, drawn: Drawn, rng: Random
    ) -> None:
        super().__init__(agenda, ledger, clients, homes)
        self._loop = loop
        self._drawn = drawn
        self._rng = rng
        clients.ended = self._think

    def begin(self, requests: int | None, duration_s: float | None) -> None:
        super().begin(requests, duration_s)
        for client in range(self._loop.clients):
            self._agenda.at(self._loop.ramp_s * client / self._loop.clients, self._ask, client)

    def _ask(self, client: int) -> None:
        if self._left <= 0 or self._agenda.now >= self.last_s:
            self.is_asking = False
        else:
            self._start(self._drawn.ask(self._agenda.now), client)

    def _think(self, flight: SimRequest) -> None:
        self._agenda.at(self._agenda.now + self._loop.think.sample(self._rng), self._ask, flight.client)
