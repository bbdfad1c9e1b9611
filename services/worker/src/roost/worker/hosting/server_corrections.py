"""Pass what a vLLM or SGLang server says about its start on to its recipe."""

from collections.abc import Callable

from roost.cluster.replica import Replica, log_fields
from roost.infra.telemetry.logs import get_logger
from roost.worker.core.cache.model_cache import ModelCache
from roost.worker.core.cache.residency import Residency
from roost.worker.engines.command.command_line import server_kind
from roost.worker.engines.logs import ModelLogs
from roost.worker.model_files.download.hub_models import has_family
from roost.worker.recipes.model_recipes import ModelRecipes
from roost.worker.recipes.servers.findings import MAX_SIZE_FAILURES, StatedStart, after_failure, after_start, with_trial, without_whole

log = get_logger()


class ServerCorrections:
    """Keeps each model's `ServerFindings` up to date."""

    def __init__(self, recipes: ModelRecipes, logs: ModelLogs, cache: ModelCache, on_listing: Callable[[], None]) -> None:
        self._cache = cache
        self._on_listing = on_listing
        self._failed: set[str] = set()  # the models that may need whole GPUs
        self._recipes = recipes
        self._logs = logs
        self._contexts: dict[Replica, int] = {}  # that the starting servers have listed

    def lines_so_far(self, residency: Residency) -> int:
        """Count the lines in a replica's log."""
        output = self._logs.get(residency.replica)
        return 0 if output is None else output.count

    def failed(self, residency: Residency, first_line: int = 0) -> bool:
        """Record that a server has ended with an error, after `first_line` of its log. Return whether to start it again."""
        started, output = self._recipes.running[residency.replica], self._logs.get(residency.replica)
        has_run = output is not None and output.count > first_line
        if output is None or not has_run or not has_family(started.entry) or self._recipes.restart_cause(residency.replica) is not None:
            return False
        before = self._recipes[residency.model].facts.findings
        # A server that was ready had enough for its own peak, so it has met a GPU that others had filled.
        was_crowded = residency.unavailable_bytes > 0 or residency.ready_at > 0
        findings, change = after_failure(before, started.spec, "\n".join(output.of_last_run()), was_crowded=was_crowded)
        if not change:
            return False
        if findings.was_too_small and not before.failures and (free_bytes := self._free_size(residency.replica)):
            findings = with_trial(findings, free_bytes)
        self._recipes.set_findings(residency.model, findings)
        self._failed.add(residency.model)
        if self._avoids_pins(residency.replica) and findings.failures > MAX_SIZE_FAILURES:
            return False
        log.warning("server_start_corrected", **log_fields(residency.replica), why=f"it has failed, and will start {change}")
        return True

    def _free_size(self, replica: Replica) -> int:
        """Return the largest size with which a replica would evict nobody, or else its least one. Return 0 for whole GPUs."""
        sizing, options = self._recipes[replica].sizing, self._recipes.options_of(replica)
        if sizing is None or options is None:
            return 0
        sizes = options.sizes
        largest = sizes.largest(sizes.covering(0), sizes.most, lambda option: self._cache.fits_beside_others(replica, option.holding))
        return sizing.at(largest.tokens).size_bytes

    def review(self) -> None:
        """Let the models that pins keep from whole GPUs try a part again."""
        self._failed = {name for name in self._failed if name in self._recipes and self._recipes[name].facts.findings.needs_whole}
        for name in self._failed:
            if not self._cache.replicas_of(name):
                self._avoids_pins(Replica(name))

    def _avoids_pins(self, replica: Replica) -> bool:
        """Give a replica's model a part of its GPUs if it cannot have the whole ones that it needs. Return whether that was so."""
        recipe, options = self._recipes[replica], self._recipes.options_of(replica)
        if not recipe.facts.findings.needs_whole or recipe.sizing is None or options is None:
            return False
        if self._cache.fits_beside_pinned(replica, options.sizes.covering(0).holding):
            return False
        self._recipes.set_findings(recipe.spec.name, without_whole(recipe.facts.findings, recipe.sizing))
        return True

    def listed(self, residency: Residency, context_tokens: int) -> None:
        """Record the context that a starting server lists, or 0."""
        self._contexts[residency.replica] = context_tokens
        if residency.has_paged_cache:
            residency.stated_tokens = context_tokens

    def limit_context(self, residency: Residency, cache_tokens: int) -> None:
        """List no more than the KV cache of a server that cannot grow. SGLang lists the model's context, even if that does not fit."""
        started = self._recipes.running.get(residency.replica)
        if cache_tokens >= self._contexts.pop(residency.replica, 0) or started is None or server_kind(started.spec) != "sglang":
            return
        if self._recipes.catalogue.set_server_context(started.spec, cache_tokens):
            self._on_listing()

    def stated(self, residency: Residency, cache_tokens: int) -> None:
        """Record the size that a ready server states for its KV cache, or 0."""
        if (context_tokens := self._contexts.pop(residency.replica, None)) is None:  # it has only woken
            return
        started = self._recipes.running.get(residency.replica)
        if started is None or started.sizing is None or started.spec.auto_size is None or self._recipes.restart_cause(residency.replica):
            return
        size = started.spec.auto_size
        if cache_tokens:  # a request beyond the model's own context gains nothing from a larger cache
            residency.stated_tokens = cache_tokens
        if residency.has_shared_turn or residency.was_disturbed:  # its profiling may have counted another program's memory
            cache_tokens = context_tokens = 0
        before = self._recipes[residency.model].facts.findings
        is_vllm = started.entry.preset == "vllm"
        start = StatedStart(started.sizing, size.size_bytes, cache_tokens, context_tokens, is_vllm, residency.unavailable_bytes)
        findings = after_start(before, start)
        if (findings.extra_bytes, findings.token_bytes) != (before.extra_bytes, before.token_bytes):
            figures = {"expected_tokens": size.cache_tokens, "stated_tokens": cache_tokens, "extra_bytes": findings.extra_bytes}
            log.info("size_estimate_corrected", **log_fields(residency.replica), **figures, token_bytes=findings.token_bytes)
        self._recipes.set_findings(residency.model, findings)
