"""Check a model, and choose the files, LoRA adapters and context length of its next start, before anything is evicted for it."""

from __future__ import annotations

from roost.cluster.catalogue import ModelSpec
from roost.cluster.chat import Chat
from roost.cluster.embedding import Input
from roost.cluster.errors import ModelLoadFailed
from roost.cluster.worker_state import CacheResult
from roost.relay.routes import CHAT
from roost.worker.adapters.manager import AdapterManager
from roost.worker.context.demand import demand_of
from roost.worker.context.growth import ContextGrowth
from roost.worker.driver import EffectDriver
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.requests.preflight import PreflightChecks
from roost.worker.requests.replaced_files import ReplacedFiles


class ModelPreparation:
    """The steps that come before the admission of both requests and load commands."""

    def __init__(self, driver: EffectDriver, checks: PreflightChecks) -> None:
        self.contexts: ContextGrowth | None = None  # set before the first request
        self.files: ReplacedFiles | None = None  # likewise
        self.adapters: AdapterManager | None = None  # likewise
        self._driver = driver
        self._core = driver.core
        self._checks = checks
        checks.add_observer(self._on_preflight_failure)

    async def preflight(self, spec: ModelSpec, prompt: Input | UpstreamBody = "", max_tokens: int = 0) -> None:
        """Check the prompt and the model before anything is queued, loaded or evicted for them. Raises InvalidField or ModelLoadFailed."""
        if not isinstance(prompt, UpstreamBody):
            self._checks.check_prompt(spec, prompt)
        adapter = ""
        if spec.base:
            await self.adapters_for(spec).check(spec)
            spec, adapter = self._core.catalogue.get(spec.base), spec.name
        if self._core.cache.find(spec.name) is CacheResult.COLD_START and not self._core.is_draining:
            if self.files is not None:
                self.files.prepare_start(spec.name)
            await self._checks.check_model(spec)
            if isinstance(prompt, Chat) or (isinstance(prompt, UpstreamBody) and prompt.route is CHAT):
                await self._checks.check_chat(spec)
            if spec.has_adapters and self.adapters is not None:
                await self.adapters.prepare_start(spec, adapter)
            if spec.grows_context and self.contexts is not None:
                self.contexts.prepare_start(spec.name, demand_of(prompt, max_tokens) if prompt else None)

    def adapters_for(self, spec: ModelSpec) -> AdapterManager:
        """Return the manager of the LoRA adapter `spec`. Raises ModelLoadFailed if this worker serves no adapters."""
        if self.adapters is None:
            raise ModelLoadFailed(spec.name, "this worker does not serve LoRA adapters")
        return self.adapters

    def _on_preflight_failure(self, error: ModelLoadFailed) -> None:
        self._core.failures.load_failed(error.name, error)
        self._driver.dispatch()
