"""The child process that runs one model. Only the llamacpp engine starts it.

It reads frames from stdin and writes frames to stdout; library output goes to stderr. Generations are time-sliced, one prefill batch or one
token per slice. Each thus produces the same output as it would alone, and a cancel takes effect within one slice. The process exits when
stdin closes, as it does if the worker dies.
"""

from __future__ import annotations

import contextlib
import sys
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path

from roost.worker.engines.llamacpp.bindings import Weights
from roost.worker.engines.llamacpp.chat import ChatRenderer
from roost.worker.engines.llamacpp.generation import InvalidPrompt, LlamaGeneration, start_generation
from roost.worker.engines.llamacpp.time_slicing import TimeSlicer
from roost.worker.engines.process.child_pipe import Pipe
from roost.worker.engines.process.frames import PAYLOAD, Message, get_int, get_str


class ModelChild:
    """The main loop of a model's child process. Up to `parallel` generations take turns, each in a preallocated llama.cpp context."""

    def __init__(self, pipe: Pipe, weights: Weights, renderer: ChatRenderer, parallel: int, *, clock: Callable[[], float]) -> None:
        self._pipe = pipe
        self._clock = clock
        self._weights = weights
        self._renderer = renderer
        self._free = [weights.open_context() for _ in range(parallel)]
        self._waiting: deque[Message] = deque()
        self._running: TimeSlicer[LlamaGeneration] = TimeSlicer()

    def run(self) -> None:
        """Run the generations that the worker sends, until it closes the pipe, which raises EOFError."""
        while True:
            for message in self._pipe.receive(wait=not self._running and not self._waiting):
                self._handle(message)
            self._start_waiting()
            if self._running:
                self._run_slice(self._running.next())

    def _handle(self, message: Message) -> None:
        match message.get("do"):
            case "start":
                self._waiting.append(message)
            case "export":
                self._export(get_int(message, "id"), get_int(message, "max_bytes"))
            case _:
                self._cancel(get_int(message, "id"))

    def _export(self, generation_id: int, max_bytes: int) -> None:
        """Stop a generation and send its KV cache to the worker, so that it can migrate. Do nothing if it has already finished."""
        generation = next((each for each in self._running if each.id == generation_id), None)
        if generation is not None:
            self._pipe.send({"is": "exported", "id": generation_id, PAYLOAD: generation.export_kv(max_bytes)})
            self._running.remove(generation)
            self._release(generation)

    def _cancel(self, generation_id: int) -> None:
        self._waiting = deque(command for command in self._waiting if command.get("id") != generation_id)
        for generation in [generation for generation in self._running if generation.id == generation_id]:
            self._running.remove(generation)
            self._release(generation)

    def _start_waiting(self) -> None:
        while self._waiting and self._free:
            command = self._waiting.popleft()
            try:
                self._running.add(start_generation(self._renderer.with_prompt(command), self._weights, self._free[-1]))
                self._free.pop()
            except InvalidPrompt as invalid:
                self._pipe.send({"is": "rejected", "id": command["id"], "field": invalid.field, "why": str(invalid)})
            except (ValueError, RuntimeError) as error:
                self._free[-1].clear()  # a KV cache may have been restored into it
                self._pipe.send({"is": "failed", "id": command["id"], "why": str(error)})

    def _run_slice(self, generation: LlamaGeneration) -> None:
        began_at, was_prefilling = self._clock(), generation.is_prefilling
        try:
            for message in generation.advance(began_at):
                self._pipe.send(message)
        except (ValueError, RuntimeError) as error:
            self._pipe.send({"is": "failed", "id": generation.id, "why": str(error)})
            generation.is_over = True
        self._running.charge(self._clock() - began_at, was_prefill=was_prefilling)
        if generation.is_over:
            self._release(generation)
        else:
            self._running.add(generation)

    def _release(self, generation: LlamaGeneration) -> None:
        generation.context.clear()
        self._free.append(generation.context)


def main() -> int:
    """Load the model named in the worker's first message on stdin, then run its generations until stdin closes."""
    pipe = Pipe()
    with contextlib.suppress(EOFError, BrokenPipeError):
        command = pipe.first()
        try:
            weights = Weights(
                Path(get_str(command, "path")),
                context_tokens=get_int(command, "context_tokens"),
                batch_tokens=get_int(command, "batch_tokens"),
                threads=get_int(command, "threads"),
                prefill_threads=get_int(command, "prefill_threads"),
            )
            renderer = ChatRenderer(Path(get_str(command, "path")), get_str(command, "chat_template"), weights)
            child = ModelChild(pipe, weights, renderer, get_int(command, "parallel"), clock=time.monotonic)
        except (ValueError, RuntimeError, OSError, MemoryError) as error:
            pipe.send({"is": "load_failed", "why": str(error)})
            return 1
        pipe.send({"is": "ready", "fingerprint": weights.fingerprint})
        child.run()
    return 0


if __name__ == "__main__":
    sys.exit(main())
