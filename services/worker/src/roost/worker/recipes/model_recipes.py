"""Hold each model's entry and facts, and keep its recipe current. Everything else supplies facts, or reads recipes."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from itertools import islice
from typing import Final, Protocol

from roost.cluster.catalogue import LiveCatalogue
from roost.cluster.model_spec import DEFAULT_CONTEXT_TOKENS, AdapterFile, ModelSpec
from roost.cluster.models.differences import differences
from roost.cluster.replica import ModelOrReplica, Replica, as_replica, model_of
from roost.infra.files import Version, version_of
from roost.infra.telemetry.logs import get_logger
from roost.worker.core.cache.residency import Cause
from roost.worker.core.memory.options import ModelOptions, RunOption
from roost.worker.engines.command.families.hub_model import HubModel
from roost.worker.engines.sizes import SizeReport
from roost.worker.model_files.download.hub_models import has_family, read_local
from roost.worker.model_files.store.model_store import ModelStore
from roost.worker.recipes.facts import NO_FINDINGS, Facts, GgufFile, GpuHistory, Machine, ServerFindings, ServerRam
from roost.worker.recipes.file_facts import find_gguf, have_changed, read_versions
from roost.worker.recipes.options import options_for, server_options, with_auto_size, with_option
from roost.worker.recipes.prompt_files import PromptFiles, read_prompt_files
from roost.worker.recipes.recipe import ModelRecipe, recipe_for, restart_cause, settings_for
from roost.worker.recipes.reported import after_report
from roost.worker.weights_sample import resample

log = get_logger()


class RamFacts(Protocol):
    """Knows the RAM of the servers that are not part of Roost."""

    def ram_of(self, spec: ModelSpec) -> ServerRam | None:
        """Return what is known of a server with these settings, or None for a model that has none."""

    def forget(self, name: str) -> None:
        """Drop what was estimated for a model."""


MAX_POLLED: Final = 100  # models without a file, at each poll


class ModelRecipes:
    """The wanted recipe of each model, and the one that each model in memory was started with. Only this class writes to `catalogue`.

    A model's recipe is also that of its first replica. Another gets a copy, whose facts then go their own way.
    """

    def __init__(self, catalogue: LiveCatalogue, store: ModelStore, ram: RamFacts, machine: Machine) -> None:
        self.catalogue = catalogue
        self.machine = machine
        self.running: dict[Replica, ModelRecipe] = {}
        self._store = store
        self._ram = ram
        self._wanted: dict[Replica, ModelRecipe] = {}
        self._further: dict[str, set[Replica]] = {}  # by model: its replicas in `_wanted`, without the first
        self._quantized: dict[str, set[str]] = {}  # the models that are quantized from each model
        self._causes: dict[Replica, Cause | None] = {}  # of `restart_cause`, which each request asks for
        self._options: dict[Replica, tuple[ModelSpec, Facts, Machine, ModelOptions | None]] = {}  # with their inputs
        self._damaged: set[str] = set()
        self._with_gpus: set[Replica] = set()  # the loaded models that have had their GPUs, and keep them through a loss
        self._polled: dict[str, list[Version | None]] = {}  # the files of each unusable model at the last poll
        self._entry_watchers: list[Callable[[str], None]] = []
        self._recipe_watchers: list[Callable[[Replica], None]] = []

    def watch_entries(self, watcher: Callable[[str], None]) -> None:
        """Call `watcher` with the name of each model that is added or removed, or whose entry or files have changed."""
        self._entry_watchers.append(watcher)

    def watch_recipes(self, watcher: Callable[[Replica], None]) -> None:
        """Call `watcher` with each replica whose recipe is replaced by one with other settings or memory."""
        self._recipe_watchers.append(watcher)

    def __contains__(self, name: ModelOrReplica) -> bool:
        return as_replica(name) in self._wanted

    def __getitem__(self, name: ModelOrReplica) -> ModelRecipe:
        return self._wanted.get(as_replica(name)) or self._wanted[Replica(model_of(name))]

    def running_replicas(self, model: str) -> list[Replica]:
        """Return a model's replicas in memory, by number."""
        return sorted([replica for replica in self.running if replica.model == model])

    def running_of(self, model: str) -> ModelRecipe | None:
        """Return the recipe that the first of a model's replicas in memory was started with."""
        return next((self.running[replica] for replica in self.running_replicas(model)), None)

    def quantized_of(self, name: str) -> list[str]:
        """Return the models whose entries in effect are quantized from this one."""
        return sorted(self._quantized.get(name, ()))

    def preview(self, entry: ModelSpec, file: GgufFile | None = None) -> ModelRecipe:
        """Return the recipe that an entry would get, and change nothing. `file` stands in for one that is not on disk. Blocks."""
        return self._recipe(entry, self._with_files(entry, Facts()) if file is None else Facts(file=file))

    def at_size(self, name: str, cache_tokens: int) -> ModelRecipe:
        """Return a model's recipe, with this KV cache if the worker sizes its server. Change nothing."""
        recipe = self[name]
        if recipe.sizing is None or not cache_tokens:
            return recipe
        return recipe_for(recipe.entry, with_auto_size(recipe.facts, recipe.sizing.at(cache_tokens)), self.machine)

    def options_of(self, replica: Replica) -> ModelOptions | None:
        """Return the ways in which a model could start now. Return None if it has no choice, or if its file has gone."""
        replica = replica if replica in self._wanted else Replica(replica.model)
        recipe = self._wanted.get(replica)
        if recipe is None or (recipe.spec.auto_size is None and (recipe.facts.file is None or not self.has_files(replica))):
            return None
        file = recipe.facts.file if recipe.spec.auto_size is None else None  # None for a vLLM or SGLang server
        facts = with_option(recipe.facts, None, is_on_cpu=False)
        if file is not None and not recipe.entry.has_file:
            facts = replace(facts, ram=self._ram.ram_of(settings_for(recipe.entry, facts, self.machine)))
        known = self._options.get(replica)
        if known is None or known[:3] != (recipe.entry, facts, self.machine):
            if file is None:
                options = server_options(recipe.entry, facts, self.machine)
            else:
                options = options_for(recipe_for(recipe.entry, facts, self.machine), file, self.machine)
            known = self._options[replica] = (recipe.entry, facts, self.machine, options)
        return known[3]

    async def prompt_files(self, name: str) -> PromptFiles | None:
        """Return a model's chat template and tokenizer, or None if they are unknown. Raises OSError."""
        return await asyncio.to_thread(read_prompt_files, self[name].entry, self._store)

    # --- facts ---

    def set_entry(self, entry: ModelSpec) -> None:
        """Add a model, or change its entry. What is known of it stays as far as it still applies. Blocks."""
        before, facts = self._wanted.get(Replica(entry.name)), Facts()
        if before is not None and not differences(before.entry, entry):
            facts = before.facts
        elif before is not None and (before.entry.engine, before.entry.source) == (entry.engine, entry.source):
            facts = Facts(adapters=before.facts.adapters, embeds=before.facts.embeds, weights_bytes=before.facts.weights_bytes)
        if before is not None:
            self._unlink(before.entry)
        if entry.quantized_from:
            self._quantized.setdefault(entry.quantized_from[0], set()).add(entry.name)
        self._set(Replica(entry.name), entry, self._with_files(entry, facts), is_new_entry=True)
        self._update_replicas(entry)
        if before is not None and (before.entry.source, before.entry.sha256) != (entry.source, entry.sha256) and entry.has_file:
            for name in self.quantized_of(entry.name):
                self.read_files(name)

    def _update_replicas(self, entry: ModelSpec) -> None:
        """Pass a model's entry on. Of the servers that must restart for it, only the first gets it now, and the others by `follow`."""
        later = self.running_replicas(entry.name)[1:]
        for replica in self._further.get(entry.name, ()):
            if not differences(self._wanted[replica].entry, entry):
                self._set(replica, entry, self._wanted[replica].facts)
            elif replica not in later:
                self.follow(replica)

    def follow(self, replica: Replica) -> None:
        """Give a replica its model's present entry and files."""
        model = replica.model
        source, own = self[model], self._wanted.get(replica)
        if own is not None and not differences(own.entry, source.entry) and own.facts.versions == source.facts.versions:
            return
        facts = with_option(replace(source.facts, gpu=replace(source.facts.gpu, started=None)), None, is_on_cpu=False)
        self._further.setdefault(model, set()).add(replica)
        self._set(replica, source.entry, facts)

    def _unlink(self, entry: ModelSpec) -> None:
        if entry.quantized_from:
            self._quantized[base := entry.quantized_from[0]].remove(entry.name)
            if not self._quantized[base]:
                del self._quantized[base]

    def remove(self, name: str) -> None:
        """Drop a model that is not in memory."""
        self._unlink(self._wanted.pop(Replica(name)).entry)
        for each in (Replica(name), *self._further.pop(name, ())):
            self._wanted.pop(each, None)
            self._causes.pop(each, None)
            self._options.pop(each, None)
        self._damaged.discard(name)
        self.catalogue.remove(name)
        self._ram.forget(name)
        for watcher in self._entry_watchers:
            watcher(name)

    def check_files(self, name: ModelOrReplica) -> None:
        """Read a model's files again if one has been replaced or has appeared."""
        if (recipe := self._wanted.get(as_replica(name))) is not None and recipe.facts.versions and have_changed(recipe.facts.versions):
            self.read_files(name)

    async def sample_files(self, *names: ModelOrReplica) -> None:
        """Do the slow part of `check_files` for these models off the event loop."""
        await resample([path for each in map(as_replica, names) if each in self._wanted for path in self._wanted[each].facts.versions])

    def check_missing_files(self) -> bool:
        """Read the user's files that were missing, unreadable or damaged, and have changed since. Return whether there were any.

        A file that has also changed since the previous call is still being written, and is left for a later one.
        """
        unusable = (recipe for each, recipe in self._wanted.items() if recipe.facts.file is None or each.model in self._damaged)
        local = (recipe for recipe in unusable if recipe.entry.source.startswith("path:"))
        lacking = islice((recipe for recipe in local if recipe.entry.has_file and recipe.spec.replica == 1), MAX_POLLED)
        before = self._polled
        self._polled = {each.entry.name: list(map(version_of, each.facts.versions)) for each in lacking}
        stable = [name for name, versions in self._polled.items() if versions == before.get(name)]
        changed = [name for name in stable if have_changed(self[name].facts.versions)]
        for name in changed:
            self.read_files(name)
            for quantized in self.quantized_of(name):  # until it is built, it is checked by its base's file
                self.read_files(quantized)
        return bool(changed)

    async def validate_files(self, name: str) -> None:
        """Raise ModelLoadFailed if a file of the model is on disk and unusable, such as a truncated one."""
        await self._store.check(self[name].spec)

    def set_damaged(self, checked: ModelRecipe) -> None:
        """Record that `validate_files` has failed for this recipe, unless its entry or its files have changed since."""
        recipe = self._wanted.get(Replica(checked.entry.name))
        if recipe is not None and recipe.entry is checked.entry and recipe.facts.versions == checked.facts.versions:
            self._damaged.add(recipe.entry.name)
            self.catalogue.put(recipe.spec)
            self._report_quantized(recipe.entry.name)

    def _report_quantized(self, base: str) -> None:
        """Have the schedulers hear again whether the models that are quantized from this one can run."""
        for name in self._quantized.get(base, ()):
            if name in self:
                self.catalogue.put(self[name].spec)

    def is_damaged(self, name: str) -> bool:
        """Return whether `validate_files` has failed for the model's present entry and files."""
        return name in self._damaged

    def has_files(self, name: ModelOrReplica) -> bool:
        """Return whether a loaded model could start again. If one of its files has gone, its server has the only content."""
        return all(path.exists() for path, version in self[name].facts.versions.items() if version is not None)

    def read_files(self, name: ModelOrReplica) -> None:
        """Read a model's files again. Blocks."""
        if (recipe := self._wanted.get(as_replica(name))) is not None:
            self._ram.forget(model_of(name))
            self._set(as_replica(name), recipe.entry, self._with_files(recipe.entry, recipe.facts), is_new_entry=True)

    def _with_files(self, entry: ModelSpec, facts: Facts) -> Facts:
        if entry.base or entry.is_simulated:
            return facts
        versions = read_versions(entry, self._store)
        if has_family(entry):
            model = read_local(entry, next(iter(self._store.files_of(entry)), None)) or facts.model
            facts = facts if model == facts.model else replace(facts, model=model, findings=NO_FINDINGS)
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
        self._set_option(Replica(name), None, is_on_cpu=is_on_cpu)

    def _set_option(self, replica: Replica, cache_tokens: int | None, *, is_on_cpu: bool, spare_tokens: int = 0) -> None:
        recipe = self._wanted[replica]
        if (recipe.facts.cache_tokens, recipe.facts.is_on_cpu, recipe.facts.spare_tokens) != (cache_tokens, is_on_cpu, spare_tokens):
            self._set(replica, recipe.entry, with_option(recipe.facts, cache_tokens, is_on_cpu=is_on_cpu, spare_tokens=spare_tokens))

    def set_weights(self, name: str, size_bytes: int) -> None:
        """Record the size that a model's source states. It decides the number of GPUs of a server whose files are not on disk."""
        if (recipe := self[name]).facts.weights_bytes != size_bytes:
            self._set(as_replica(name), recipe.entry, replace(recipe.facts, weights_bytes=size_bytes))

    def set_hub_model(self, name: str, model: HubModel) -> None:
        """Record what the hub says of a model whose files are not on disk."""
        if (recipe := self[name]).facts.model is None:
            self._set(as_replica(name), recipe.entry, replace(recipe.facts, model=model), is_new_entry=True)

    def set_findings(self, model: str, findings: ServerFindings) -> None:
        """Record what the starts of a model's vLLM or SGLang servers have shown."""
        for replica in (Replica(model), *self._further.get(model, ())):
            if (recipe := self._wanted[replica]).facts.findings != findings:
                self._set(replica, recipe.entry, replace(recipe.facts, findings=findings))

    def set_adapters(self, name: ModelOrReplica, adapters: tuple[AdapterFile, ...]) -> None:
        """Record the LoRA adapters that a model's server must be started with."""
        self._set(as_replica(name), self[name].entry, replace(self[name].facts, adapters=adapters))

    def set_embeds(self, name: ModelOrReplica, *, embeds: bool) -> None:
        """Record whether a model's server must compute embeddings."""
        self._set(as_replica(name), self[name].entry, replace(self[name].facts, embeds=embeds))

    def set_gpu_history(self, replica: Replica, history: GpuHistory) -> None:
        """Record what a model's loads have shown about its GPU memory."""
        if history != (recipe := self._wanted[replica]).facts.gpu:
            self._set(replica, recipe.entry, replace(recipe.facts, gpu=history))

    def set_size_report(self, started: ModelRecipe, report: SizeReport, *, has_loaded: bool) -> None:
        """Record what llama.cpp has reported for a load that was `started` with this recipe, unless the model has changed since."""
        replica = started.spec.as_replica
        recipe = self._wanted[replica]
        if recipe.facts.file is not None and self.restart_cause(replica) is None:
            reported = after_report(recipe.facts.file, started.spec, report, has_loaded=has_loaded)
            self._set(replica, recipe.entry, replace(recipe.facts, file=replace(recipe.facts.file, reported=reported)))

    def refresh(self, name: ModelOrReplica) -> None:
        """Take in a new measurement of a model's RAM."""
        if (recipe := self._wanted.get(as_replica(name))) is not None:
            self._set(as_replica(name), recipe.entry, recipe.facts)

    def set_machine(self, machine: Machine) -> None:
        """Refresh the recipes of unloaded models as far as they depend on the change, and all if GPUs are lost or back."""
        before, self.machine = self.machine, machine
        if machine == before:
            return
        if machine.has_lost_all_gpus != before.has_lost_all_gpus:
            for replica in [replica for replica in self._wanted if replica not in self._with_gpus]:
                self.refresh(replica)
            return
        for replica, recipe in list(self._wanted.items()):
            follows_pins = recipe.facts.ram is not None and machine.fixed_bytes != before.fixed_bytes
            if replica not in self.running and (recipe.spec.footprint is not None or follows_pins or recipe.facts.model is not None):
                self.refresh(replica)

    def forgive(self) -> None:
        """Drop the corrections that failed runs have earned, since an operator may have removed their cause."""
        for replica in [replica for replica, recipe in self._wanted.items() if recipe.facts.gpu.factor != 1]:
            self.set_gpu_history(replica, replace(self._wanted[replica].facts.gpu, factor=1.0))
        for replica, recipe in list(self._wanted.items()):
            if recipe.facts.findings != NO_FINDINGS and not self.running_replicas(replica.model):
                self.set_findings(replica.model, recipe.facts.findings.sizes_only())

    def _recipe(self, entry: ModelSpec, facts: Facts, *, keeps_gpus: bool = False) -> ModelRecipe:
        machine = replace(self.machine, lost_gpus=0, has_lost_all_gpus=False) if keeps_gpus else self.machine
        ram = None if entry.base else self._ram.ram_of(settings_for(entry, facts, machine))
        return recipe_for(entry, facts if ram == facts.ram else replace(facts, ram=ram), machine)

    def _set(self, replica: Replica, entry: ModelSpec, facts: Facts, *, is_new_entry: bool = False) -> None:
        before = self._wanted.get(replica)
        recipe = self._recipe(entry, facts, keeps_gpus=replica in self._with_gpus)
        if replica.number == 1:
            self.catalogue.put(recipe.spec)
        else:
            recipe = replace(recipe, spec=replace(recipe.spec, replica=replica.number))
        self._wanted[replica] = recipe
        self._causes.pop(replica, None)
        if is_new_entry and replica.number == 1:
            self._damaged.discard(entry.name)
            self._report_quantized(entry.name)
            if DEFAULT_CONTEXT_TOKENS != entry.context_tokens > recipe.spec.context_tokens:
                log.warning("context_shortened", model=entry.name, context_tokens=recipe.spec.context_tokens, stated=entry.context_tokens)
            for watcher in self._entry_watchers:
                watcher(entry.name)
        if before is not None and (self._wanted[replica].spec, recipe.lacks_gpu) != (before.spec, before.lacks_gpu):
            for on_change in self._recipe_watchers:
                on_change(replica)

    # --- the recipes in memory ---

    def start(self, replica: Replica, option: RunOption | None) -> ModelRecipe:
        """Return the recipe with which a model's load begins now, and remember it. `option` is what the core has chosen, if anything."""
        self.check_files(replica.model)
        self.follow(replica)
        if (wanted := self._wanted[replica]).facts.model is not None:
            size = None if option is None or wanted.sizing is None else wanted.sizing.at(option.tokens)
            is_unchanged = size is None and wanted.spec.auto_size is None  # then its measurements still apply
            facts = replace(wanted.facts, is_size_fixed=True) if is_unchanged else with_auto_size(wanted.facts, size)
            self._set(replica, wanted.entry, facts)
        elif option is not None and (options := self.options_of(replica)) is not None:
            sizes = options.on_cpu if option.is_on_cpu and options.on_cpu is not None else options.sizes
            tokens = min(option.tokens, sizes.most)
            spare_tokens = option.spare_tokens if tokens == option.tokens else 0
            self._set_option(
                replica, tokens if tokens > sizes.least else None, is_on_cpu=sizes is options.on_cpu, spare_tokens=spare_tokens
            )
        chosen = self._wanted[replica].facts.adapters
        if (kept := tuple(each for each in chosen if each.name in self and self[each.name].entry.base == replica.model)) != chosen:
            self.set_adapters(replica, kept)  # the file of a removed adapter may be gone
        self._causes.pop(replica, None)
        recipe = self.running[replica] = self._wanted[replica]
        return recipe

    def started(self, replica: Replica) -> None:
        """Record that a model has loaded. The files that its load has made belong to its recipe."""
        recipe = self.running[replica]
        if not recipe.lacks_gpu and (recipe.spec.footprint is None or recipe.spec.footprint.gpus):
            self._with_gpus.add(replica)
            if self._wanted[replica].lacks_gpu:  # they were lost after its process had opened them
                self.refresh(replica)
        if None in recipe.facts.versions.values():
            self.check_files(replica)
            made = self._wanted[replica].facts.versions
            versions = {path: version or made.get(path) for path, version in recipe.facts.versions.items()}
            self.running[replica] = replace(recipe, facts=replace(recipe.facts, versions=versions))
            self._causes.pop(replica, None)

    def stopped(self, replica: Replica) -> None:
        """Record that a model has freed its memory, so that its next load may have another cache and other GPUs."""
        del self.running[replica]
        self._causes.pop(replica, None)
        self._with_gpus.discard(replica)
        recipe, is_lost = self._wanted.get(replica), self.machine.has_lost_all_gpus
        if recipe is None:
            return
        if is_lost or recipe.spec.footprint is not None or recipe.facts.cache_tokens is not None or recipe.facts.is_size_fixed:
            self._set(replica, recipe.entry, with_option(recipe.facts, None, is_on_cpu=recipe.facts.is_on_cpu))
        if recipe.facts.model is None and has_family(recipe.entry) and read_local(recipe.entry, None):  # its server has downloaded it
            self.read_files(replica)

    def restart_cause(self, replica: Replica) -> Cause | None:
        """Return why a model in memory must restart to run by its present recipe, or None."""
        if replica not in self._causes:
            self._causes[replica] = restart_cause(self.running[replica], self._wanted[replica]) if replica in self.running else None
        return self._causes[replica]

    def describes_running(self, replica: Replica) -> bool:
        """Return whether the wanted recipe's memory is that of the server in memory, if there is one."""
        running = self.running.get(replica)
        if running is None:
            return True
        started, wanted = running.facts, self._wanted[replica].facts
        is_same_size = (started.cache_tokens, started.is_size_fixed) == (wanted.cache_tokens, wanted.is_size_fixed)
        return is_same_size and self.restart_cause(replica) is None
