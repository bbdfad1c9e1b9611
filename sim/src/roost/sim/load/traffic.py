"""Feed requests to the simulated clients, in an open loop, a closed loop or as agents' tasks."""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from random import Random
from typing import NamedTuple

from roost.sim.event_queue import EventQueue
from roost.sim.load.agents import AgentLoop
from roost.sim.load.arrivals import ClosedLoop
from roost.sim.load.clients import Clients
from roost.sim.load.request import SimRequest
from roost.sim.prefixes import BlockIds
from roost.sim.request_log import RequestLog
from roost.sim.seeds import rng_for
from roost.sim.workload import Ask, RequestSampler
from roost.worker.core.agent_tasks import PLAIN_STEP, TaskStep


class TrafficParts(NamedTuple):
    """The parts of a simulation that every request generator uses."""

    event_queue: EventQueue
    request_log: RequestLog
    clients: Clients
    entry_count: int  # the number of schedulers to spread the clients over


class TrafficSource:
    """The base class of the simulator's request generators."""

    def __init__(self, parts: TrafficParts) -> None:
        self.is_generating = True
        self.last_s = math.inf
        self.task_times: list[float] = []
        self._event_queue = parts.event_queue
        self._request_log = parts.request_log
        self._clients = parts.clients
        self._entry_count = parts.entry_count
        self._remaining = 0
        self._token_bytes = 0.0

    def begin(self, requests: int | None, duration_s: float | None) -> None:
        """Start generating at most `requests` requests, for at most `duration_s` seconds."""
        self._remaining = 1 << 60 if requests is None else requests
        self.last_s = math.inf if duration_s is None else duration_s

    def has_ended(self) -> bool:
        """Return whether all requests have arrived and finished."""
        return not self.is_generating and self._request_log.closed == len(self._request_log)

    def _start(
        self, request: Ask, client: int, step: TaskStep = PLAIN_STEP, *, calls_tool: bool = False, blocks: BlockIds | None = None
    ) -> None:
        self._remaining -= 1
        number = self._request_log.open(request.at_s, request.model)
        req = SimRequest(
            number,
            self._request_log.models[request.model],
            request.at_s,
            request.service_s,
            request.prompt_tokens,
            request.output_tokens,
            client,
        )
        req.priority, req.tenant, req.excluded = request.priority, request.tenant, request.excluded
        req.conversation, req.is_background = request.conversation, request.is_background
        req.step, req.calls_tool = step, calls_tool
        req.blocks = blocks
        req.token_bytes = self._token_bytes
        req.first_sidecar = (number if client < 0 else client) % self._entry_count
        self._clients.begin(req)


class OpenSource(TrafficSource):
    """An open loop: requests arrive on schedule, whether or not earlier ones have finished."""

    def __init__(self, parts: TrafficParts, trace: Iterator[Ask]) -> None:
        super().__init__(parts)
        self._trace = trace

    def begin(self, requests: int | None, duration_s: float | None) -> None:
        super().begin(requests, duration_s)
        self._schedule_next()

    def _schedule_next(self) -> None:
        request = next(self._trace, None)
        if request is None or request.at_s > self.last_s or self._remaining <= 0:
            self.is_generating = False
        else:
            self._event_queue.arrival(request.at_s, self._arrive, request)

    def _arrive(self, request: Ask) -> None:
        self._start(request, -1)
        self._schedule_next()


class ClosedSource(TrafficSource):
    """A closed loop: each client waits for its response, pauses for a random think time, and sends its next request."""

    def __init__(self, parts: TrafficParts, *, loop: ClosedLoop, sampler: RequestSampler, rng: Random) -> None:
        super().__init__(parts)
        self._loop = loop
        self._sampler = sampler
        self._rng = rng
        self._kept_models: dict[int, int] = {}  # by client, for its next request
        parts.clients.ended = self._think

    def begin(self, requests: int | None, duration_s: float | None) -> None:
        super().begin(requests, duration_s)
        for client in range(self._loop.clients):
            self._event_queue.at(self._loop.ramp_s * client / self._loop.clients, self._send_next, client)

    def _send_next(self, client: int) -> None:
        if self._remaining <= 0 or self._event_queue.now >= self.last_s:
            self.is_generating = False
        else:
            request = self._sampler.sample(self._event_queue.now, self._kept_models.pop(client, None))
            if self._loop.stickiness and self._rng.random() < self._loop.stickiness:
                self._kept_models[client] = request.model
            self._start(request, client)

    def _think(self, req: SimRequest) -> None:
        self._event_queue.at(self._event_queue.now + self._loop.think.sample(self._rng), self._send_next, req.client)


@dataclass(slots=True)
class _Agent:
    rng: Random  # its own, so that its tasks are the same under every policy
    steps_left: int = 0
    began_at: float = 0.0
    history: int = 0  # its requests so far


class AgentSource(TrafficSource):
    """Agents that loop through tasks. Each finishes the task that it has begun. `task_times` has the seconds of every finished one."""

    def __init__(self, parts: TrafficParts, *, loop: AgentLoop, sampler: RequestSampler, models: int, seed: int) -> None:
        super().__init__(parts)
        self._loop = loop
        self._sampler = sampler
        self._models = models
        self._agents = [_Agent(rng_for(seed, f"agent {number}")) for number in range(loop.agents)]
        parts.clients.ended = self._go_on

    def begin(self, requests: int | None, duration_s: float | None) -> None:
        super().begin(requests, duration_s)
        for number in range(self._loop.agents):
            self._event_queue.at(self._loop.ramp_s * number / self._loop.agents, self._begin_task, number)

    def has_ended(self) -> bool:
        return super().has_ended() and not any(agent.steps_left for agent in self._agents)

    def _begin_task(self, number: int) -> None:
        if self._remaining <= 0 or self._event_queue.now >= self.last_s:
            self.is_generating = False
            return
        agent = self._agents[number]
        agent.steps_left = max(1, math.ceil(self._loop.steps.sample(agent.rng)))
        agent.began_at = self._event_queue.now
        self._send_step(number)

    def _send_step(self, number: int) -> None:
        agent, calls_tools = self._agents[number], self._loop.calls_tools
        agent.history += 1
        request = self._sampler.sample(self._event_queue.now, number % self._models)
        step = TaskStep(b"agent %d," % number * agent.history, calls_tools)
        self._start(request, number, step, calls_tool=calls_tools and agent.steps_left > 1)

    def _go_on(self, req: SimRequest) -> None:
        agent, now = self._agents[req.client], self._event_queue.now
        agent.steps_left -= 1
        if agent.steps_left:
            self._event_queue.at(now + self._loop.tool.sample(agent.rng), self._send_step, req.client)
            return
        self.task_times.append(now - agent.began_at)
        self._event_queue.at(now + self._loop.pause.sample(agent.rng), self._begin_task, req.client)
