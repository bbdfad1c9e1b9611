"""Hold each model's entry and facts, and keep its plan current. Everything else supplies facts, or reads plans."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from itertools import islice
from typing import Final, Protocol

from roost.cluster.catalogue import LiveCatalogue
from roost.cluster.model_spec import DEFAULT_CONTEXT_TOKENS, AdapterFile, ModelSpec
from roost.cluster.models.differences import differences
from roost.service.telemetry.logs import get_logger
from roost.worker.core.cache.residency import Cause
from roost.worker.core.memory.options import ModelOptions, RunOption
from roost.worker.engines.sizes import SizeReport
from roost.worker.model_files.store.model_store import ModelStore
from roost.worker.plans.facts import Facts, GgufFile, GpuHistory, Machine, ServerRam
from roost.worker.plans.file_facts import find_gguf, have_changed, read_versions
from roost.worker.plans.options import options_for, with_option
from roost.worker.plans.plan import ModelPlan, plan_for, restart_cause, settings_for
from roost.worker.plans.reported import after_report
from roost.worker.weights_sample import resample

log = get_logger()


class RamFacts(Protocol):
    """Knows the RAM of the servers that are not part of Roost."""

    def ram_of(self, spec: ModelSpec) -> ServerRam | None:
        """Return what is known of a server with these settings, or None for a model that has none."""

    def forget(self, name: str) -> None:
        """Drop what was estimated for a model."""


MAX_POLLED: Final = 100  # models without a file, at each poll


class ModelPlans:
    """The wanted plan of each model, and the one that each model in memory was started with. Only this class writes to `catalogue`."""

    def __init__(self, catalogue: LiveCatalogue, store: ModelStore, ram: RamFacts, machine: Machine) -> None:
        self.catalogue = catalogue
        self.machine = machine
        self.running: dict[str, ModelPlan] = {}
        self._store = store
        self._ram = ram
        self._wanted: dict[str, ModelPlan] = {}
        self._quantized: dict[str, set[str]] = {}  # the models that are quantized from each model
        self._causes: dict[str, Cause | None] = {}  # of `restart_cause`, which each request asks for
        self._options: dict[str, tuple[ModelSpec, Facts, Machine, ModelOptions]] = {}  # with what they were computed from
        self._damaged: set[str] = set()
        self._entry_watchers: list[Callable[[str], None]] = []
        self._plan_watchers: list[Callable[[str], None]] = []

    def watch_entries(self, watcher: Callable[[str], None]) -> None:
        """Call `watcher` with the name of each model that is added or removed, or whose entry or files have changed."""
        self._entry_watchers.append(watcher)

    def watch_plans(self, watcher: Callable[[str], None]) -> None:
        """Call `watcher` with the name of each model whose plan is replaced by one with other settings or memory."""
        self._plan_watchers.append(watcher)

    def __contains__(self, name: str) -> bool:
        return name in self._wanted

    def __getitem__(self, name: str) -> ModelPlan:
        return self._wanted[name]

    def quantized_of(self, name: str) -> list[str]:
        """Return the models whose entries in effect are quantized from this one."""
        return sorted(self._quantized.get(name, ()))

    def preview(self, entry: ModelSpec, file: GgufFile | None = None) -> ModelPlan:
        """Return the plan that an entry would get, without putting it into effect. `file` stands in for one that is not on disk. Blocks."""
        return self._plan(entry, self._with_files(entry, Facts()) if file is None else Facts(file=file))

    def options_of(self, name: str) -> ModelOptions | None:
        """Return the ways in which a GGUF model could start now. Return None for another model, or one whose file has gone."""
        plan = self._wanted.get(name)
        if plan is None or plan.facts.file is None or name in self.catalogue.retired or not self.has_files(name):
            return None
        facts = with_option(plan.facts, None, is_on_cpu=False)
        if not plan.entry.has_file:
            facts = replace(facts, ram=self._ram.ram_of(settings_for(plan.entry, facts, self.machine)))
        known = self._options.get(name)
        if known is None or known[:3] != (plan.entry, facts, self.machine):
            options = options_for(plan_for(plan.entry, facts, self.machine), plan.facts.file, self.machine)
            known = self._options[name] = (plan.entry, facts, self.machine, options)
        return known[3]

    # --- facts ---

    def set_entry(self, entry: ModelSpec) -> None:
        """Add a model, or change its entry. What is known of it stays as far as it still applies. Blocks."""
        before, facts = self._wanted.get(entry.name), Facts()
        if before is not None and not differences(before.entry, entry):
            facts = before.facts
        elif before is not None and (before.entry.engine, before.entry.source) == (entry.engine, entry.source):
            facts = Facts(adapters=before.facts.adapters, embeds=before.facts.embeds, weights_bytes=before.facts.weights_bytes)
        if before is not None:
            self._unlink(before.entry)
        if entry.quantized_from:
            self._quantized.setdefault(entry.quantized_from[0], set()).add(entry.name)
        self._set(entry, self._with_files(entry, facts), is_new_entry=True)
        if before is not None and (before.entry.source, before.entry.sha256) != (entry.source, entry.sha256) and entry.has_file:
            for name in self.quantized_of(entry.name):
                self.read_files(name)

    def _unlink(self, entry: ModelSpec) -> None:
        if entry.quantized_from:
            self._quantized[base := entry.quantized_from[0]].remove(entry.name)
            if not self._quantized[base]:
                del self._quantized[base]

    def remove(self, name: str) -> None:
        """Drop a model that is not in memory."""
        self._unlink(self._wanted.pop(name).entry)
        self._causes.pop(name, None)
        self._options.pop(name, None)
        self._damaged.discard(name)
        self.catalogue.remove(name)
        self._ram.forget(name)
        for watcher in self._entry_watchers:
            watcher(name)

    def check_files(self, name: str) -> None:
        """Read a model's files again if one has been replaced or has appeared."""
        if (plan := self._wanted.get(name)) is not None and plan.facts.versions and have_changed(plan.facts.versions):
            self.read_files(name)

    async def sample_files(self, *names: str) -> None:
        """Do the slow part of `check_files` for these models off the event loop."""
        await resample([path for name in names if name in self._wanted for path in self._wanted[name].facts.versions])

    def check_missing_files(self) -> bool:
        """Read the user's files that were missing or unreadable, and have changed since. Return whether there were any."""
        local = (plan for plan in self._wanted.values() if plan.facts.file is None and plan.entry.source.startswith("path:"))
        lacking = islice((plan for plan in local if plan.entry.has_file), MAX_POLLED)
        changed = [plan.entry.name for plan in lacking if have_changed(plan.facts.versions)]
        for name in changed:
            self.read_files(name)
        return bool(changed)

    async def validate_files(self, name: str) -> None:
        """Raise ModelLoadFailed if a file of the model is on disk and unusable, such as a truncated one."""
        await self._store.check(self._wanted[name].spec)

    def set_damaged(self, checked: ModelPlan) -> None:
        """Record that `validate_files` has failed for this plan, unless its entry or its files have changed since."""
        plan = self._wanted.get(checked.entry.name)
        if plan is not None and plan.entry is checked.entry and plan.facts.versions == checked.facts.versions:
            self._damaged.add(plan.entry.name)
            self.catalogue.put(plan.spec)

    def is_damaged(self, name: str) -> bool:
        """Return whether `validate_files` has failed for the model's present entry and files."""
        return name in self._damaged

    def has_files(self, name: str) -> bool:
        """Return whether a loaded model could start again. If one of its files has gone, its server has the only content."""
        return all(path.exists() for path, version in self._wanted[name].facts.versions.items() if version is not None)

    def read_files(self, name: str) -> None:
        """Read a model's files again. Blocks."""
        if (plan := self._wanted.get(name)) is not None:
            self._ram.forget(name)
            self._set(plan.entry, self._with_files(plan.entry, plan.facts), is_new_entry=True)

    def _with_files(self, entry: ModelSpec, facts: Facts) -> Facts:
        if entry.base or entry.is_simulated:
            return facts
        versions = read_versions(entry, self._store)
        if any(versions.get(path) not in (None, before) for path, before in facts.versions.items()):
            facts = replace(facts, file=None, gpu=GpuHistory(), cache_tokens=None)  # they were for other weights
        elif facts.file is not None and None in versions.values():
            return facts  # a running server still has the file that has gone
        file = find_gguf(entry, self._store)
        if file is not None and facts.file is not None:
            file = replace(file, reported=facts.file.reported)
        return replace(facts, versions=versions, file=file)

    def set_on_cpu(self, name: str, *, is_on_cpu: bool) -> None:
        """Record where an embedder or reranker that is not in memory would run, so that schedulers expect the right evictions."""
        self._set_option(name, None, is_on_cpu=is_on_cpu)

    def _set_option(self, name: str, cache_tokens: int | None, *, is_on_cpu: bool) -> None:
        plan = self._wanted[name]
        if (plan.facts.cache_tokens, plan.facts.is_on_cpu) != (cache_tokens, is_on_cpu):
            self._set(plan.entry, with_option(plan.facts, cache_tokens, is_on_cpu=is_on_cpu))

    def set_weights(self, name: str, size_bytes: int) -> None:
        """Record the size that a model's source states. It decides the number of GPUs of a server whose files are not on disk."""
        if (plan := self._wanted[name]).facts.weights_bytes != size_bytes:
            self._set(plan.entry, replace(plan.facts, weights_bytes=size_bytes))

    def set_adapters(self, name: str, adapters: tuple[AdapterFile, ...]) -> None:
        """Record the LoRA adapters that a model's server must be started with."""
        self._set(self._wanted[name].entry, replace(self._wanted[name].facts, adapters=adapters))

    def set_embeds(self, name: str, *, embeds: bool) -> None:
        """Record whether a model's server must compute embeddings."""
        self._set(self._wanted[name].entry, replace(self._wanted[name].facts, embeds=embeds))

    def set_gpu_history(self, name: str, history: GpuHistory) -> None:
        """Record what a model's loads have shown about its GPU memory."""
        if history != (plan := self._wanted[name]).facts.gpu:
            self._set(plan.entry, replace(plan.facts, gpu=history))

    def set_size_report(self, started: ModelPlan, report: SizeReport, *, has_loaded: bool) -> None:
        """Record what llama.cpp has reported for a load that was `started` with this plan, unless the model has changed since."""
        plan = self._wanted[started.entry.name]
        if plan.facts.file is not None and self.restart_cause(plan.entry.name) is None:
            reported = after_report(plan.facts.file, started.spec, report, has_loaded=has_loaded)
            self._set(plan.entry, replace(plan.facts, file=replace(plan.facts.file, reported=reported)))

    def replan(self, name: str) -> None:
        """Take in a new measurement of a model's RAM."""
        if (plan := self._wanted.get(name)) is not None:
            self._set(plan.entry, plan.facts)

    def set_machine(self, machine: Machine) -> None:
        """Replan the models that wait for GPUs, if their memory has changed."""
        if machine != self.machine:
            self.machine = machine
            for name in [name for name, plan in self._wanted.items() if plan.spec.footprint is not None and name not in self.running]:
                self.replan(name)

    def forgive(self) -> None:
        """Drop the corrections that failed runs have earned, since an operator may have removed their cause."""
        for name in [name for name, plan in self._wanted.items() if plan.facts.gpu.factor != 1]:
            self.set_gpu_history(name, replace(self._wanted[name].facts.gpu, factor=1.0))

    def _plan(self, entry: ModelSpec, facts: Facts) -> ModelPlan:
        ram = None if entry.base else self._ram.ram_of(settings_for(entry, facts, self.machine))
        return plan_for(entry, facts if ram == facts.ram else replace(facts, ram=ram), self.machine)

    def _set(self, entry: ModelSpec, facts: Facts, *, is_new_entry: bool = False) -> None:
        name, before = entry.name, self._wanted.get(entry.name)
        plan = self._wanted[name] = self._plan(entry, facts)
        self._causes.pop(name, None)
        self.catalogue.put(plan.spec)
        if is_new_entry:
            self._damaged.discard(name)
            if DEFAULT_CONTEXT_TOKENS != entry.context_tokens > plan.spec.context_tokens:
                log.warning("context_shortened", model=name, context_tokens=plan.spec.context_tokens, stated=entry.context_tokens)
            for watcher in self._entry_watchers:
                watcher(name)
        if before is not None and self._wanted[name].spec != before.spec:
            for watcher in self._plan_watchers:
                watcher(name)

    # --- the plans in memory ---

    def start(self, name: str, option: RunOption | None) -> ModelPlan:
        """Return the plan with which a model's load begins now, and remember it. `option` is what the core has chosen, if anything."""
        self.check_files(name)
        if option is not None and (options := self.options_of(name)) is not None:
            sizes = options.on_cpu if option.is_on_cpu and options.on_cpu is not None else options.sizes
            tokens = min(option.tokens, sizes.most)
            self._set_option(name, tokens if tokens > sizes.least else None, is_on_cpu=sizes is options.on_cpu)
        chosen = self._wanted[name].facts.adapters
        if (kept := tuple(each for each in chosen if each.name in self and self[each.name].entry.base == name)) != chosen:
            self.set_adapters(name, kept)  # the file of a removed adapter may be gone
        self._causes.pop(name, None)
        plan = self.running[name] = self._wanted[name]
        return plan

    def started(self, name: str) -> None:
        """Record that a model has loaded. The files that its load has made belong to its plan."""
        plan = self.running[name]
        if None in plan.facts.versions.values():
            self.check_files(name)
            made = self._wanted[name].facts.versions
            versions = {path: version or made.get(path) for path, version in plan.facts.versions.items()}
            self.running[name] = replace(plan, facts=replace(plan.facts, versions=versions))
            self._causes.pop(name, None)

    def stopped(self, name: str) -> None:
        """Record that a model has freed its memory, so that its next load may have another cache and other GPUs."""
        del self.running[name]
        self._causes.pop(name, None)
        plan = self._wanted.get(name)
        if plan is not None and (plan.spec.footprint is not None or plan.facts.cache_tokens is not None):
            self._set(plan.entry, with_option(plan.facts, None, is_on_cpu=plan.facts.is_on_cpu))

    def restart_cause(self, name: str) -> Cause | None:
        """Return why a model in memory must restart to run as it is planned now, or None."""
        if name not in self._causes:
            self._causes[name] = restart_cause(self.running[name], self._wanted[name]) if name in self.running else None
        return self._causes[name]

    def describes_running(self, name: str) -> bool:
        """Return whether the wanted plan's memory is that of the server in memory, if there is one."""
        running = self.running.get(name)
        return running is None or (self.restart_cause(name) is None and running.facts.cache_tokens == self._wanted[name].facts.cache_tokens)
