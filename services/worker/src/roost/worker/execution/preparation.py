"""Check a model, and choose the files and LoRA adapters of its next start, before anything is evicted for it."""

from collections.abc import Awaitable, Callable

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import ModelLoadFailed
from roost.cluster.worker_state import CacheResult
from roost.relay.routes import CHAT
from roost.worker.adapters.manager import AdapterManager
from roost.worker.core.cache.residency import Cause, Stage
from roost.worker.driver import EffectDriver
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.hosting.model_host import OTHER_WEIGHTS, ModelHost
from roost.worker.recipes.model_recipes import ModelRecipes
from roost.worker.requests.preflight import PreflightChecks


class ModelPreparation:
    """The steps that come before the admission of both requests and load commands.

    `largest_cache` returns the tokens of a model's largest KV cache on other workers.
    """

    def __init__(
        self,
        driver: EffectDriver,
        host: ModelHost,
        recipes: ModelRecipes,
        checks: PreflightChecks,
        adapters: AdapterManager,
        largest_cache: Callable[[str], Awaitable[int]],
    ) -> None:
        self._largest_cache = largest_cache
        self.recipes = recipes
        self.adapters = adapters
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
        if self._core.cache.find_any(spec.name) is CacheResult.COLD_START and not self._core.is_draining:
            self.recipes.check_files(spec.name)
            for sleeper in [each for each in self._core.cache.replicas(spec.name) if each.stage is Stage.ASLEEP]:
                if (cause := self.restart_cause(sleeper.name)) is not None:
                    self._host.mark_lost(sleeper, cause.detail, "changed")
            if (refusal := self._host.devices.refusal(spec.name)) is not None:
                raise refusal
            await self._checks.check_model(spec)
            await self._check_weights(spec.name)
            if request is not None and request.route is CHAT:
                await self._checks.check_chat(spec)
            if spec.auto_size is not None:
                self._core.growth.record_peers(spec.name, await self._largest_cache(spec.name))
            if spec.has_adapters:
                await self.adapters.prepare_start(spec, adapter)

    async def _check_weights(self, name: str) -> None:
        try:
            await self._host.weights.prepare(name)
        except ModelLoadFailed as error:
            self._on_preflight_failure(error)
            raise

    def restart_cause(self, name: str) -> Cause | None:
        """Return why a model in memory must restart, given its files as they are now."""
        self.recipes.check_files(name)
        if self._host.weights.is_outdated(name) and self._core.cache.find(name) is CacheResult.HIT:
            return OTHER_WEIGHTS
        return self.recipes.restart_cause(name)

    def _on_preflight_failure(self, error: ModelLoadFailed) -> None:
        self._core.failures.load_failed(error.name, error)
        self._driver.dispatch()
