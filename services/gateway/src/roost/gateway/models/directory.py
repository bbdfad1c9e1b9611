"""Cache the cluster's model list: each model's engine, other names and abilities, and each group's models."""

import asyncio
import math
import re
from collections.abc import Callable
from typing import Final

import msgspec

from roost.client import ModelSnapshot, RoostClient
from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import may_have_http_server
from roost.cluster.models.groups import GROUP, MAX_MEMBERS, ModelGroup, members_of
from roost.cluster.names import canonical_name, names_by_alias, spelled
from roost.gateway.router.messages import Forward
from roost.infra.process.slices import collect_in_slices
from roost.relay.json_fields import split_object

REFRESH_S: Final = 5.0
FIRST_LIST_S: Final = 1.0  # how long a request waits for a new list
UNKNOWN_NAME_S: Final = 1.0  # a list of this age may say that a name has no other spelling
MAX_FORMER_ALIASES: Final = 50_000
# A content part of OpenAI's chats, Anthropic's messages or the Responses API. Within a string, the quotes would be escaped.
_PICTURE: Final = re.compile(rb'"type"\s*:\s*"(?:image_url|image|input_image)"')
_FILLED_LIST: Final = re.compile(rb"\[\s*\{")


class DirectoryEntry(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """What the gateway keeps of a model, or of a group with its `members`. It is also stored in a file."""

    name: str
    engine: str
    aliases: tuple[str, ...] = ()
    members: tuple[str, ...] = ()
    lacks_tools: bool = False
    lacks_pictures: bool = False
    adds_stop: bool = False
    context_tokens: int = 0


def _listed(snapshot: ModelSnapshot) -> DirectoryEntry:
    model = snapshot.model
    members = () if model.group is None else model.group.models
    lacks_tools = model.lacks_tools or not may_have_http_server(model.engine)
    abilities = lacks_tools, model.lacks_pictures, model.adds_stop
    return DirectoryEntry(model.name, model.engine, model.aliases, members, *abilities, model.context_tokens)


class ModelDirectory:
    """The cluster's model list, as last fetched. It stays in use while no scheduler responds."""

    def __init__(self, client: RoostClient, clock: Callable[[], float]) -> None:
        self._client = client
        self._clock = clock
        self.listed: tuple[DirectoryEntry, ...] = ()
        self._models: dict[str, DirectoryEntry] = {}
        self._engines: dict[str, str] = {}
        self._aliases: dict[str, str] = {}
        self._by_folded: dict[str, dict[str, str]] = {}  # by a name without case: the names that have it, and their models
        self._former_aliases: dict[str, str] = {}  # of the models that the list has lost
        self._groups: dict[str, ModelGroup] = {}
        self._listed_at = self._current_at = -math.inf  # when a list was last requested, and when the one in use was
        self._refreshing: asyncio.Task[tuple[ModelSnapshot, ...]] | None = None

    async def fresh(self) -> tuple[ModelSnapshot, ...]:
        """Fetch the current model list from the scheduler, cache it and return it. Raises ClusterUnreachable."""
        asked_at = self._clock()
        models = await self._client.models()
        listed = tuple(await collect_in_slices(map(_listed, models)))
        if asked_at >= self._current_at:
            self._current_at = asked_at
            if listed != self.listed:
                self.restore(listed)
        return models

    def restore(self, listed: tuple[DirectoryEntry, ...]) -> None:
        """Use this list until a scheduler sends another. Raises InvalidField."""
        self._groups = {model.name: ModelGroup(model.members) for model in listed if model.members}
        self.listed, self._models = listed, {model.name: model for model in listed}
        self._engines = {model.name: model.engine for model in listed}
        before, self._aliases = self._former_aliases | self._aliases, names_by_alias(listed)
        gone = [(alias, name) for alias, name in before.items() if not (self.knows(name) or self.knows(alias) or alias in self._aliases)]
        self._former_aliases = dict(gone[-MAX_FORMER_ALIASES:])
        self._by_folded = {}
        for name, model in (self._aliases | {name: name for name in self._models}).items():
            self._by_folded.setdefault(name.casefold(), {})[name] = model
        for name in self._groups:
            engines = {self._engines.get(member, GROUP) for member in self.models_of(name)}
            self._engines[name] = engines.pop() if len(engines) == 1 else GROUP

    async def update(self, max_age_s: float) -> None:
        """Fetch the list unless it is at most this old. Concurrent callers share one call, and wait up to FIRST_LIST_S from its start.

        Without any list, they wait for the call's end.
        """
        since = self._clock() - max_age_s
        while self._current_at < since:
            task = self._refreshing or self._start_refresh()
            asked_at = self._listed_at
            await asyncio.wait({task}, timeout=max(0.0, asked_at + FIRST_LIST_S - self._clock()) if self.listed else None)
            if asked_at >= since or not task.done():
                return

    def knows(self, name: str) -> bool:
        """Return whether the list has a model or group of exactly this name."""
        return name in self._models

    def last_known_as(self, name: str) -> str:
        """Return the model that an alias stood for before the list lost both, as a restarted scheduler's does. Else return the name."""
        return self._former_aliases.get(name, name)

    def models_of(self, name: str) -> list[str]:
        """Return the models that may serve a request for a model, alias or group. An unknown name stands for itself."""
        return list(dict.fromkeys(map(self.resolve_alias, members_of(name, self._groups.get))))

    def answering_model(self, name: str) -> str:
        """Return the model that the response to a request for `name` will name, or "" if a group has a choice."""
        if name not in self._groups:
            return name
        models = self.models_of(name)
        return models[0] if len(models) == 1 else ""

    def unfit_models(self, name: str, forward: Forward) -> tuple[str, ...]:
        """Return a group's models that cannot take a request's tools or pictures. If no model can, none is left out."""
        if name not in self._groups:
            return ()
        models = [self._models[member] for member in self.models_of(name) if member in self._models]
        needs_tools = any(model.lacks_tools for model in models) and _has_tools(forward)
        needs_pictures = any(model.lacks_pictures for model in models) and _PICTURE.search(forward.prompt_start) is not None
        unfit = tuple(model.name for model in models if (needs_tools and model.lacks_tools) or (needs_pictures and model.lacks_pictures))
        return () if len(unfit) == len(models) else unfit[:MAX_MEMBERS]

    def adds_stop(self, name: str) -> bool:
        """Return whether the settings of a model that may serve this name add stop strings to a request."""
        return any(self._models[member].adds_stop for member in self.models_of(name) if member in self._models)

    def context_tokens(self, name: str) -> int:
        """Return the longest context of the models that may serve this name, or 0 if one is unknown."""
        contexts = [self._models[member].context_tokens if member in self._models else 0 for member in self.models_of(name)]
        if contexts and all(contexts):
            return max(contexts)
        if self._refreshing is None and self._clock() >= self._listed_at + UNKNOWN_NAME_S:  # a worker learns a server's at its first use
            self._start_refresh()
        return 0

    def resolve_alias(self, name: str) -> str:
        """Return the model's name for an alias, and any other name unchanged."""
        return canonical_name(name, self._engines, self._aliases)

    def has_name(self, name: str) -> bool:
        """Return whether the list has exactly this name or alias."""
        return name in self._models or name in self._aliases

    def listed_name(self, name: str) -> str:
        """Return the name of the model or group that a name or alias stands for, or "" if the list has none."""
        if name in self._models:
            return name
        return model if (model := self.resolve_alias(name)) in self._models else ""

    async def spelled(self, name: str) -> str:
        """Return the listed name that differs from an unknown one only in case, if that is unique. Else return the name."""
        is_recent = self._clock() < self._listed_at + UNKNOWN_NAME_S and self._refreshing is None
        if not self.has_name(name) and (name.casefold() in self._by_folded or not is_recent):  # a new model may have this very name
            await asyncio.wait({self._refreshing or self._start_refresh()}, timeout=FIRST_LIST_S)
        return spelled(name, self._by_folded.get(name.casefold(), {}))

    def _start_refresh(self) -> asyncio.Task[tuple[ModelSnapshot, ...]]:
        self._listed_at = self._clock()
        task = self._refreshing = asyncio.create_task(self.fresh(), name="list the models")
        task.add_done_callback(self._refreshed)
        return task

    async def choose(self, name: str, request_id: str, forward: Forward) -> str:
        """Return the model that a request for a group would get now, or the name itself if it is no group. Raises as `schedule` does."""
        if name not in self._groups:
            return name
        unfit = self.unfit_models(name, forward)
        return (await self._client.schedule(name, request_id=request_id, dry_run=True, unfit_models=unfit)).model or name

    async def engine_of(self, name: str) -> str:
        """Return the model's engine name, or "" if unknown. On a cache miss, wait up to FIRST_LIST_S for a new model list.

        A group has the engine of its models, or GROUP if they differ.
        """
        if self._current_at == -math.inf and self.listed:  # the list is from before a restart
            await self.update(0.0)
        engine = self._engines.get(name) or self._engines.get(canonical_name(name, self._engines, self._aliases), "")
        if self._refreshing is None and (not engine or self._clock() >= self._listed_at + REFRESH_S):
            self._start_refresh()
        if not engine and self._refreshing is not None:
            await asyncio.wait({self._refreshing}, timeout=FIRST_LIST_S)
            engine = self._engines.get(canonical_name(name, self._engines, self._aliases), "")
        return engine

    def _refreshed(self, task: asyncio.Task[tuple[ModelSnapshot, ...]]) -> None:
        self._refreshing = None
        if not task.cancelled():
            task.exception()  # the old list stays in use; the request itself reports an unreachable cluster

    async def close(self) -> None:
        """Cancel the background refresh of the model list, if one is running."""
        if (task := self._refreshing) is not None:
            task.cancel()
            await asyncio.wait({task})


def _has_tools(forward: Forward) -> bool:
    """Return whether the request offers the model at least one tool."""
    try:
        fields = split_object(forward.http.body)
    except InvalidField:  # a form, or tensors
        return False
    return any(_FILLED_LIST.match(memoryview(fields[name])) for name in ("tools", "functions") if name in fields)
