"""Model how long loads and requests take on a simulated worker.

With sampled timing, a request holds its slot for the `service_s` sampled at its arrival. With token timing, prefill speed is fixed when
prefill starts, and decode speed changes whenever another request for the same model starts or ends. The simulated engine updates its speed
only between tokens, so the two differ by less than one token's time.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from random import Random
from typing import Protocol

from roost.cluster.catalogue import ModelSpec
from roost.sim.event_queue import EventQueue
from roost.sim.load.distributions import Distribution
from roost.sim.load.request import RequestHost, SimRequest
from roost.worker.core.cache.residency import Residency
from roost.worker.core.published_speeds import SimulatedSpeed


class Work(Protocol):
    """The timing model of simulated workers."""

    def load_s(self, spec: ModelSpec) -> float:
        """Return the duration of a model load that starts now."""

    def expected_load_s(self, spec: ModelSpec) -> float:
        """Return the load time that a worker expects before it has measured one."""

    def started(self, machine: RequestHost, flight: SimRequest, residency: Residency) -> None:
        """Schedule the completion of a request that just got a slot."""

    def stopped(self, machine: RequestHost, flight: SimRequest, residency: Residency) -> None:
        """Handle a request releasing its slot."""

    def broke_off(self, flight: SimRequest) -> None:
        """Record how much of an interrupted request was delivered, so that the next worker does not repeat it."""

    def forget(self, machine: RequestHost) -> None:
        """Drop all running requests of a restarted worker."""


class Loads:
    """Model load times: sampled from one distribution, or computed from each model's size and storage tier."""

    def __init__(self, drawn: Distribution | None, rng: Random, speeds: Mapping[str, SimulatedSpeed]) -> None:
        self._drawn = drawn
        self._rng = rng
        self._load_s = {name: speed.load_s() for name, speed in speeds.items()}

    def load_s(self, spec: ModelSpec) -> float:
        return self._load_s[spec.name] if self._drawn is None else self._drawn.sample(self._rng)

    def expected_load_s(self, spec: ModelSpec) -> float:
        return self._load_s[spec.name] if self._drawn is None else self._drawn.mean


class DrawnWork(Loads, Work):
    """Timing from sampled service times. The first token comes after the fraction `first_share` of the service time."""

    def __init__(
        self, agenda: EventQueue, loads: Distribution | None, rng: Random, speeds: Mapping[str, SimulatedSpeed], *, first_share: float
    ) -> None:
        super().__init__(loads, rng, speeds)
        self._agenda = agenda
        self._first_share = first_share

    def started(self, machine: RequestHost, flight: SimRequest, residency: Residency) -> None:
        del residency
        now = self._agenda.now
        if flight.told_share == 0:
            flight.first_at = now + self._first_share * flight.service_s
        flight.due_at = due_at = now + (1.0 - flight.told_share) * flight.service_s
        self._agenda.at(due_at, machine.finish, flight)

    def broke_off(self, flight: SimRequest) -> None:
        now = self._agenda.now
        if flight.due_at >= now >= flight.first_at and flight.service_s > 0:
            flight.told_share = 1.0 - (flight.due_at - now) / flight.service_s

    def stopped(self, machine: RequestHost, flight: SimRequest, residency: Residency) -> None:
        """Do nothing: sampled service times do not depend on other requests."""

    def forget(self, machine: RequestHost) -> None:
        """Do nothing: this model keeps no state per worker."""


class TokenWork(Loads, Work):
    """Timing from token counts. Tracks the running requests of each resident model, because they share its decode speed."""

    def __init__(self, agenda: EventQueue, loads: Distribution | None, rng: Random, speeds: Mapping[str, SimulatedSpeed]) -> None:
        super().__init__(loads, rng, speeds)
        self._agenda = agenda
        self._speeds = speeds
        self._running: dict[tuple[int, int], list[tuple[RequestHost, SimRequest]]] = {}

    def started(self, machine: RequestHost, flight: SimRequest, residency: Residency) -> None:
        beside = self._running.setdefault((machine.number, residency.key), [])
        beside.append((machine, flight))
        speed, now = self._speeds[residency.name], self._agenda.now
        whole = max(1, flight.output_tokens)
        told = round(flight.told_share * whole)
        flight.tokens_left = float(whole - told)
        known = max(1, flight.prompt_tokens) + told
        flight.as_of = now + (speed.copy_s(known) if told and flight.has_state else speed.prefill_s(known, len(beside)))
        if not told:
            flight.first_at = -1.0
        self._pace(beside, speed)

    def stopped(self, machine: RequestHost, flight: SimRequest, residency: Residency) -> None:
        key = (machine.number, residency.key)
        beside = [pair for pair in self._running.get(key, ()) if pair[1] is not flight]
        if beside:
            self._running[key] = beside
            if residency.max_parallel > 1:
                self._pace(beside, self._speeds[residency.name])
        else:
            self._running.pop(key, None)

    def broke_off(self, flight: SimRequest) -> None:
        now, whole = self._agenda.now, max(1, flight.output_tokens)
        if flight.as_of < now and flight.token_s > 0:
            left = max(0.0, flight.tokens_left - (now - flight.as_of) / flight.token_s)
            flight.told_share = math.floor(whole - left) / whole

    def forget(self, machine: RequestHost) -> None:
        for key in [key for key in self._running if key[0] == machine.number]:
            del self._running[key]

    def _pace(self, beside: list[tuple[RequestHost, SimRequest]], speed: SimulatedSpeed) -> None:
        """Reschedule each running request's completion at the decode speed for the current batch size."""
        now, token_s = self._agenda.now, speed.decode_s(len(beside))
        for machine, flight in beside:
            whole = max(1, flight.output_tokens)
            if flight.as_of < now:  # prefill is done and decoding has begun
                if flight.token_s > 0:
                    flight.tokens_left = max(0.0, flight.tokens_left - (now - flight.as_of) / flight.token_s)
                flight.as_of = now
            if flight.tokens_left > whole - 1:
                flight.first_at = flight.as_of + (flight.tokens_left - (whole - 1)) * token_s
            flight.token_s = token_s
            due_at = flight.as_of + flight.tokens_left * token_s
            if due_at != flight.due_at:
                flight.due_at = max(now, due_at)
                self._agenda.at(flight.due_at, machine.finish, flight)
