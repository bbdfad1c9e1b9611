"""Pass what a vLLM or SGLang server says about its start on to its recipe."""

from __future__ import annotations

from roost.cluster.models.log_fields import log_fields
from roost.service.telemetry.logs import get_logger
from roost.worker.core.cache.residency import Residency
from roost.worker.engines.logs import ModelLogs
from roost.worker.model_files.download.hub_models import has_family
from roost.worker.recipes.model_recipes import ModelRecipes
from roost.worker.recipes.servers.findings import StatedStart, after_failure, after_start

log = get_logger()


class ServerCorrections:
    """Keeps each model's `ServerFindings` up to date."""

    def __init__(self, recipes: ModelRecipes, logs: ModelLogs) -> None:
        self._recipes = recipes
        self._logs = logs
        self._contexts: dict[str, int] = {}  # that the starting servers have listed, by replica

    def lines_so_far(self, residency: Residency) -> int:
        """Count the lines in a replica's log."""
        output = self._logs.get(residency.name)
        return 0 if output is None else output.count

    def failed(self, residency: Residency, first_line: int = 0) -> bool:
        """Record that a server has ended with an error, after `first_line` of its log. Return whether its next start will differ."""
        started, output = self._recipes.running[residency.name], self._logs.get(residency.name)
        has_run = output is not None and output.count > first_line
        if output is None or not has_run or not has_family(started.entry) or self._recipes.restart_cause(residency.name) is not None:
            return False
        findings, change = after_failure(self._recipes[residency.model].facts.findings, started.spec, "\n".join(output.of_last_run()))
        if change:
            log.warning("server_start_corrected", **log_fields(residency.name), why=f"it has failed, and will start {change}")
            self._recipes.set_findings(residency.model, findings)
        return bool(change)

    def listed(self, residency: Residency, context_tokens: int) -> None:
        """Record the context that a starting server lists, or 0."""
        if residency.has_paged_cache:
            residency.stated_tokens = self._contexts[residency.name] = context_tokens

    def stated(self, residency: Residency, cache_tokens: int) -> None:
        """Record the size that a ready server states for its KV cache, or 0."""
        if (context_tokens := self._contexts.pop(residency.name, None)) is None:  # it has only woken
            return
        started = self._recipes.running.get(residency.name)
        if started is None or started.sizing is None or started.spec.auto_size is None or self._recipes.restart_cause(residency.name):
            return
        size = started.spec.auto_size
        if cache_tokens:  # a request beyond the model's own context gains nothing from a larger cache
            residency.stated_tokens = cache_tokens
        before = self._recipes[residency.model].facts.findings
        start = StatedStart(started.sizing, size.size_bytes, cache_tokens, context_tokens, started.entry.preset == "vllm")
        findings = after_start(before, start)
        if findings.extra_bytes != before.extra_bytes:
            figures = {"expected_tokens": size.cache_tokens, "stated_tokens": cache_tokens, "extra_bytes": findings.extra_bytes}
            log.info("size_estimate_corrected", **log_fields(residency.name), **figures)
        self._recipes.set_findings(residency.model, findings)
