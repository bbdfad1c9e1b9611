"""Serve all models of an already running server (`--adopt URL`) without configuring them: detect the server type and poll its models."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import InvalidField, ModelLoadFailed
from roost.cluster.model_spec import MAX_CONTEXT_TOKENS, OPENAI, engine_kind
from roost.cluster.names import MAX_ALIASES
from roost.infra.telemetry.logs import get_logger
from roost.worker.engines.managed.control_api import ControlApi, ControlError
from roost.worker.engines.managed.endpoints import ONLY_MODEL, SERVER_ENDPOINTS, ControlCall, Query, ServerModelState
from roost.worker.engines.upstream.connections import open_client
from roost.worker.engines.upstream.server import Server

LIST_S: Final = 5.0
SMALL_BATCH: Final = 16  # further requests are better queued in Roost, which can send them to another worker
_SMALL_BATCH_SERVERS: Final = ("ollama", "llama-router")  # by default they run 1 to 4 requests at once
_LATEST: Final = ":latest"
_OPENAI_LIST: Final = Query(
    ControlCall("/v1/models"), lambda listing: {model["id"]: ServerModelState(base=model.get("parent") or "") for model in listing["data"]}
)

log = get_logger()


class Adoption:
    """Polls the model servers at `urls` for their models. When a list changes, `on_change` gets a config entry for every model found."""

    def __init__(self, urls: Sequence[str], environment: Mapping[str, str], on_change: Callable[[Sequence[ModelSpec]], None]) -> None:
        self._environment = environment
        self._on_change = on_change
        self._found: dict[str, Sequence[ModelSpec]] = {url.rstrip("/").removesuffix("/v1"): () for url in urls}
        self._residencies: dict[str, str] = {}
        self._problems: dict[str, str] = {}

    async def run(self) -> None:
        """Poll the servers' model lists every LIST_S seconds, until cancelled."""
        while self._found:
            await asyncio.sleep(LIST_S)
            await self.refresh()

    async def refresh(self) -> None:
        """Fetch each server's model list, and call `on_change` if any changed. A server that does not respond keeps its previous list."""
        found = dict(zip(self._found, await asyncio.gather(*map(self._entries, self._found)), strict=True))
        if found != self._found:
            self._found = found
            self._on_change([spec for specs in found.values() for spec in specs])

    async def _entries(self, url: str) -> Sequence[ModelSpec]:
        try:
            residency, listed = await self._list(url)
        except (ControlError, ModelLoadFailed) as error:
            if self._problems.get(url) != str(error):
                self._problems[url] = str(error)
                log.warning("server_not_adopted", why=f"{error}; trying again every {LIST_S:g} s")
            return self._found[url]
        self._problems.pop(url, None)
        self._residencies[url] = residency
        entries = []
        for key, seen in listed.items():
            with suppress(InvalidField):  # a name that Roost cannot use
                entries.append(replace(_entry(url, seen.name or key, residency), base=seen.base))
        if residency != "none" and SERVER_ENDPOINTS[residency].key("any") == ONLY_MODEL:
            return _as_one_model(entries)
        return sorted((replace(entry, base="") for entry in entries), key=lambda entry: entry.name)

    async def _list(self, url: str) -> tuple[str, Mapping[str, ServerModelState]]:
        """Return the server's type, such as "ollama", and its models. The type is "none" if no known model management API responds."""
        spec = _entry(url, "any", "none")
        async with await open_client(spec, self._environment) as client:
            known = self._residencies.get(url, "none")
            for residency, endpoints in SERVER_ENDPOINTS.items() if known == "none" else [(known, SERVER_ENDPOINTS[known])]:
                if endpoints.query is not None:
                    api = ControlApi(Server.of(spec), endpoints.needs, client)
                    try:
                        await api.query(endpoints.query)
                    except ControlError as error:
                        if known != "none" or not 200 <= error.status < 500:  # only a clear "no such route" rules a kind out
                            raise
                    else:
                        return residency, await api.query(endpoints.inventory or _OPENAI_LIST)
            return "none", await ControlApi(Server.of(spec), "a server that lists its models", client).query(_OPENAI_LIST)


def _as_one_model(entries: Sequence[ModelSpec]) -> list[ModelSpec]:
    """Merge the names of a server that has one set of weights: the first is the model, and the others are its aliases or LoRA adapters."""
    bases = [entry for entry in entries if not entry.base]
    if not bases:
        return []
    aliases = [name for entry in bases for name in (entry.name, *entry.aliases)][1 : MAX_ALIASES + 1]
    model = replace(bases[0], aliases=tuple(aliases))
    return [model, *(replace(entry, base=model.name) for entry in entries if entry.base)]


def _entry(url: str, name: str, residency: str) -> ModelSpec:
    short = name.removesuffix(_LATEST)
    return ModelSpec(
        short,
        OPENAI,
        f"{url}/v1#{name}",
        context_tokens=0,
        max_tokens=MAX_CONTEXT_TOKENS,
        max_parallel=SMALL_BATCH if residency in _SMALL_BATCH_SERVERS else engine_kind(OPENAI).default_limits("")[1],
        aliases=() if short == name else (name,),
        options={"residency": residency},
    )
