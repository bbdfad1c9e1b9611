"""Keep an API key to its models, by whichever name a request asks for one.

A key may use the names that it lists, the models behind those that are aliases or groups, and any alias or group of only such models.
A LoRA adapter and its base are different models.
"""

from itertools import compress
from typing import Final

from roost.client import ModelSnapshot
from roost.cluster.errors import NotAllowed, NotIdentified
from roost.gateway.models.directory import ModelDirectory
from roost.infra.auth.api_keys import KeyRing
from roost.infra.auth.callers import caller
from roost.infra.catalogue_file import truncate_names
from roost.infra.process.slices import collect_in_slices

RECENT_S: Final = 1.0  # a list of this age may admit a request, but not reject it


class ModelLimits:
    """Applies the current caller's limit, if the caller has a key with one."""

    def __init__(self, keys: KeyRing, directory: ModelDirectory) -> None:
        self._keys = keys
        self.directory = directory

    def listed(self) -> frozenset[str] | None:
        """Return the names that the caller's key lists, or None if the caller may use any model. Raises NotIdentified."""
        if (identity := caller.get()) is None or not identity.is_key:
            return None
        if (key := self._keys.get(identity.name)) is None:
            raise NotIdentified
        return key.models

    async def check(self, name: str, *, is_final: bool = False) -> None:
        """Raise NotAllowed unless the caller may request this name.

        A name that the model list lacks passes, because a restarted scheduler learns the workers' models late. So check the model that
        serves the request too, with `is_final`.
        """
        if (listed := self.listed()) is None or name in listed:
            return
        for max_age_s in (RECENT_S, 0.0):
            await self.directory.update(max_age_s)
            others = set(self.directory.models_of(self.directory.last_known_as(name))) - self._allowed(listed)
            if not others or not (max_age_s or is_final or any(map(self.directory.knows, others))):
                return
        raise self.rejection(name)

    def rejection(self, name: str) -> NotAllowed:
        """Return the error for a name that the caller may not use."""
        allowed = ", ".join(truncate_names(sorted(self.listed() or ()), 10))
        return NotAllowed(f"the key {getattr(caller.get(), 'name', '')}", f"use the model {name!r}; it may use {allowed}")

    async def models(self) -> tuple[ModelSnapshot, ...]:
        """Return the cluster's models that the caller may use. Raises ClusterUnreachable."""
        models = await self.directory.fresh()
        if (listed := self.listed()) is None:
            return models
        allowed = self._allowed(listed)
        is_allowed = await collect_in_slices(allowed.issuperset(self.directory.models_of(each.model.name)) for each in models)
        return tuple(compress(models, is_allowed))

    def _allowed(self, listed: frozenset[str]) -> set[str]:
        return {model for name in listed for model in self.directory.models_of(name)}
