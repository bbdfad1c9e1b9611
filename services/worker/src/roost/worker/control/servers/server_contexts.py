"""Ask the servers that a worker forwards to for their models' context lengths, so that listings have them before the first request."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from roost.cluster.errors import RoostError
from roost.cluster.model_spec import OPENAI, ModelSpec
from roost.worker.engines.managed.managed_server import endpoints_of
from roost.worker.recipes.model_recipes import ModelRecipes


class ServerContexts:
    """Calls `check`, which records a model's context, once for each new or changed entry. If that fails, the first request does it."""

    def __init__(self, recipes: ModelRecipes, check: Callable[[ModelSpec], Awaitable[None]]) -> None:
        self._recipes = recipes
        self._check = check
        self._unasked: dict[str, ModelSpec] = {}
        self._has_unasked = asyncio.Event()
        recipes.watch_entries(self._entry_changed)

    def _entry_changed(self, name: str) -> None:
        self._unasked.pop(name, None)
        if name not in self._recipes:
            return
        spec = self._recipes[name].entry
        is_forwarded = spec.engine == OPENAI and not spec.base and endpoints_of(spec) is None
        if is_forwarded and not (spec.context_tokens or spec.context_limit):
            self._unasked[name] = spec
            self._has_unasked.set()

    async def run(self) -> None:
        """Ask for one model at a time, until cancelled."""
        while True:
            await self._has_unasked.wait()
            self._has_unasked.clear()
            while self._unasked:
                spec = self._unasked.pop(next(iter(self._unasked)))
                with suppress(RoostError):
                    await self._check(spec)
