"""Serve models from a running OpenAI-compatible server, such as vLLM, Ollama or llama-server.

Loading a model checks that the server responds and lists it. If `options.residency` names the server's type, the worker also makes the
server load and unload the weights, and observes the result; see `roost.worker.engines.managed`.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace

from roost.cluster.catalogue import ModelSpec
from roost.worker.engines.context import NO_NODE_ID, EngineContext, MemoryUse
from roost.worker.engines.interface import UnloadFailed
from roost.worker.engines.managed.managed_model import ManagedModel
from roost.worker.engines.managed.managed_server import ManagedServers, endpoints_of
from roost.worker.engines.openai.listing import listed_model
from roost.worker.engines.openai.model import OpenAIModel
from roost.worker.engines.upstream.connections import open_client
from roost.worker.engines.upstream.server import Server, TtftLimit
from roost.worker.engines.upstream.watch import ServerWatch


class OpenAIEngine:
    """Serves models from running OpenAI-compatible servers, with one client per model.

    A model's `options.api_key_env` names the variable in `environment` that holds its API key. `on_context` and `on_memory` receive a
    model's context length and memory use, as far as its server reports them.
    """

    def __init__(
        self,
        *,
        environment: Mapping[str, str],
        node_id: str = NO_NODE_ID,
        on_context: Callable[[ModelSpec, int], None] = lambda _spec, _tokens: None,
        on_memory: Callable[[ModelSpec, MemoryUse], None] = lambda _spec, _use: None,
    ) -> None:
        self._on_context = on_context
        self._on_memory = on_memory
        self._environment = environment
        self._models: set[OpenAIModel | ManagedModel] = set()
        self.servers = ManagedServers(environment, node_id)

    def expected_load_s(self, spec: ModelSpec) -> float:
        """Return 0.0 (unknown), because external servers do not report model load times. Schedulers then estimate from the model's size."""
        del spec
        return 0.0

    async def supports_chat(self, spec: ModelSpec) -> bool:
        del spec
        return True

    def estimate_bytes(self, spec: ModelSpec) -> int | None:
        """Return 0, meaning an unknown memory size, for a model that this worker loads and unloads in an external server.

        Return None if the worker only proxies to the server, since the model then takes none of the worker's memory.
        """
        return None if endpoints_of(spec) is None else 0

    def forget_failures(self) -> None:
        """Do nothing: this engine starts no servers, so it has no crash backoff to reset."""

    async def check(self, spec: ModelSpec) -> None:
        """Raise ModelLoadFailed if the server is down, rejects the API key, lacks the model or is controlled by another worker."""
        if endpoints_of(spec) is not None:
            await (await self.servers.of(spec)).check(spec)
        async with await open_client(spec, self._environment) as client:
            if tokens := (await listed_model(spec, Server.of(spec), client)).context_tokens:
                self._on_context(spec, tokens)

    async def load(self, spec: ModelSpec) -> OpenAIModel | ManagedModel:
        """Check the server and return a client for the model. If so configured, make the server load it first. Raises ModelLoadFailed."""
        endpoints = endpoints_of(spec)
        server = replace(Server.of(spec), request_query=endpoints.request_query if endpoints else "")
        client = await open_client(spec, self._environment)
        try:
            listed = await listed_model(spec, server, client)
            watch = ServerWatch(server, client, TtftLimit())
            upstream = OpenAIModel(spec, replace(server, owner=listed.owner), client, watch=watch)
            model: OpenAIModel | ManagedModel = upstream
            if endpoints is None:
                self._on_context(spec, listed.context_tokens)
            else:
                ref = await (await self.servers.of(spec)).acquire(spec, lambda why: managed.mark_lost(why))  # noqa: PLW0108 - bound next
                model = managed = ManagedModel(spec, upstream, ref)
                self._on_context(spec, ref.observed.context_tokens or listed.context_tokens)
                self._on_memory(spec, MemoryUse(ref.observed.size_bytes))
        except BaseException:
            await client.aclose()
            raise
        self._models = {known for known in self._models if known.is_open} | {model}
        return model

    async def close(self) -> None:
        """Close all models, and release this worker's exclusive control of external model servers such as Ollama."""
        models, self._models = self._models, set()
        self.servers.begin_leaving()
        for model in models:
            if isinstance(model, ManagedModel):
                with suppress(UnloadFailed):
                    await model.close()
                await model.disconnect()
            else:
                await model.close()
        await self.servers.close()


def create(context: EngineContext) -> OpenAIEngine:
    """Create the engine for a worker."""
    return OpenAIEngine(
        environment=context.environment, node_id=context.node_id, on_context=context.on_context, on_memory=context.on_memory
    )
