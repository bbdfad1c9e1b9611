"""Check a request and its model before admission, so that a load that is certain to fail evicts nothing and takes no slot."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.chat import Chat, text_of_prompt
from roost.cluster.embedding import Embedding, Input
from roost.cluster.errors import InvalidField, ModelLoadFailed
from roost.service.telemetry.logs import get_logger
from roost.worker.engines import boundary
from roost.worker.engines.interface import NO_CHAT_TEMPLATE, NO_EMBEDDINGS, Engine
from roost.worker.timeouts import scaled_timeout

CHECK_TIMEOUT_S: Final = 30.0  # allows for reading a vocabulary from a slow disk; remote servers have their own timeout
REMEMBERED_S: Final = 0.5  # how long a failure is cached, to absorb bursts; shorter than the scheduler's backoff
MAX_REMEMBERED: Final = 1024

log = get_logger()


class PreflightChecks:
    """Runs pre-load checks. Concurrent requests for a model share one check, and failures are cached briefly."""

    def __init__(self, engines: Mapping[str, Engine], *, clock: Callable[[], float]) -> None:
        self._engines = engines
        self._clock = clock
        self._looking: dict[str, asyncio.Task[None]] = {}
        self._failed: dict[str, tuple[float, ModelSpec, str]] = {}
        self._taps: list[Callable[[ModelLoadFailed], None]] = []

    def tap(self, tap: Callable[[ModelLoadFailed], None]) -> None:
        """Register an observer that is called once for each failed model check."""
        self._taps.append(tap)

    def check_prompt(self, spec: ModelSpec, prompt: Input) -> None:
        """Raise InvalidField if the prompt is certain to exceed the context window, or the model does not support embeddings."""
        if isinstance(prompt, Embedding) and not spec.has_embeddings:
            raise InvalidField("input", NO_EMBEDDINGS)
        text = max(prompt.inputs, key=len) if isinstance(prompt, Embedding) else text_of_prompt(prompt)
        engine = self._engines.get(spec.engine)
        least = 0 if engine is None or not spec.context_tokens else engine.least_tokens(text)
        if least >= spec.context_tokens > 0:
            limit = spec.context_tokens
            raise InvalidField(
                "messages" if isinstance(prompt, Chat) else "input" if isinstance(prompt, Embedding) else "prompt",
                f"has {len(text)} characters, {least} tokens or more; the context holds {limit}, prompt and completion",
            )

    async def check_chat(self, spec: ModelSpec) -> None:
        """Raise InvalidField if the model is known to have no chat template."""
        engine = self._engines.get(spec.engine)
        with contextlib.suppress(OSError, ValueError):  # `check_model` reports unreadable files
            if engine is not None and not await engine.has_chats(spec):
                raise InvalidField("messages", NO_CHAT_TEMPLATE)

    async def look(self, spec: ModelSpec) -> None:
        """Check that the model can be loaded. Raises ModelLoadFailed with the cause."""
        failed = self._failed.get(spec.name)
        if failed is not None and failed[1] == spec and self._clock() < failed[0] + REMEMBERED_S:
            raise ModelLoadFailed(spec.name, failed[2])
        looking = self._looking.get(spec.name)
        if looking is None:
            looking = self._looking[spec.name] = asyncio.create_task(self._look(spec), name=f"preflight {spec.name}")
            looking.add_done_callback(lambda _: self._looking.pop(spec.name))
        await asyncio.shield(looking)
        if (failed := self._failed.get(spec.name)) is not None:
            raise ModelLoadFailed(spec.name, failed[2])

    async def _look(self, spec: ModelSpec) -> None:
        """Run one check and cache its failure. Never raises, because all waiters may have been cancelled."""
        was = self._failed.pop(spec.name, None)
        why = await self._what_is_wrong(spec)
        if not why:
            return
        if was is None or was[2] != why:
            log.warning("model_cannot_load", model=spec.name, why=why)
        if len(self._failed) >= MAX_REMEMBERED:
            self._failed.clear()
        self._failed[spec.name] = (self._clock(), spec, why)
        for tap in self._taps:
            tap(ModelLoadFailed(spec.name, why))

    async def _what_is_wrong(self, spec: ModelSpec) -> str:
        engine = self._engines.get(spec.engine)
        if engine is None:
            return f"this worker has no engine named {spec.engine}"
        try:
            async with scaled_timeout(CHECK_TIMEOUT_S):
                await boundary.check(engine, spec)
        except ModelLoadFailed as error:
            return error.why
        except TimeoutError:
            return f"checking the model's source timed out after {CHECK_TIMEOUT_S:g} s"
        return ""

    def __repr__(self) -> str:
        return f"<PreflightChecks {len(self._looking)} running, {len(self._failed)} failed>"
