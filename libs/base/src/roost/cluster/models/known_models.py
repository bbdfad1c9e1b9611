"""The models that a scheduler knows: those in its own catalogue, in the workers' catalogues, or loaded on any worker.

A model is known while at least one of these sources lists it. Identical worker catalogues are stored once.
"""

from collections.abc import Container, Iterable, Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import Any

from roost.cluster.errors import UnknownModel
from roost.cluster.memory.pools import Holding
from roost.cluster.models.builtin_models import simulated_names, unlisted_names
from roost.cluster.names import canonical_name, names_by_alias, nearest_names
from roost.cluster.values import attributes
from roost.cluster.worker_state import CatalogueModel, ModelStatus

MAX_HINTS = 256  # cached spelling suggestions, because clients repeat the same typo
TYPO_SIMILARITY = 0.9  # a model that listings hide is suggested only for a name this close to its own


class SharedCatalogue:
    """The models that a worker can load. Workers with identical lists share one instance, so it is compared by identity.

    LoRA adapters and groups appear in `models`, but not in `names` or the memory totals, because their requests are routed by another name.
    """

    __slots__ = ("host_bytes", "lacking_gpu", "largest_bytes", "models", "names", "names_by_holding", "needs_gpu", "source", "users")

    def __init__(self, source: tuple[CatalogueModel, ...]) -> None:
        self.source = source
        self.models: Mapping[str, CatalogueModel] = MappingProxyType({model.name: model for model in source})
        placed = [model for model in source if not model.base and model.group is None]
        self.names = frozenset([model.name for model in placed])
        self.largest_bytes = max((model.size_bytes for model in placed), default=0)
        self.names_by_holding: dict[Holding, list[str]] = {}
        for model in placed:
            self.names_by_holding.setdefault(Holding(model.size_bytes, model.footprint), []).append(model.name)
        self.host_bytes = sum(holding.host_bytes * len(names) for holding, names in self.names_by_holding.items())  # of all models
        self.needs_gpu = any(model.footprint is not None and model.footprint.gpus > 0 for model in placed)
        self.lacking_gpu = tuple([model.name for model in placed if model.lacks_gpu])
        self.users = 0


class KnownModels:
    """The set of model names that requests may use, merged from all sources."""

    def __init__(self, own: Iterable[CatalogueModel] = ()) -> None:
        self._own = {model.name: model for model in own}
        self._shared: dict[tuple[CatalogueModel, ...], SharedCatalogue] = {}
        self._catalogued: dict[str, CatalogueModel] = dict(self._own)
        self._unlisted: Mapping[str, CatalogueModel] = {}  # built-in models that are simulated, or that no worker serves
        self.bounded: tuple[CatalogueModel, ...] = ()  # own entries with `min_copies` or `max_copies`
        self.variants: Mapping[str, str] = {}  # the model of each variant
        self.aliases: dict[str, str] = {}  # alias -> name; updated in place, so references stay valid
        self.shadowed: set[str] = set()  # built-in simulated models whose name a real model has, or had before its worker left
        self.indirect: dict[str, None] = {}  # the aliases, LoRA adapters, groups and shadowed names; also updated in place
        self._resident_on: dict[str, int] = {}  # how many workers list the model as loading or ready
        self._seen: dict[str, CatalogueModel] = {}  # entries derived from resident models, with the last reported size
        self._union: Mapping[str, CatalogueModel] | None = None
        self._hints: dict[str, tuple[str, ...]] = {}
        self._rebuild()

    def shared(self) -> tuple[SharedCatalogue, ...]:
        """Return the lists of loadable models that workers report, in order of first report. Identical lists appear once."""
        return tuple(self._shared.values())

    def seen(self) -> tuple[CatalogueModel, ...]:
        """Return an entry for each model that some worker reports as loading or loaded, whether or not it is configured."""
        return tuple(self._seen.values())

    def own(self) -> tuple[CatalogueModel, ...]:
        """Return the scheduler's own model catalogue, as opposed to the catalogues that workers report."""
        return tuple(self._own.values())

    def set_own(self, own: Iterable[CatalogueModel]) -> None:
        """Replace the scheduler's own model catalogue. The catalogues that workers report are unaffected."""
        self._own = {model.name: model for model in own}
        self._rebuild()

    def restore(self, shared: Iterable[SharedCatalogue], seen: Iterable[CatalogueModel], resident_on: Mapping[str, int]) -> None:
        """Restore from a snapshot which models the workers had reported. Call it on a new instance, before any worker report is applied."""
        self._shared = {catalogue.source: catalogue for catalogue in shared}
        self._seen = {model.name: model for model in seen}
        self._resident_on = dict(resident_on)
        self._rebuild()

    def __contains__(self, name: object) -> bool:
        return name in self._catalogued or name in self._unlisted or name in self._seen

    def get(self, name: str) -> CatalogueModel | None:
        return self._catalogued.get(name) or self._unlisted.get(name) or self._seen.get(name)

    def resolve_alias(self, name: str) -> str:
        """Return the canonical name for an alias. Any other name is returned unchanged."""
        if name in self.shadowed and name not in self._catalogued:  # a loaded simulated model must not hide the alias
            return self.aliases.get(name, name)
        return canonical_name(name, self, self.aliases)

    def union(self) -> Mapping[str, CatalogueModel]:
        """Return the settings of all known models, sorted by name.

        Settings come from the scheduler's configuration, else from a worker's configuration, else from a worker that has the model in
        memory. The built-in simulated models are listed only while loading or loaded, and the real ones unless no worker serves them.
        """
        if self._union is None:
            both = {name: self._unlisted.get(name, seen) for name, seen in self._seen.items() if name not in self.shadowed}
            both |= self._catalogued
            self._union = MappingProxyType({name: _without_aliases_in(both[name], both) for name in sorted(both)})
            self._hints = {}
        return self._union

    def check(self, name: str) -> None:
        """Raise UnknownModel, with similar names, if the model is unknown."""
        if name in self:
            return
        known = self.union()
        if name not in self._hints:
            if len(self._hints) >= MAX_HINTS:
                self._hints.clear()
            has_own = any(each.engine and not each.is_builtin and each.group is None for each in known.values())
            hidden = {each.name for each in known.values() if each.is_builtin and has_own}  # as in listings
            names = [*(each for each in known if each not in self._unlisted), *self.aliases]
            shown = [each for each in names if self.aliases.get(each, each) not in hidden]
            mistyped = nearest_names(name, names, min_similarity=TYPO_SIMILARITY)
            self._hints[name] = nearest_names(name, list(dict.fromkeys([*shown, *mistyped])))
        raise UnknownModel(name, self._hints[name])

    def share(self, source: tuple[CatalogueModel, ...], before: SharedCatalogue | None) -> SharedCatalogue:
        """Deduplicate a worker's list of loadable models: return the one object shared by all workers with that same list.

        `source` is the newly reported list. The worker's reference to its previous list, `before`, is dropped.
        """
        if before is not None and before.source == source:
            return before
        shared = self._shared.get(source)
        if shared is None:
            shared = self._shared[source] = SharedCatalogue(source)
            self._rebuild()
        shared.users += 1
        self.release(before)
        return shared

    def release(self, shared: SharedCatalogue | None) -> None:
        """Drop one worker's reference to a deduplicated list of loadable models, and delete the list once no worker uses it."""
        if shared is None:
            return
        shared.users -= 1
        if shared.users == 0:
            del self._shared[shared.source]
            self._rebuild()

    def residents_changed(
        self, before: Mapping[str, ModelStatus], after: Mapping[str, ModelStatus], among: tuple[str, ...] | None = None
    ) -> None:
        """Update the cluster's set of loaded models after one worker's models changed from `before` to `after`.

        Pass the model names that may have changed as `among`, to avoid comparing all of them.
        """
        if among is None:
            if before.keys() == after.keys():
                return
            among = (*after, *before)
        for name in among:
            if name in after:
                if name not in before:
                    self._add_resident(name, after[name].size_bytes)
            elif name in before:
                self._remove_resident(name)

    def _add_resident(self, name: str, size_bytes: int) -> None:
        self._resident_on[name] = self._resident_on.get(name, 0) + 1
        self._seen[name] = CatalogueModel(name, "", size_bytes)
        if name not in self._catalogued:
            self._union = None

    def _remove_resident(self, name: str) -> None:
        self._resident_on[name] -= 1
        if self._resident_on[name] == 0:
            del self._resident_on[name], self._seen[name]
            if name not in self._catalogued:
                self._union = None

    def _rebuild(self) -> None:
        catalogued: dict[str, CatalogueModel] = {}
        unlisted: dict[str, CatalogueModel] = {}
        for models in (self._own, *[shared.models for shared in self._shared.values()]):
            defined = [name for model in models.values() if not model.is_simulated for name in (model.name, *model.aliases)]
            self.shadowed.update(simulated_names().intersection(defined))
        for shared in reversed(self._shared.values()):
            catalogued.update(_listed(shared.models, unlisted, self.shadowed))  # where catalogues differ, the oldest wins
        own = _listed(self._own, unlisted, self.shadowed)
        unserved: dict[str, CatalogueModel] = {}
        is_default = bool(self._shared and unlisted_names(self._own))
        if is_default:  # nobody configured these, so the workers' entries count
            unserved = {name: model for name, model in own.items() if name not in catalogued}
            own = {name: model for name, model in own.items() if name in catalogued and catalogued[name].engine == model.engine}
            unlisted.update(unserved)
        self._catalogued = catalogued | {name: _with_size(model, catalogued.get(name)) for name, model in own.items()}
        stated = {name for name, model in own.items() if model.context_tokens and not is_default}
        real = [model for model in self._catalogued.values() if not model.is_simulated]
        self._catalogued |= {model.name: self._with_reports(model, keeps_context=model.name in stated) for model in real}
        self.bounded = tuple(model for model in self._own.values() if (model.min_copies or model.max_copies) and not model.base)
        self.variants = {name: model.base for name, model in self._catalogued.items() if model.is_variant}
        self.aliases.clear()
        self.aliases.update({alias: name for alias, name in names_by_alias(unserved.values()).items() if alias not in catalogued})
        self.aliases.update(self._aliases_of_newer_entries(own))
        self.aliases.update(names_by_alias(self._catalogued.values()))
        self.indirect.clear()
        routed_otherwise = [name for name, model in self._catalogued.items() if model.base or model.group is not None]
        self.indirect.update(dict.fromkeys([*self.aliases, *self.shadowed, *routed_otherwise]))
        self._unlisted = {name: model for name, model in unlisted.items() if name not in self._catalogued and name not in self.aliases}
        self._union = None

    def _aliases_of_newer_entries(self, own: Container[str]) -> dict[str, str]:
        """Return the aliases that any worker gives a model, so that one which lags behind a change does not hide them."""
        if len(self._shared) < 2:
            return {}
        entries = [model for shared in self._shared.values() for model in shared.source if model.aliases and model.name not in own]
        listed = names_by_alias(model for model in entries if model.name in self._catalogued)
        return {alias: name for alias, name in listed.items() if alias not in self._catalogued}

    def _with_reports(self, model: CatalogueModel, *, keeps_context: bool) -> CatalogueModel:
        """Add what only workers know. The context length is the longest that any reports, since a request goes where it fits."""
        reported = [shared.models.get(model.name, model) for shared in self._shared.values()]
        tokens = model.context_tokens if keeps_context else max((each.context_tokens for each in reported), default=0)
        own = [shared.models[model.name] for shared in self._shared.values() if model.name in shared.models]
        if not own:
            return model if tokens == model.context_tokens else replace(model, context_tokens=tokens)
        found: dict[str, Any] = {
            "context_tokens": tokens,
            "cannot_run": all(each.cannot_run for each in own),
            "why_too_large": min(each.why_too_large for each in own),  # "" if it fits any worker
            "lacks_gpu": all(each.lacks_gpu for each in own),
            "lacks_tools": all(each.lacks_tools for each in own),
            "lacks_pictures": all(each.lacks_pictures for each in own),
            "can_think": any(each.can_think for each in own),
            "adds_stop": any(each.adds_stop for each in own),
            "cannot_generate": all(each.cannot_generate for each in own),
            "file_bytes": max(each.file_bytes for each in own),
        }
        return model if found == attributes(model, *found) else replace(model, **found)


def _listed(models: Mapping[str, CatalogueModel], unlisted: dict[str, CatalogueModel], shadowed: set[str]) -> Mapping[str, CatalogueModel]:
    """Return the models to show in model listings. The built-in simulated models are left out, and added to `unlisted` unless shadowed."""
    hidden = {name for name in (*unlisted_names(models), *shadowed) if name in models and models[name].is_simulated}
    if not hidden:
        return models
    unlisted.update({name: models[name] for name in sorted(hidden - shadowed)})
    return {name: model for name, model in models.items() if name not in hidden}


def _without_aliases_in(model: CatalogueModel, names: Container[str]) -> CatalogueModel:
    """Drop the model's aliases that are the names of other models, because requests for those names go to the other models."""
    aliases = tuple([alias for alias in model.aliases if alias not in names])
    return model if aliases == model.aliases else replace(model, aliases=aliases)


def _with_size(own: CatalogueModel, reported: CatalogueModel | None) -> CatalogueModel:
    """Return a model's settings from the scheduler's configuration (`own`), or from a worker's report if only that gives the size.

    Replica limits and the cold start cost always come from the scheduler's configuration.
    """
    if own.size_bytes or reported is None or not reported.size_bytes:
        return own
    return replace(reported, min_copies=own.min_copies, max_copies=own.max_copies, cold_start_worth_s=own.cold_start_worth_s)
