"""Cache each model's inference engine, from which the gateway decides whether to forward requests as HTTP or convert them to gRPC."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Final

from roost.client import ModelSnapshot, RoostClient
from roost.cluster.model_spec import may_have_http_server
from roost.cluster.models.aliases import canonical_name, names_by_alias
from roost.cluster.models.groups import GROUP, ModelGroup, members_of

REFRESH_S: Final = 5.0
RECENT_S: Final = 1.0  # the oldest list by which a key's limit is judged
FIRST_LIST_S: Final = 1.0  # how long a request waits for a list that lacks its model
RETRY_FORWARDING_S: Final = 30.0  # after a worker could not forward, as during an upgrade


class ModelDirectory:
    """Caches each model's inference engine, so that the gateway can choose between proxying HTTP and translating to gRPC.

    A stale entry is harmless: if HTTP forwarding fails, the request falls back to gRPC.
    """

    def __init__(self, client: RoostClient, clock: Callable[[], float]) -> None:
        self._client = client
        self._clock = clock
        self._engines: dict[str, str] = {}
        self._aliases: dict[str, str] = {}
        self._groups: dict[str, ModelGroup] = {}
        self._listed_at = self._current_at = -math.inf  # when a list was last requested, and when the one in use was
        self._refreshing: asyncio.Task[tuple[ModelSnapshot, ...]] | None = None
        self._not_forwarded_until: dict[str, float] = {}

    async def fresh(self) -> tuple[ModelSnapshot, ...]:
        """Fetch the current model list from the scheduler, cache it and return it. Raises ClusterUnreachable."""
        asked_at = self._clock()
        models = await self._client.models()
        self._current_at = asked_at
        self._engines = {snapshot.model.name: snapshot.model.engine for snapshot in models}
        self._aliases = dict(names_by_alias(snapshot.model for snapshot in models))
        self._groups = {snapshot.model.name: snapshot.model.group for snapshot in models if snapshot.model.group is not None}
        for name in self._groups:
            members = members_of(name, self._groups.get)
            engines = {self._engines.get(canonical_name(member, self._engines, self._aliases), GROUP) for member in members}
            self._engines[name] = engines.pop() if len(engines) == 1 else GROUP
        return models

    async def ensure_recent(self) -> None:
        """Fetch the model list unless it is at most RECENT_S old. Concurrent callers share one call. Raises ClusterUnreachable."""
        if self._clock() - self._current_at > RECENT_S:
            await asyncio.shield(self._refreshing or self._start_refresh())

    def resolve_alias(self, name: str) -> str:
        """Return the model's name for an alias, and any other name unchanged."""
        return canonical_name(name, self._engines, self._aliases)

    def group_of(self, name: str) -> ModelGroup | None:
        """Return the group of this name, if there is one."""
        return self._groups.get(name)

    def _start_refresh(self) -> asyncio.Task[tuple[ModelSnapshot, ...]]:
        self._listed_at = self._clock()
        task = self._refreshing = asyncio.create_task(self.fresh(), name="list the models")
        task.add_done_callback(self._refreshed)
        return task

    async def choose(self, name: str, request_id: str) -> str:
        """Return the model that a request for a group would get now, or the name itself if it is no group. Raises as `schedule` does."""
        if name not in self._groups:
            return name
        return (await self._client.schedule(name, request_id=request_id, dry_run=True)).model or name

    async def engine_of(self, name: str) -> str:
        """Return the model's engine name, or "" if unknown. On a cache miss, wait up to FIRST_LIST_S for a new model list.

        A group has the engine of its models, or GROUP if they differ.
        """
        engine = self._engines.get(name) or self._engines.get(canonical_name(name, self._engines, self._aliases), "")
        if self._refreshing is None and (not engine or self._clock() >= self._listed_at + REFRESH_S):
            self._start_refresh()
        if not engine and self._refreshing is not None:
            await asyncio.wait({self._refreshing}, timeout=FIRST_LIST_S)
            engine = self._engines.get(canonical_name(name, self._engines, self._aliases), "")
        return engine

    async def may_forward(self, name: str, *, has_fallback: bool) -> bool:
        """Return whether to proxy this model's requests as HTTP, instead of converting them to gRPC.

        HTTP is used if the model's engine has an HTTP server or is unknown. After a proxy failure, requests that gRPC can also serve
        (`has_fallback`) avoid HTTP for RETRY_FORWARDING_S seconds.
        """
        if has_fallback and self._not_forwarded_until and self._clock() < self._not_forwarded_until.get(name, 0.0):
            return False
        engine = await self.engine_of(name)
        return may_have_http_server(engine)

    def record_forward_failure(self, name: str) -> None:
        """Record that HTTP forwarding failed for this model, so that the gateway prefers gRPC for the next RETRY_FORWARDING_S seconds.

        Forwarding fails if the model has no HTTP server, or if its worker runs an older version of Roost.
        """
        now = self._clock()
        self._not_forwarded_until = {each: until for each, until in self._not_forwarded_until.items() if until > now}
        self._not_forwarded_until[name] = now + RETRY_FORWARDING_S

    def _refreshed(self, task: asyncio.Task[tuple[ModelSnapshot, ...]]) -> None:
        self._refreshing = None
        if not task.cancelled():
            task.exception()  # the old list stays in use; the request itself reports an unreachable cluster

    async def close(self) -> None:
        """Cancel the background refresh of the model list, if one is running."""
        if (task := self._refreshing) is not None:
            task.cancel()
            await asyncio.wait({task})
