"""Measure the benefit of prefix-aware routing for multi-turn chats on workers with a KV cache.

    python bench/placement/bench_prefixes.py [--seeds 5] [--rate 1.2]

Runs the real scheduler in virtual time. Each turn sends the full conversation. A worker prefills the uncached part, then decodes. Its KV
cache evicts in LRU order.
"""

from __future__ import annotations

import argparse
import heapq
import itertools
import random
import statistics
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from types import MappingProxyType

from roost.cluster.prefix import TOKEN_BYTES, TextBytes, block_ends
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CacheResult, CatalogueModel, DecisionOutcome, ModelPhase, ModelStatus, ModelTiming, WorkerState
from roost.placement.config import SchedulerConfig
from roost.placement.decider import Decider
from roost.placement.decision import Decision
from roost.placement.effects import ResultEffect
from roost.placement.inputs import Reported
from roost.placement.request import PlacementRequest

MODEL = CatalogueModel("chat", "llama-server", 10**9)
WORKERS, SLOTS = 4, 4
CACHE_TOKENS = 60_000  # KV cache capacity per worker
PROMPT_TOKEN_S = 1 / 1_500  # an 8B model on a small accelerator
OUTPUT_TOKEN_S = 0.015
APPS, SYSTEM_TOKENS = 8, 800  # all chats of an app share its system prompt
MESSAGE_TOKENS, OUTPUT_TOKENS = 120, 150  # on average
TURNS, THINKING_S = 8, 12.0
DURATION_S = 1_200.0


@dataclass(eq=False)
class Chat:
    number: int
    app: int
    turns: int
    tokens: int = SYSTEM_TOKENS

    def blocks(self) -> tuple[int, ...]:
        """Return the chat's prefix block hashes. The system prompt's blocks are shared within an app."""
        ends = block_ends(self.tokens * TOKEN_BYTES)
        return tuple((self.app if end <= SYSTEM_TOKENS * TOKEN_BYTES else APPS + self.number) << 32 | end for end in ends)


@dataclass(eq=False)
class Turn:
    chat: Chat
    arrived_at: float
    output_tokens: int


@dataclass
class Worker:
    name: str
    sequence: int = 0
    running: int = 0
    queue: list[Turn] = field(default_factory=list)
    cached: OrderedDict[int, int] = field(default_factory=OrderedDict)  # cached tokens by chat number; apps use negative keys
    service_s: float = 0.0
    token_s: float = 0.0

    def missing(self, chat: Chat) -> int:
        """Return the number of tokens to prefill for a chat, and add them to the cache."""
        had = max(self.cached.get(chat.number, 0), self.cached.get(-1 - chat.app, 0))
        for key, tokens in ((-1 - chat.app, SYSTEM_TOKENS), (chat.number, chat.tokens)):
            self.cached[key] = tokens
            self.cached.move_to_end(key)
        while sum(self.cached.values()) > CACHE_TOKENS:
            self.cached.popitem(last=False)
        return chat.tokens - had

    def state(self, outcomes: tuple[DecisionOutcome, ...] = ()) -> WorkerState:
        self.sequence += 1
        status = ModelStatus(MODEL.name, ModelPhase.READY, MODEL.size_bytes, self.running, len(self.queue))
        return WorkerState(
            self.name, MappingProxyType({MODEL.name: status}), len(self.queue), epoch=1, sequence=self.sequence, slots=SLOTS,
            busy_slots=self.running, memory_capacity_bytes=2 * 10**9, memory_used_bytes=10**9, outcomes=outcomes,
            timings=MappingProxyType({MODEL.name: ModelTiming(self.service_s, 3.0, self.token_s)}),
        )  # fmt: skip


class Run:
    def __init__(self, policy: str, seed: int, rate: float, *, sends_prefixes: bool) -> None:
        self.rng = random.Random(seed)
        self.rate = rate
        self.sends_prefixes = sends_prefixes
        self.scheduler = Decider(ClusterView(catalogue=[MODEL]), SchedulerConfig("c", policy), rng=random.Random(seed))
        self.workers = {f"w{number}": Worker(f"w{number}") for number in range(WORKERS)}
        self.events: list[tuple[float, int, Callable[[float], None]]] = []
        self.numbers = itertools.count()
        self.waiting: dict[object, Turn] = {}
        self.first_token_s: list[float] = []
        self.prefill_tokens = 0
        self.busy_s = dict.fromkeys(self.workers, 0.0)
        for worker in self.workers.values():
            self.report(worker.state(), 0.0)

    def at(self, when: float, what: Callable[[float], None]) -> None:
        heapq.heappush(self.events, (when, next(self.numbers), what))

    def run(self) -> None:
        self.at(0.0, self.begin_chat)
        while self.events:
            timer = self.scheduler.next_timer()
            if timer is not None and timer <= self.events[0][0]:
                self.scheduler.handle_timer(timer)
                self.apply_effects(timer)
                continue
            now, _, what = heapq.heappop(self.events)
            what(now)

    def begin_chat(self, now: float) -> None:
        if now < DURATION_S:
            self.at(now + self.rng.expovariate(self.rate), self.begin_chat)
            chat = Chat(next(self.numbers), self.rng.randrange(APPS), self.rng.randint(1, 2 * TURNS - 1))
            self.submit(chat, now)

    def submit(self, chat: Chat, now: float) -> None:
        chat.tokens += round(self.rng.expovariate(1 / MESSAGE_TOKENS)) + 1
        turn = Turn(chat, now, round(self.rng.expovariate(1 / OUTPUT_TOKENS)) + 1)
        prefix, length = (chat.blocks(), chat.tokens * TOKEN_BYTES) if self.sends_prefixes else ((), 0)
        request = PlacementRequest("r", MODEL.name, may_queue=True, prefix=prefix, prefix_bytes=TextBytes(length))
        result = self.scheduler.schedule(request, now)
        if isinstance(result, Decision):
            self.send(result, turn, now)
        else:
            self.waiting[result] = turn
        self.apply_effects(now)

    def apply_effects(self, now: float) -> None:
        for effect in self.scheduler.effects():
            if isinstance(effect, ResultEffect):
                assert isinstance(effect.result, Decision), effect.result
                self.send(effect.result, self.waiting.pop(effect.ticket), now)

    def send(self, decision: Decision, turn: Turn, now: float) -> None:
        worker = self.workers[decision.worker_id]
        worker.queue.append(turn)
        self.start(worker, now)
        self.report(worker.state((DecisionOutcome(decision.decision_id, CacheResult.HIT),)), now)

    def start(self, worker: Worker, now: float) -> None:
        while worker.queue and worker.running < SLOTS:
            turn = worker.queue.pop(0)
            worker.running += 1
            missing = worker.missing(turn.chat)
            prefill_s = missing * PROMPT_TOKEN_S
            self.prefill_tokens += missing
            self.first_token_s.append(now + prefill_s - turn.arrived_at)
            service_s = prefill_s + turn.output_tokens * OUTPUT_TOKEN_S
            self.busy_s[worker.name] += service_s
            worker.service_s = worker.service_s + 0.2 * (service_s - worker.service_s) if worker.service_s else service_s
            worker.token_s = PROMPT_TOKEN_S
            self.at(now + service_s, lambda at, worker=worker, turn=turn: self.end(worker, turn, at))  # type: ignore[misc]

    def end(self, worker: Worker, turn: Turn, now: float) -> None:
        worker.running -= 1
        self.start(worker, now)
        self.report(worker.state(), now)
        chat = turn.chat
        chat.tokens += turn.output_tokens
        worker.cached[chat.number] = chat.tokens  # generated tokens are cached too
        chat.turns -= 1
        if chat.turns:
            self.at(now + self.rng.expovariate(1 / THINKING_S), lambda at: self.submit(chat, at))

    def report(self, state: WorkerState, now: float) -> None:
        self.scheduler.handle_event(Reported(state, is_streamed=True, stream=1), now)
        self.apply_effects(now)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--rate", type=float, default=0.4, help="new chats per second")
    options = parser.parse_args()
    print(f"{options.rate} new chats per second, {WORKERS} workers with {SLOTS} slots, seeds 1-{options.seeds}")
    print("policy                          TTFT        mean     p95   prefill tok   busiest worker / mean   slots busy")
    for name, policy, sends in (
        ("round-robin", "round-robin", False),
        ("expected-wait", "expected-wait", False),
        ("expected-wait, prefix-aware", "expected-wait", True),
    ):
        runs = [Run(policy, seed, options.rate, sends_prefixes=sends) for seed in range(1, options.seeds + 1)]
        for run in runs:
            run.run()
        first = sorted(seconds for run in runs for seconds in run.first_token_s)
        uneven = max(max(run.busy_s.values()) / statistics.mean(run.busy_s.values()) for run in runs)
        busy = statistics.mean(sum(run.busy_s.values()) for run in runs) / DURATION_S / WORKERS / SLOTS
        tokens = statistics.mean(run.prefill_tokens / len(run.first_token_s) for run in runs)
        print(
            f"{name:30} {statistics.mean(first):13.3f} s {first[int(0.95 * len(first))]:6.2f} s {tokens:13.0f} {uneven:23.2f} {busy:12.2f}"
        )


if __name__ == "__main__":
    main()
