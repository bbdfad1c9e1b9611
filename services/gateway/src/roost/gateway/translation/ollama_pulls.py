"""Decide who may add a hub model through Ollama's /api/pull."""

from __future__ import annotations

from collections.abc import AsyncGenerator

from roost.client import RoostClient
from roost.client.pull import pull_model
from roost.cluster.errors import NotAllowed
from roost.gateway.http.call import HttpCall
from roost.service.auth.callers import caller
from roost.service.auth.roles import Role


class ModelPuller:
    """Pulls models for operators. With `is_open`, also for callers without a key: behind a proxy, an address proves nothing."""

    def __init__(self, client: RoostClient, *, is_open: bool) -> None:
        self._client = client
        self._is_open = is_open

    def pull(self, call: HttpCall, source: str) -> AsyncGenerator[tuple[int, int], None]:
        """Start `pull_model` for the request's caller. Raises NotAllowed."""
        identity = caller.get()
        may_pull = self._is_open if identity is None else identity.role is Role.OPERATOR
        if call.header(b"origin") or not may_pull:
            who = "a web page" if call.header(b"origin") else str(identity or "a caller without a key")
            raise NotAllowed(who, "add a model: use `roost pull` or an operator's key, or start Roost with --allow-pull")
        return pull_model(self._client, source, on_behalf_of="" if identity is None else identity.name)
