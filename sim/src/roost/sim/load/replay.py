"""Feed a trace with prefixes to the simulated clients: requests at their recorded times, or conversations in a closed loop."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from roost.sim.load.distributions import Distribution
from roost.sim.load.request import SimRequest
from roost.sim.load.traffic import TrafficParts, TrafficSource
from roost.sim.prefix_trace import PrefixTrace, Subagents, TracedConversation, TracedRequest
from roost.sim.seeds import rng_for
from roost.sim.workload import Ask
from roost.worker.core.agent_tasks import PLAIN_STEP, TaskStep

BETWEEN_CONVERSATIONS_S: Final = 1.0  # so that time passes even if every request is rejected at once


@dataclass(eq=False, slots=True)
class _Thread:
    """A running conversation of an agent or subagent. `position` counts through the trace's conversations, round after round."""

    name: str
    position: int
    steps: Iterator[TracedRequest | Subagents]
    parent: _Thread | None = None
    running_subagents: int = 0
    sent: int = 0
    has_tool_result: bool = False


class ReplaySource(TrafficSource):
    """Replays a `PrefixTrace`.

    Conversations are shuffled and dealt out to the agents, so each gets the same ones under every policy. A run without a limit plays
    each once. Otherwise they repeat, with new block ids in each round. After a failed request, a conversation goes on with the next.
    """

    def __init__(self, parts: TrafficParts, *, trace: PrefixTrace, service: Distribution | None, seed: int) -> None:
        super().__init__(parts)
        self._trace = trace
        self._token_bytes = trace.token_bytes
        self._service = service
        self._rng = rng_for(seed, "replay")
        self._models = _model_numbers(trace.models, parts.request_log.models)
        self._arrivals = iter([each for each in trace.requests if not trace.is_too_long(each)])
        self._conversations = [each for each in trace.conversations if _sends_a_request(each, trace)]
        self._rng.shuffle(self._conversations)
        self._repeats = False
        self._agents_left = trace.agents
        self._threads: dict[int, _Thread] = {}  # by the number of its open request

    def begin(self, requests: int | None, duration_s: float | None) -> None:
        super().begin(requests, duration_s)
        if not self._conversations:
            self._schedule_arrival()
            return
        self._repeats = requests is not None or duration_s is not None
        self._clients.ended = self._ended
        for agent in range(self._trace.agents):
            self._event_queue.at(self._trace.ramp_s * agent / self._trace.agents, self._begin_conversation, agent)

    def _send(self, request: TracedRequest, client: int, step: TaskStep) -> None:
        service_s = 0.0 if self._service is None else self._service.sample(self._rng)
        ask = Ask(self._event_queue.now, self._models[request.model], request.prompt_tokens, request.output_tokens, service_s)
        blocks = request.blocks.with_system_prompt(self._trace.system_tokens)
        self._start(ask, client, step, calls_tool=request.calls_tool, blocks=blocks)

    # --- requests at their recorded times ---

    def _schedule_arrival(self) -> None:
        request = next(self._arrivals, None)
        if request is None or request.arrival_s / self._trace.speed > self.last_s or self._remaining <= 0:
            self.is_generating = False
        else:
            self._event_queue.arrival(request.arrival_s / self._trace.speed, self._arrive, request)

    def _arrive(self, request: TracedRequest) -> None:
        self._send(request, -1, PLAIN_STEP)
        self._schedule_arrival()

    # --- conversations ---

    def _begin_conversation(self, position: int) -> None:
        if self._repeats or position < len(self._conversations):
            conversation = self._conversations[position % len(self._conversations)]
            self._advance(_Thread(str(position), position, iter(conversation)))
        else:
            self._agents_left -= 1
            self.is_generating = self._agents_left > 0

    def _advance(self, thread: _Thread) -> None:
        step = next(thread.steps, None)
        if isinstance(step, Subagents):
            thread.running_subagents = len(step.conversations)
            for number, conversation in enumerate(step.conversations):
                self._advance(_Thread(f"{thread.name}.{thread.sent}.{number}", thread.position, iter(conversation), thread))
        elif step is None or self._trace.is_too_long(step):
            self._end_conversation(thread)
        else:
            max_pause_s = self._trace.max_pause_s
            pause_s = step.pause_s if max_pause_s is None else min(step.pause_s, max_pause_s)
            self._event_queue.at(self._event_queue.now + pause_s / self._trace.speed, self._send_step, (thread, step))

    def _send_step(self, due: tuple[_Thread, TracedRequest]) -> None:
        if self._remaining <= 0 or self._event_queue.now >= self.last_s:
            self.is_generating = False
            return
        thread, request = due
        thread.sent += 1
        # A worker follows a task by a text that each step extends.
        text = f"agent {thread.name},".encode() * thread.sent
        step = TaskStep(text, offers_tools=True, has_tool_result=thread.has_tool_result)
        thread.has_tool_result = request.calls_tool
        blocks = request.blocks.scoped(f"round {thread.position // len(self._conversations)}")
        self._threads[len(self._request_log)] = thread
        self._send(request._replace(blocks=blocks), thread.position % self._trace.agents, step)

    def _ended(self, req: SimRequest) -> None:
        if req.number in self._threads:  # another source may send requests too
            self._advance(self._threads.pop(req.number))

    def _end_conversation(self, thread: _Thread) -> None:
        if thread.parent is None:
            next_position = thread.position + self._trace.agents
            self._event_queue.at(self._event_queue.now + BETWEEN_CONVERSATIONS_S, self._begin_conversation, next_position)
            return
        thread.parent.running_subagents -= 1
        if not thread.parent.running_subagents:
            self._advance(thread.parent)


def _sends_a_request(conversation: TracedConversation, trace: PrefixTrace) -> bool:
    for step in conversation:
        if not isinstance(step, Subagents):
            return not trace.is_too_long(step)
        if any(_sends_a_request(each, trace) for each in step.conversations):
            return True
    return False


def _model_numbers(traced: Sequence[str], simulated: Sequence[str]) -> dict[str, int]:
    """Match models by name. Those that the simulation lacks are dealt out to its models, in order of popularity."""
    numbers = {name: number for number, name in enumerate(simulated)}
    return {name: numbers.get(name, rank % len(simulated)) for rank, name in enumerate(traced)}
