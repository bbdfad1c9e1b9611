"""Check a request and its model, and choose the files and adapters of its next start, so that a load that must fail evicts nothing."""

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from typing import Final, Protocol

from roost.cluster.catalogue import ModelSpec
from roost.cluster.chat import text_of_prompt
from roost.cluster.errors import InvalidField, ModelLoadFailed
from roost.cluster.memory.pools import Holding
from roost.cluster.model_spec import LLAMA_SERVER, may_have_http_server
from roost.cluster.replica import Replica
from roost.cluster.worker_state import CacheResult
from roost.infra.telemetry.logs import get_logger
from roost.relay.routes import CHAT
from roost.worker.adapters.manager import AdapterManager
from roost.worker.core.cache.residency import Cause, Stage
from roost.worker.driver import EffectDriver
from roost.worker.engines import boundary
from roost.worker.engines.in_process.request import read_call
from roost.worker.engines.interface import NO_CHAT_TEMPLATE, CountsTokens, Engine
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.execution.prompt_length import PromptLengths
from roost.worker.hosting.model_host import ModelHost
from roost.worker.hosting.model_stops import OTHER_WEIGHTS
from roost.worker.recipes.file_facts import overwritten
from roost.worker.recipes.model_recipes import ModelRecipes
from roost.worker.recipes.runnable import why_limit_too_small
from roost.worker.recipes.servers.sizing import longest_context
from roost.worker.timeouts import scaled_timeout

CHECK_TIMEOUT_S: Final = 30.0  # allows for reading a vocabulary from a slow disk; remote servers have their own timeout
FAILURE_TTL_S: Final = 0.5  # how long a failure is cached, to absorb bursts; shorter than the scheduler's backoff
MAX_CACHED_FAILURES: Final = 1024

log = get_logger()


class PreflightChecks:
    """Checks that a model can load before others are evicted for it. Concurrent requests share a check; failures are cached briefly."""

    def __init__(self, engines: Mapping[str, Engine], *, clock: Callable[[], float]) -> None:
        self._engines = engines
        self._clock = clock
        self._running: dict[str, asyncio.Task[None]] = {}
        self._failed: dict[str, tuple[float, ModelSpec, str]] = {}
        self._observers: list[Callable[[ModelLoadFailed], None]] = []

    def add_observer(self, observer: Callable[[ModelLoadFailed], None]) -> None:
        """Register an observer that is called once for each failed model check."""
        self._observers.append(observer)

    def check_request(self, request: UpstreamBody) -> None:
        """Check a request for an engine without an HTTP server. Raises InvalidField if its prompt cannot fit, and as `read_call` does."""
        spec = request.spec
        if may_have_http_server(spec.engine):
            return
        text, engine = text_of_prompt(read_call(request).prompt), self._engines.get(spec.engine)
        tokens = engine.min_tokens(text) if isinstance(engine, CountsTokens) else 0
        if tokens >= spec.context_limit > 0:
            raise _overlong(request, tokens, spec.context_limit)

    async def check_chat(self, spec: ModelSpec) -> None:
        """Raise InvalidField if the model is known to have no chat template."""
        engine = self._engines.get(spec.engine)
        with contextlib.suppress(OSError, ValueError):  # `check_model` reports unreadable files
            if engine is not None and not await engine.supports_chat(spec):
                raise InvalidField("messages", NO_CHAT_TEMPLATE)

    async def check_model(self, spec: ModelSpec) -> None:
        """Check that the model can be loaded. Raises ModelLoadFailed with the cause."""
        failed = self._failed.get(spec.name)
        if failed is not None and failed[1] == spec and self._clock() < failed[0] + FAILURE_TTL_S:
            raise ModelLoadFailed(spec.name, failed[2])
        task = self._running.get(spec.name)
        if task is None:
            task = self._running[spec.name] = asyncio.create_task(self._run_check(spec), name=f"preflight {spec.name}")
            task.add_done_callback(lambda _: self._running.pop(spec.name))
        await asyncio.shield(task)
        if (failed := self._failed.get(spec.name)) is not None:
            raise ModelLoadFailed(spec.name, failed[2])

    async def _run_check(self, spec: ModelSpec) -> None:
        """Check once that the model can load, and cache any failure. Never raises, because no request may be left to await the result."""
        previous = self._failed.pop(spec.name, None)
        why = await self._find_problem(spec)
        if not why:
            return
        if previous is None or previous[2] != why:
            log.warning("model_cannot_load", model=spec.name, why=why)
        if len(self._failed) >= MAX_CACHED_FAILURES:
            self._failed.clear()
        self._failed[spec.name] = (self._clock(), spec, why)
        for observer in self._observers:
            observer(ModelLoadFailed(spec.name, why))

    async def _find_problem(self, spec: ModelSpec) -> str:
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


class OtherWorkers(Protocol):
    """What the cluster's other workers hold, as far as a scheduler says in time."""

    async def confirm_shortage(self) -> None:
        """Have the recipes follow how many GPUs there are now, before a server starts on a part of one."""

    async def largest_cache(self, model: str) -> int:
        """Return the tokens of the largest KV cache that a model has there, or 0."""

    async def has_space(self, model: str, tokens: int, wanted: Holding) -> bool:
        """Return whether one has a cache of `tokens` for a model, or the free memory to start a server with `wanted`."""


class ModelPreparation:
    """The steps that come before the admission of both requests and load commands."""

    def __init__(
        self,
        driver: EffectDriver,
        host: ModelHost,
        recipes: ModelRecipes,
        checks: PreflightChecks,
        adapters: AdapterManager,
        others: OtherWorkers,
    ) -> None:
        self.others = others
        self.recipes = recipes
        self.adapters = adapters
        self.prompt_lengths = PromptLengths(recipes)
        self._host = host
        self._driver = driver
        self._core = driver.core
        self._checks = checks
        checks.add_observer(self._on_preflight_failure)

    async def preflight(self, spec: ModelSpec, request: UpstreamBody | None = None) -> None:
        """Check a request and its model before anything is queued, loaded or evicted for them. Raises InvalidField or ModelLoadFailed."""
        if request is not None:
            self._checks.check_request(request)
        adapter = ""
        if spec.base:
            await self.adapters.check(spec)
            spec, adapter = self._core.catalogue.get(spec.base), spec.name
        await self.recipes.sample_files(spec.name)
        if request is not None and spec.engine == LLAMA_SERVER:  # a loaded one could grow for the prompt
            await self._check_length(spec.name, request, spec.context_limit, lambda: True)
        if self._must_load(spec.name):
            await self._prepare_load(spec, adapter, request)

    async def _prepare_load(self, spec: ModelSpec, adapter: str, request: UpstreamBody | None) -> None:
        self.recipes.check_files(spec.name)
        for sleeper in [each for each in self._core.cache.replicas(spec.name) if each.stage is Stage.ASLEEP]:
            if (cause := self.restart_cause(sleeper.replica)) is not None:
                self._host.stops.mark_lost(sleeper, cause.detail, "changed")
        if (refusal := self._host.devices.refusal(spec.name)) is not None:
            raise refusal
        await self._checks.check_model(spec)
        await self._check_weights(spec.name)
        if request is not None and request.route is CHAT:
            await self._checks.check_chat(spec)
        if request is not None and spec.name in self.recipes:
            recipe = self.recipes[spec.name]
            limit = longest_context(recipe.entry, recipe.facts, recipe.sizing)
            await self._check_length(spec.name, request, limit, lambda: self._must_load(spec.name))
        if spec.auto_size is not None:
            await self.others.confirm_shortage()
            self._core.growth.record_peers(spec.name, await self.others.largest_cache(spec.name))
        if spec.has_adapters:
            await self.adapters.prepare_start(spec, adapter)

    def _must_load(self, name: str) -> bool:
        return self._core.cache.find_any(name) is CacheResult.COLD_START and not self._core.is_draining

    async def _check_length(self, name: str, request: UpstreamBody, limit: int, is_needed: Callable[[], bool]) -> None:
        if tokens := await self.prompt_lengths.overlong_tokens(name, request, limit, is_needed):
            raise _overlong(request, tokens, limit)

    async def _check_weights(self, name: str) -> None:
        try:
            await self._host.weights.prepare(name)
        except ModelLoadFailed as error:
            self._on_preflight_failure(error)
            raise
        if name in self.recipes and (why := why_limit_too_small(self.recipes[name])):
            self._on_preflight_failure(refusal := ModelLoadFailed(name, why))
            raise refusal

    def restart_cause(self, replica: Replica) -> Cause | None:
        """Return why a model in memory must restart, given its files as they are now."""
        self.recipes.check_files(replica)
        if self._host.weights.is_outdated(replica) and self._core.cache.find(replica) is CacheResult.HIT:
            return OTHER_WEIGHTS
        return self.recipes.restart_cause(replica)

    def may_serve_until_turn(self, replica: Replica) -> bool:
        """Return whether a server that must restart still gives valid responses, so that it can wait for its siblings."""
        running, wanted = self.recipes.running[replica], self.recipes[replica]
        lacks_tool_parser = bool(wanted.spec.tool_parser) and not running.spec.tool_parser
        return not (self._host.weights.is_outdated(replica) or lacks_tool_parser or overwritten(running.facts.versions))

    def _on_preflight_failure(self, error: ModelLoadFailed) -> None:
        self._core.failures.load_failed(error.name, error)
        self._driver.dispatch()


def _overlong(request: UpstreamBody, tokens: int, limit: int) -> InvalidField:
    field = request.route.prompt_fields[-1] if request.route.prompt_fields else "prompt"
    return InvalidField(field, f"has {tokens} tokens or more; the context holds {limit}, prompt and completion")
