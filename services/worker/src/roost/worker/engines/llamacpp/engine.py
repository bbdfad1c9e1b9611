"""Run GGUF models with llama.cpp, one sequence per batch, so that another worker can resume a generation with identical output."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, Awaitable
from functools import partial
from pathlib import Path
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.chat import Chat, Prompt, text_of_prompt
from roost.cluster.errors import EngineFailed, InvalidField, RoostError
from roost.cluster.model_spec import LLAMACPP
from roost.worker.engines.gguf.engine import FileSource, GgufEngine, batch_tokens_of
from roost.worker.engines.gguf.installed import MISSING, PACKAGES
from roost.worker.engines.interface import (
    Exported,
    Finished,
    FinishReason,
    GeneratedToken,
    GenerationEvent,
    KvCache,
    PrefillDone,
    PrefillProgress,
    Resume,
    Sampling,
)
from roost.worker.engines.process.frames import PAYLOAD, Message, Value, payload_of, text_of, whole_of
from roost.worker.engines.process.model_process import DEFAULT_PATIENCE_S, ModelProcess
from roost.worker.engines.replay import TokenReplay, replay_of

SILENCE_TIMEOUT_S: Final = 300.0  # longer than any single step of a model that fits on one machine

_LAST: Final = ("finished", "refused", "failed", "left")  # message types that end a generation
_CHILD: Final = "roost.worker.engines.llamacpp.child"

Answer = Message | RoostError


class LlamaCppModel:
    """A model in a child process. Routes the child's messages to their generations, and fails them all if the child dies."""

    def __init__(self, spec: ModelSpec, *, patience_s: float = DEFAULT_PATIENCE_S) -> None:
        self._spec = spec
        self._process = ModelProcess(spec, self, patience_s=patience_s)
        self._answers: dict[int, asyncio.Queue[Answer]] = {}
        self._owed: set[int] = set()  # generations that the child has not finished
        self._last_id = 0
        self._fingerprint = "engine=llamacpp"

    @property
    def max_parallel(self) -> int:
        return self._spec.max_parallel

    @property
    def fingerprint(self) -> str:
        return self._fingerprint

    @property
    def is_open(self) -> bool:
        """Whether the model has been neither closed nor lost."""
        return self._process.is_open

    @property
    def pid(self) -> int:
        """The child's process id, or 0 before it starts."""
        return self._process.pid

    async def open(self, path: Path, sha256: Awaitable[str], threads: int) -> None:
        """Start the child and wait until the model is loaded. Raises ModelLoadFailed."""
        self._fingerprint = text_of(await self._process.open(_CHILD, self._load_order(path, threads), sha256), "fingerprint")

    def _load_order(self, path: Path, threads: int) -> Message:
        return {
            "do": "load",
            "path": str(path),
            "context_tokens": self._spec.context_tokens,
            "batch_tokens": batch_tokens_of(self._spec),
            "threads": int(self._spec.options.get("threads", threads)),
            "parallel": self._spec.max_parallel,
            "chat_template": str(self._spec.options.get("chat_template", "")),
        }

    async def generate(self, prompt: Prompt, sampling: Sampling, resume: Resume | None = None) -> AsyncGenerator[GenerationEvent, None]:
        if not prompt:
            raise InvalidField("prompt", "is empty; there is nothing to continue")
        if isinstance(prompt, Chat):
            prompt.refuse_all_but_text("llamacpp")
        _check_surrogates("prompt", text_of_prompt(prompt))
        if not (self._process.is_ready and self.is_open):
            raise self._process.failure()
        replay = replay_of(resume, self.fingerprint)
        _check_surrogates("generated.text", replay.text)
        self._last_id += 1
        generation_id = self._last_id
        answers = self._answers[generation_id] = asyncio.Queue()
        self._owed.add(generation_id)
        self._process.send(_start_order(generation_id, prompt, sampling) | _resume_order(replay, resume, self.fingerprint))
        is_over = False
        try:
            while not is_over:
                event = self._event(await self._next_answer(answers))
                is_over = isinstance(event, Finished | Exported)
                yield event
        finally:
            del self._answers[generation_id]
            self._owed.discard(generation_id)
            if not is_over:
                self._process.send({"do": "cancel", "id": generation_id})

    async def _next_answer(self, answers: asyncio.Queue[Answer]) -> Message:
        try:
            async with asyncio.timeout(SILENCE_TIMEOUT_S):
                answer = await answers.get()
        except TimeoutError:
            why = f"its process sent no output for {SILENCE_TIMEOUT_S:.0f} s"
            raise EngineFailed(self._spec.name, why, is_model_lost=True) from None
        if isinstance(answer, RoostError):
            raise answer
        return answer

    def _event(self, answer: Message) -> GenerationEvent:
        match answer.get("is"):
            case "reading":
                return PrefillProgress(whole_of(answer, "read"), whole_of(answer, "of"))
            case "prompt_read":
                leave = partial(self._leave, whole_of(answer, "id"))
                return PrefillDone(whole_of(answer, "tokens"), text_of(answer, "approximate_because"), bool(answer["used_state"]), leave)
            case "token":
                return GeneratedToken(whole_of(answer, "token"), text_of(answer, "text"), text_of(answer, "delta"))
            case "finished":
                return Finished(FinishReason(text_of(answer, "reason")))
            case "left":
                state = payload_of(answer)
                return Exported(KvCache(self.fingerprint, state) if state else None)
            case "refused":
                raise InvalidField(text_of(answer, "field"), text_of(answer, "why"))
            case _:
                raise EngineFailed(self._spec.name, str(answer.get("why")))

    def _leave(self, generation_id: int, most_bytes: int) -> None:
        """Request that the child end a generation and export its KV cache."""
        self._process.send({"do": "leave", "id": generation_id, "most_bytes": most_bytes})

    async def wait_lost(self) -> str:
        return await self._process.wait_lost()

    async def close(self) -> None:
        await self._process.close()

    # --- ProcessClient ---

    def owes(self) -> bool:
        return bool(self._owed)

    def receive(self, message: Message) -> None:
        generation_id = whole_of(message, "id")
        if message.get("is") in _LAST:
            self._owed.discard(generation_id)
        answers = self._answers.get(generation_id)
        if answers is not None:  # otherwise the generation was cancelled
            answers.put_nowait(message)

    def bereave(self) -> None:
        for answers in self._answers.values():
            answers.put_nowait(self._process.failure())

    def __repr__(self) -> str:
        return f"<LlamaCppModel {self._process}, {len(self._answers)} running>"


def _check_surrogates(field: str, text: str) -> None:
    if not text.isascii() and any("\ud800" <= character <= "\udfff" for character in text):
        raise InvalidField(field, "contains an unpaired surrogate, which is not valid Unicode")


def _start_order(generation_id: int, prompt: Prompt, sampling: Sampling) -> dict[str, Value]:
    return {
        "do": "start",
        "id": generation_id,
        "prompt": "" if isinstance(prompt, Chat) else prompt,
        "messages": json.dumps(prompt.as_objects()) if isinstance(prompt, Chat) else "",
        "max_tokens": sampling.max_tokens,
        "temperature": sampling.temperature,
        "top_p": sampling.top_p,
        "top_k": sampling.top_k,
        "seed": sampling.seed,
        "stop": list(sampling.stop),
        "presence_penalty": sampling.presence_penalty,
        "frequency_penalty": sampling.frequency_penalty,
        "repeat_penalty": sampling.repeat_penalty,
        "logprobs": sampling.logprobs,
    }


def _resume_order(replay: TokenReplay, resume: Resume | None, fingerprint: str) -> dict[str, Value]:
    """Build the resume fields of a start command, including the KV cache if its fingerprint matches."""
    state = () if resume is None or resume.state is None else resume.state.take(fingerprint)
    return ({PAYLOAD: state} if state else {}) | {
        "first_index": 0 if resume is None else resume.first_index,
        "ids": list(replay.ids),
        "text": replay.text,
        "exactly_within_s": replay.exactly_within_s,
        "approximate_because": replay.approximate_because,
    }


class LlamaCppEngine(GgufEngine[LlamaCppModel]):
    """Runs each model in its own process and time-slices its generations.

    `threads` is the default per model; more than 1 hurts on shared cores. A process that has pending requests but makes no progress for
    `stall_timeout_s` is killed.
    """

    package = PACKAGES[LLAMACPP]
    missing = MISSING

    def __init__(self, files: FileSource, *, threads: int = 1, patience_s: float = DEFAULT_PATIENCE_S) -> None:
        super().__init__(files, threads=threads)
        self._patience_s = patience_s

    def _model(self, spec: ModelSpec) -> LlamaCppModel:
        return LlamaCppModel(spec, patience_s=self._patience_s)
