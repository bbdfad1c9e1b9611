"""Run GGUF models with llama.cpp. Requests never share a batch, so output is reproducible and another worker can resume it exactly."""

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
from roost.cluster.model_spec import DEFAULT_CONTEXT_TOKENS, LLAMACPP
from roost.worker.engines.context import DEFAULT_STALL_TIMEOUT_S, EngineContext, FileSource
from roost.worker.engines.gguf.engine import GgufEngine, GgufModel
from roost.worker.engines.gguf.installed import MISSING, PACKAGES
from roost.worker.engines.gguf.settings import batch_tokens_of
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
from roost.worker.engines.logs import ModelLogs
from roost.worker.engines.process.frames import PAYLOAD, Message, Value, get_int, get_payload, get_str
from roost.worker.engines.process.launcher import ChildLauncher
from roost.worker.engines.process.model_process import ModelProcess
from roost.worker.engines.replay import TokenReplay, choose_replay

SILENCE_TIMEOUT_S: Final = 300.0  # longer than any single step of a model that fits on one machine

_FINAL_TYPES: Final = ("finished", "rejected", "failed", "exported")  # message types that end a generation
_CHILD: Final = "roost.worker.engines.llamacpp.child"

ChildReply = Message | RoostError


class LlamaCppModel(GgufModel):
    """A model in a child process. Routes the child's messages to their generations, and fails them all if the child dies."""

    def __init__(
        self, spec: ModelSpec, *, prefill_threads: int, stall_timeout_s: float, logs: ModelLogs | None, launcher: ChildLauncher
    ) -> None:
        self._spec = spec
        self._prefill_threads = prefill_threads
        self._process = ModelProcess(spec, self, launcher, stall_timeout_s=stall_timeout_s, logs=logs or ModelLogs())
        self._replies: dict[int, asyncio.Queue[ChildReply]] = {}
        self._pending: set[int] = set()  # generations that the child has not finished
        self._last_id = 0
        self._fingerprint = "engine=llamacpp"

    @property
    def fingerprint(self) -> str:
        return self._fingerprint

    async def open(self, path: Path, weights_id: Awaitable[str], threads: int) -> None:
        """Start the child and wait until the model is loaded. Raises ModelLoadFailed."""
        self._fingerprint = get_str(await self._process.open(self._load_command(path, threads), weights_id), "fingerprint")
        if self._spec.grows_context and (tokens := self._spec.context_tokens) > DEFAULT_CONTEXT_TOKENS:
            # Unused context changes no token, so a replica that has grown resumes the streams of one that has not.
            self._fingerprint = self._fingerprint.replace(f";context={tokens};", f";context={DEFAULT_CONTEXT_TOKENS};")

    def _load_command(self, path: Path, threads: int) -> Message:
        return {
            "do": "load",
            "path": str(path),
            "context_tokens": self._spec.context_tokens,
            "batch_tokens": batch_tokens_of(self._spec),
            "threads": int(self._spec.options.get("threads", threads)),
            "prefill_threads": int(self._spec.options.get("threads", max(threads, self._prefill_threads))),
            "parallel": self._spec.max_parallel,
            "chat_template": str(self._spec.options.get("chat_template", "")),
        }

    async def generate(self, prompt: Prompt, sampling: Sampling, resume: Resume | None = None) -> AsyncGenerator[GenerationEvent]:
        if not prompt:
            raise InvalidField("prompt", "is empty; there is nothing to continue")
        if isinstance(prompt, Chat):
            prompt.refuse_all_but_text("llamacpp")
        _check_surrogates("prompt", text_of_prompt(prompt))
        if not (self._process.is_ready and self.is_open):
            raise self._process.failure()
        replay = choose_replay(resume, self.fingerprint, is_seeded=sampling.prefers_rerun)
        _check_surrogates("generated.text", replay.text)
        self._last_id += 1
        generation_id = self._last_id
        replies = self._replies[generation_id] = asyncio.Queue()
        self._pending.add(generation_id)
        self._process.send(_start_command(generation_id, prompt, sampling) | _resume_fields(replay, resume, self.fingerprint))
        is_over = False
        try:
            while not is_over:
                event = self._event(await self._next_reply(replies))
                is_over = isinstance(event, Finished | Exported)
                yield event
        finally:
            del self._replies[generation_id]
            self._pending.discard(generation_id)
            if not is_over:
                self._process.send({"do": "cancel", "id": generation_id})

    async def _next_reply(self, replies: asyncio.Queue[ChildReply]) -> Message:
        try:
            async with asyncio.timeout(SILENCE_TIMEOUT_S):
                reply = await replies.get()
        except TimeoutError:
            why = f"its process sent no output for {SILENCE_TIMEOUT_S:.0f} s"
            raise EngineFailed(self._spec.name, why, is_model_lost=True) from None
        if isinstance(reply, RoostError):
            raise reply
        return reply

    def _event(self, reply: Message) -> GenerationEvent:
        match reply.get("is"):
            case "prefill_progress":
                return PrefillProgress(get_int(reply, "done"), get_int(reply, "total"))
            case "prefill_done":
                request_export = partial(self._request_export, get_int(reply, "id"))
                return PrefillDone(
                    get_int(reply, "tokens"), get_str(reply, "approximate_because"), bool(reply["used_kv_cache"]), request_export
                )
            case "token":
                return GeneratedToken(get_int(reply, "token"), get_str(reply, "text"), get_str(reply, "delta"))
            case "finished":
                return Finished(FinishReason(get_str(reply, "reason")))
            case "exported":
                state = get_payload(reply)
                return Exported(KvCache(self.fingerprint, state) if state else None)
            case "rejected":
                raise InvalidField(get_str(reply, "field"), get_str(reply, "why"))
            case _:
                raise EngineFailed(self._spec.name, str(reply.get("why")))

    def _request_export(self, generation_id: int, max_bytes: int) -> None:
        """Tell the model's process to stop a generation and export its KV cache, so that another worker can resume it."""
        self._process.send({"do": "export", "id": generation_id, "max_bytes": max_bytes})

    # --- ProcessClient ---

    def has_pending(self) -> bool:
        return bool(self._pending)

    def batch_s(self) -> float:
        return 0.0

    def receive(self, message: Message) -> None:
        generation_id = get_int(message, "id")
        if message.get("is") in _FINAL_TYPES:
            self._pending.discard(generation_id)
        replies = self._replies.get(generation_id)
        if replies is not None:  # otherwise the generation was cancelled
            replies.put_nowait(message)

    def fail_pending(self) -> None:
        for replies in self._replies.values():
            replies.put_nowait(self._process.failure())

    def __repr__(self) -> str:
        return f"<LlamaCppModel {self._process}, {len(self._replies)} running>"


def _check_surrogates(field: str, text: str) -> None:
    if not text.isascii() and any("\ud800" <= character <= "\udfff" for character in text):
        raise InvalidField(field, "contains an unpaired surrogate, which is not valid Unicode")


def _start_command(generation_id: int, prompt: Prompt, sampling: Sampling) -> dict[str, Value]:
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


def _resume_fields(replay: TokenReplay, resume: Resume | None, fingerprint: str) -> dict[str, Value]:
    """Build the message fields that let the llama.cpp child process resume a generation after a failover.

    They include the previous worker's KV cache if that worker had the same engine, weights and settings.
    """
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

    `threads` is the default per model, and affects its output. A prefill's does not, so it may use `prefill_threads` if that is more.
    A process that has pending requests but makes no progress for `stall_timeout_s` is killed.
    """

    package = PACKAGES[LLAMACPP]
    missing = MISSING

    def __init__(
        self,
        files: FileSource,
        *,
        threads: int = 1,
        prefill_threads: int = 1,
        stall_timeout_s: float = DEFAULT_STALL_TIMEOUT_S,
        logs: ModelLogs | None = None,
    ) -> None:
        super().__init__(files, ChildLauncher(_CHILD), threads=threads)
        self._stall_timeout_s = stall_timeout_s
        self._logs = logs
        self._prefill_threads = prefill_threads

    def _model(self, spec: ModelSpec) -> LlamaCppModel:
        return LlamaCppModel(
            spec, prefill_threads=self._prefill_threads, stall_timeout_s=self._stall_timeout_s, logs=self._logs, launcher=self._launcher
        )


def create(context: EngineContext) -> LlamaCppEngine:
    """Create the engine for a worker."""
    return LlamaCppEngine(
        context.files,
        threads=context.exact_threads,
        prefill_threads=context.threads,
        stall_timeout_s=context.stall_timeout_s,
        logs=context.logs,
    )
