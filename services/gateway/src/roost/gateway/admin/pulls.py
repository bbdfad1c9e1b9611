"""Decide who may add a hub model through Ollama's /api/pull."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Final

from roost.client import RoostClient
from roost.client.pull import pull_model
from roost.cluster.errors import NotAllowed
from roost.gateway.http.call import HttpCall
from roost.service.auth.callers import caller
from roost.service.auth.roles import Role

_PROXY_HEADERS: Final = (b"forwarded", b"x-forwarded-for", b"x-real-ip")


class ModelPuller:
    """Pulls models for operators. With `is_open`, the coordinator obeys any program on this machine, so such a program may pull too."""

    def __init__(self, client: RoostClient, *, is_open: bool) -> None:
        self._client = client
        self._is_open = is_open

    def pull(self, call: HttpCall, source: str) -> AsyncGenerator[tuple[int, int], None]:
        """Start `pull_model` for the request's caller. Raises NotAllowed."""
        identity = caller.get()
        is_local = identity is None and self._is_open and not any(map(call.header, _PROXY_HEADERS))
        if call.header(b"origin") or not (is_local or (identity is not None and identity.role is Role.OPERATOR)):
            who = "a web page" if call.header(b"origin") else str(identity or "a caller without a key")
            raise NotAllowed(who, "add a model: that needs an operator's key or token, or `roost pull` on the coordinator's machine")
        return pull_model(self._client, source, on_behalf_of="" if identity is None else identity.name)
