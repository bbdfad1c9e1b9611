"""Scheduler behaviour as text: input events start at the margin, and their effects are indented below.

`python decider_histories.py --rewrite FILE...` regenerates the effects in the files; `git diff` then shows what changed.

    config capacity=2                        the config; optional, on the first line
    at 1.5                                   the time, in seconds; it begins at 0
    report w1 ready=a,b queue=2              a worker's report
    gossip w1 live ready=a                   a worker's state from another scheduler
    request r1 a priority=3 deadline=0.5     a request, which may queue unless marked `at-once`
    cancel r1, timer, lost w1, ended w1, liveness w1 dead, forget w1, silence, tick, stop
"""

import random
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.errors import RoostError
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import (
    CacheResult,
    CatalogueModel,
    DecisionOutcome,
    Liveness,
    ModelPhase,
    ModelStatus,
    ModelTiming,
    WorkerState,
)
from roost.scheduler import inputs
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.effects import Effect, LoadEffect, MigrateEffect, RerouteEffect, ResultEffect
from roost.scheduler.queueing.model_queue import Ticket

GB = 1_000_000_000
MODELS = tuple(CatalogueModel(name, "simulated", 10 * GB) for name in "abc")
Words = dict[str, str]


class HistoryPlayer:
    """Plays one history. Holds the scheduler, the time and each request's outcome."""

    def __init__(self) -> None:
        self._now = 0.0
        self._sequence = 0
        self._tickets: dict[str, Ticket] = {}
        self._decisions: dict[str, Decision] = {}
        self._decider = self._build({})
        self._commands: dict[str, Callable[[str, Words], Iterator[str]]] = {
            "config": self._config,
            "at": self._at,
            "report": self._report,
            "gossip": self._gossip,
            "request": self._request,
            "cancel": self._cancel,
            "timer": self._timer,
            "lost": self._lost,
            "ended": self._ended,
            "liveness": self._liveness,
            "forget": self._forget,
            "silence": self._silence,
            "tick": self._tick,
            "stop": self._stop,
        }

    def play(self, line: str) -> Iterator[str]:
        """Apply one line and return its effects."""
        command, *words = line.split()
        name = words.pop(0) if words and "=" not in words[0] else ""
        yield from self._commands[command](name, dict(_pair(word) for word in words))

    def _build(self, words: Words) -> Decider:
        config = SchedulerConfig(
            "d",
            words.get("policy", "expected-wait"),
            is_view_shared="is_view_shared" in words,
            can_send_commands="can_send_commands" in words,
            allows_deferral=words.get("allows_deferral") != "no",
            aging_s=float(words.get("aging", 10.0)),
            longest_wait_s=float(words.get("longest_wait", 30.0)),
            capacity=int(words.get("capacity", 1000)),
            waiting_per_slot=0,
        )
        return Decider(ClusterView(catalogue=MODELS, dead_after_s=10.0, forget_after_s=60.0), config, rng=random.Random(1))

    # --- events ---

    def _config(self, name: str, words: Words) -> Iterator[str]:
        self._decider = self._build({name: "", **words})
        yield from ()

    def _at(self, name: str, words: Words) -> Iterator[str]:
        self._now = float(name)
        yield from ()

    def _report(self, name: str, words: Words) -> Iterator[str]:
        yield from self._apply(inputs.Reported(self._state(name, words), is_streamed=True, stream=int(words.get("stream", 1))))

    def _gossip(self, name: str, words: Words) -> Iterator[str]:
        liveness = next(each for each in Liveness if each.value in words)
        written_at = float(words.get("written", self._now))
        yield from self._apply(inputs.Gossiped(self._state(name, words), liveness, written_at, written_at - 0.5))

    def _state(self, name: str, words: Words) -> WorkerState:
        self._sequence += 1
        models = {each: ModelStatus(each, ModelPhase.READY, 10 * GB) for each in _list(words, "ready")}
        for each, seconds in map(_split, _list(words, "loading")):
            models[each] = ModelStatus(each, ModelPhase.LOADING, 10 * GB, ready_in_s=float(seconds))
        found = [_split(each) for each in _list(words, "outcomes")]
        return WorkerState(
            name,
            models,
            queue_depth=int(words.get("queue", 0)),
            busy_slots=int(words.get("busy", 0)),
            slots=int(words.get("slots", 1)),
            epoch=int(words.get("epoch", 1)),
            sequence=int(words.get("sequence", self._sequence)),
            address=f"{name}:8001",
            memory_capacity_bytes=int(words.get("memory", 1)) * 10 * GB,
            memory_used_bytes=len(models) * 10 * GB,
            timings={each.name: ModelTiming(0.1, 2.0) for each in MODELS},
            is_draining="draining" in words,
            catalogue=MODELS,
            outcomes=tuple(DecisionOutcome(self._decisions[each].decision_id, CacheResult(result)) for each, result in found),
        )

    def _lost(self, name: str, words: Words) -> Iterator[str]:
        yield from self._apply(inputs.StreamLost(name, 1, int(words.get("stream", 1))))

    def _ended(self, name: str, words: Words) -> Iterator[str]:
        yield from self._apply(inputs.StreamEnded(name, 1, int(words.get("stream", 1))))

    def _liveness(self, name: str, words: Words) -> Iterator[str]:
        yield from self._apply(inputs.LivenessUpdate(name, next(each for each in Liveness if each.value in words)))

    def _forget(self, name: str, words: Words) -> Iterator[str]:
        yield from self._apply(inputs.Forgotten(name))

    def _silence(self, name: str, words: Words) -> Iterator[str]:
        yield from self._apply(inputs.ReportTimeoutCheck())

    def _tick(self, name: str, words: Words) -> Iterator[str]:
        yield from self._apply(inputs.TimePassed())

    def _stop(self, name: str, words: Words) -> Iterator[str]:
        yield from self._apply(inputs.Stopping("the coordinator"))

    def _apply(self, update: inputs.SchedulerInput) -> Iterator[str]:
        if not self._decider.handle_event(update, self._now):
            yield "nothing new"
        yield from self._effects()

    # --- requests ---

    def _request(self, name: str, words: Words) -> Iterator[str]:
        model, *_ = words
        request = PlacementRequest(
            name,
            model,
            int(words.get("priority", 0)),
            deadline_s=float(words.get("deadline", 0.0)),
            excluded=frozenset(_list(words, "excluding")),
            may_queue="at-once" not in words,
        )
        try:
            result = self._decider.schedule(request, self._now)
        except RoostError as rejection:
            yield f"{name} {_describe_error(rejection)}"
            return
        if isinstance(result, Ticket):
            self._tickets[name] = result
            yield f"{name} waits"
        else:
            yield f"{name} {self._decided(name, result)}"
        yield from self._effects()

    def _cancel(self, name: str, words: Words) -> Iterator[str]:
        if not self._decider.cancel(self._tickets.pop(name), self._now):
            yield "already resolved"

    def _timer(self, name: str, words: Words) -> Iterator[str]:
        at = self._decider.next_timer()
        if at is None:
            yield "none is set"
            return
        self._now = max(self._now, at)
        yield f"at {self._now:.3f}"
        self._decider.handle_timer(self._now)
        yield from self._effects()

    def _effects(self) -> Iterator[str]:
        for effect in self._decider.effects():
            yield self._effect(effect)

    def _effect(self, effect: Effect) -> str:
        if isinstance(effect, ResultEffect):
            name, result = effect.ticket.request.request_id, effect.result
            return f"{name} {_describe_error(result) if isinstance(result, RoostError) else self._decided(name, result)}"
        if isinstance(effect, LoadEffect):
            return f"load {effect.model} on {effect.node_id}"
        if isinstance(effect, MigrateEffect):
            return f"{effect.model} migrates off {effect.node_id}"
        if isinstance(effect, RerouteEffect):
            return f"{effect.node_id} re-routes {effect.requests} requests for {effect.model}"
        silent = f" after {effect.silent_s:.1f} s of silence" if effect.silent_s else ""
        return f"{effect.node_id} {effect.change.value}{silent}"

    def _decided(self, name: str, decision: Decision) -> str:
        self._decisions[name] = decision
        late = ", a join" if decision.waited_for_load else ""
        return f"goes to {decision.worker_id}, {decision.action.value} in {decision.estimated_wait_s:.2f} s{late}: {decision.reason}"


def _describe_error(rejection: RoostError) -> str:
    return f"is rejected, {rejection.reason}: {rejection}"


def _pair(word: str) -> tuple[str, str]:
    name, _, value = word.partition("=")
    return name, value


def _split(word: str) -> tuple[str, str]:
    name, _, value = word.partition(":")
    return name, value


def _list(words: Words, name: str) -> list[str]:
    return words[name].split(",") if name in words else []


def replayed(text: str) -> str:
    """Return the history with the effects that the current code produces."""
    player = HistoryPlayer()
    lines: list[str] = []
    for line in text.splitlines():
        if line.startswith("    "):
            continue
        lines.append(line)
        if line.strip() and not line.startswith("#"):
            lines += [f"    {each}" for each in player.play(line)]
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    for name in sys.argv[2:] if sys.argv[1:2] == ["--rewrite"] else []:
        Path(name).write_text(replayed(Path(name).read_text()))
