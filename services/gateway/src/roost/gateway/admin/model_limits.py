"""Keep an API key to its models, by whichever name a request asks for one.

A key may use the names that it lists, the models behind those that are aliases or groups, and any alias or group of only such models.
A LoRA adapter and its base are different models.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from roost.client import ModelSnapshot
from roost.cluster.errors import NotAllowed, NotIdentified
from roost.cluster.models.groups import ModelGroup, members_of
from roost.gateway.forwarding.model_directory import ModelDirectory
from roost.service.auth.api_keys import KeyRing
from roost.service.auth.callers import caller
from roost.service.catalogue_file import truncate_names


class ModelLimits:
    """Applies the current caller's limit, if the caller has a key with one."""

    def __init__(self, keys: KeyRing, directory: ModelDirectory) -> None:
        self._keys = keys
        self._directory = directory

    def listed(self) -> frozenset[str] | None:
        """Return the names that the caller's key lists, or None if the caller may use any model. Raises NotIdentified."""
        if (identity := caller.get()) is None or not identity.is_key:
            return None
        if (key := self._keys.get(identity.name)) is None:
            raise NotIdentified
        return key.models

    async def check(self, name: str) -> None:
        """Raise NotAllowed unless the caller may request this name. Raises ClusterUnreachable if that cannot be told."""
        if (listed := self.listed()) is not None and name not in listed:
            await self._directory.ensure_recent()
            if not _permitted(listed, self._directory.resolve_alias, self._directory.group_of)(name):
                allowed = ", ".join(truncate_names(sorted(listed), 10))
                raise NotAllowed(f"the key {getattr(caller.get(), 'name', '')}", f"use the model {name!r}; it may use {allowed}")

    async def models(self) -> tuple[ModelSnapshot, ...]:
        """Return the cluster's models that the caller may use. Raises ClusterUnreachable."""
        models = await self._directory.fresh()
        if (listed := self.listed()) is None:
            return models
        permits = _permitted(listed, self._directory.resolve_alias, self._directory.group_of)
        return tuple(each for each in models if permits(each.model.name))


def _permitted(listed: Iterable[str], resolve: Callable[[str], str], group_of: Callable[[str], ModelGroup | None]) -> Callable[[str], bool]:
    def models_of(name: str) -> set[str]:
        return {resolve(member) for member in members_of(name, group_of)}

    allowed = {model for name in listed for model in models_of(name)}
    return lambda name: bool(models := models_of(name)) and models <= allowed
