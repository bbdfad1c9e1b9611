"""Closed-loop clients that check every token against the expected output."""

import asyncio
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Final

from roost.cluster.errors import RoostError
from roost.flow.stream_events import Exactness, Resumed
from roost.gateway.text_client import TextClient, Token
from roost.lab.chaos.core.report import Trial
from roost.lab.chaos.core.scenario import CALL_S, NONDETERMINISTIC_ENGINE, ChaosScenario
from roost.lab.chaos.core.stream_check import CheckedStream, GoodputTracker, StallTracker
from roost.lab.chaos.http_client import CompletionsClient

OVERLOAD_REASONS: Final = {"NO_CAPACITY", "DEADLINE_IMPOSSIBLE"}  # acceptable rejection reasons under overload
PROMPT_REJECTION_S: Final = 1.0
RETRY_DELAY_S: Final = 0.2  # pause after a failed request


@dataclass
class ChaosClients:
    """The clients that send load during one fault injection trial. They compare each token with the expected output, and time stalls."""

    client: TextClient | CompletionsClient
    model: str
    scenario: ChaosScenario
    stalls: StallTracker = field(default_factory=StallTracker)
    completed: GoodputTracker = field(default_factory=GoodputTracker)
    streams: list[CheckedStream] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)
    refused: int = 0
    tokens: int = 0

    async def reference_tokens(self, number: int) -> tuple[str, ...]:
        """Generate from test prompt `number` and return each token's text. Call it before injecting faults, to get the expected output."""
        generation = self.client.generate(self.model, _prompt(number), max_tokens=self.scenario.tokens, timeout_s=CALL_S)
        async with aclosing(generation) as events:
            return tuple([event.text async for event in events if isinstance(event, Token)])

    async def run_client(self, number: int, expected: tuple[str, ...], is_over: asyncio.Event) -> None:
        """Act as one client: send test prompt `number` repeatedly until `is_over` is set. The last request runs to completion."""
        while not is_over.is_set():
            await self.send_request(number, number, expected)

    async def send_request(self, caller: int, number: int, expected: tuple[str, ...]) -> None:
        """Send one chaos test request, and check that the streamed tokens match `expected`.

        `number` selects the prompt. `caller` is the ID under which this request's stalls are measured.
        """
        stream, now = CheckedStream(expected, may_differ=self.scenario.engine == NONDETERMINISTIC_ENGINE), asyncio.get_running_loop().time
        self.streams.append(stream)
        token_times: list[float] = []
        sent_at = now()
        self.stalls.opened(caller, sent_at)
        try:
            generation = self.client.generate(self.model, _prompt(number), max_tokens=self.scenario.tokens, timeout_s=self.scenario.call_s)
            async with aclosing(generation) as events:
                async for event in events:
                    if isinstance(event, Token):
                        stream.check_token(event.index, event.text)
                        self.tokens += 1
                        token_times.append(now())
                        self.stalls.token(caller, token_times[-1])
                    elif isinstance(event, Resumed):
                        stream.may_differ |= event.exactness is Exactness.APPROXIMATE
            stream.complete()
            self.completed.add(token_times)
        except RoostError as error:
            if self.scenario.is_overload and error.reason in OVERLOAD_REASONS and now() - sent_at < PROMPT_REJECTION_S:
                self.refused += 1
            else:
                self.failures.append(f"{error.reason}: {error}")
            await asyncio.sleep(RETRY_DELAY_S)
        finally:
            self.stalls.closed(caller, now())

    def to_trial(self, *, goodput: float | None = None) -> Trial:
        return Trial(
            requests=len(self.streams),
            tokens=self.tokens,
            lost=sum(stream.lost for stream in self.streams),
            repeated=sum(stream.repeated for stream in self.streams),
            wrong=sum(stream.wrong for stream in self.streams),
            failures=tuple(self.failures),
            recovery_s=self.stalls.recovery_s,
            longest_s=self.stalls.longest_s,
            refused=self.refused,
            goodput=goodput,
        )


def _prompt(number: int) -> str:
    return f"Story number {number}: once"
