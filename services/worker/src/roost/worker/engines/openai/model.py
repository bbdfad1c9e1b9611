"""A model on an OpenAI-compatible server, and its LoRA adapters, which share its connections."""

from collections.abc import Mapping
from dataclasses import replace

from roost.cluster.catalogue import ModelSpec
from roost.cluster.fingerprints import ADAPTER, WEIGHTS
from roost.cluster.model_spec import COMMAND, LLAMA_SERVER
from roost.infra.http.client import HttpClient
from roost.relay.stream_rules import CONTINUES_BY_OWNER, Continues
from roost.worker.engines.forward.forwarder import Forwarder
from roost.worker.engines.interface import Events, Resume, ServerLoad
from roost.worker.engines.openai.server_metrics import cache_tokens_in, read_metrics, server_load_in
from roost.worker.engines.server_request import ServerTraits
from roost.worker.engines.upstream.client import ServerOwner, UpstreamClient
from roost.worker.engines.upstream.pool import ConnectionPool
from roost.worker.engines.upstream.queries import DefaultSeed, count_prompt
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.engines.upstream.server import Server, ServerKind
from roost.worker.engines.upstream.slots import SlotPool
from roost.worker.engines.upstream.tool_support import ToolSupport
from roost.worker.engines.upstream.unmanaged_cache import UnmanagedCache
from roost.worker.engines.upstream.watch import ServerWatch


class OpenAIModel:
    """A model on a model server. It becomes unusable if the server is unreachable or unresponsive while requests are pending.

    `watch` holds the adaptive TTFT timeout, if any. `pool` must be one of `client`.
    """

    def __init__(  # noqa: PLR0913
        self,
        spec: ModelSpec,
        server: Server,
        client: HttpClient,
        fingerprint: str = "",
        *,
        can_chat: bool = True,
        slots: SlotPool | None = None,
        pool: ConnectionPool | None = None,
        watch: ServerWatch | None = None,
        unmanaged_cache: UnmanagedCache | None = None,
    ) -> None:
        self._spec = spec
        self._client = client
        self._pool = pool or ConnectionPool(client, server.base_url)
        self._adapters: set[OpenAIModel] = set()
        self.watch = watch or ServerWatch(server, client)
        self._upstream = UpstreamClient(spec, server, self._pool, self.watch)
        self._kind = ServerKind.of(spec, server)
        if unmanaged_cache is None and slots is None and self._kind is ServerKind.LLAMA_CPP:
            unmanaged_cache = UnmanagedCache(is_new=spec.engine in (COMMAND, LLAMA_SERVER))
        self._unmanaged_cache = unmanaged_cache
        tools = ToolSupport(spec, self._upstream, self._kind)
        fingerprint = fingerprint or f"engine=openai;{WEIGHTS}={server.model}"
        continues = Continues.BOTH if spec.engine == LLAMA_SERVER else CONTINUES_BY_OWNER.get(server.owner, Continues.NOTHING)
        seed = DefaultSeed(self._upstream)
        self._traits = ServerTraits(fingerprint, continues, tools, seed, slots, can_chat, self._kind, unmanaged_cache)
        self._forwarder = Forwarder(spec, self._upstream, self._traits)

    @property
    def is_open(self) -> bool:
        """Whether the model has not been closed."""
        return self._upstream.is_open

    @property
    def is_waiting(self) -> bool:
        """Whether a request is waiting for the server."""
        return self._upstream.is_waiting or any(each.is_waiting for each in self._adapters)

    def set_owner(self, owner: ServerOwner) -> None:
        """Have `owner` diagnose the failures of this model, and of the adapters that are added later."""
        self._upstream.owner = owner

    def with_adapter(self, digest: str, fields: Mapping[str, object], slots: SlotPool | None = None, *, scope: str = "") -> OpenAIModel:
        """Return a client for a LoRA adapter of this model, on the same connections. `fields` select the adapter in each request body.

        `scope` tells its KV caches from those of other weights with the same `digest`.
        """
        base = self._upstream.server
        server = replace(base, model=str(fields.get("model", base.model)), fields=fields)
        if base.cache_scope:
            server = replace(server, cache_scope=f"{base.cache_scope} {digest} {scope}")
        fingerprint = f"{self.fingerprint};{ADAPTER}={digest}"
        adapter = OpenAIModel(
            self._spec,
            server,
            self._client,
            fingerprint,
            can_chat=self._traits.can_chat,
            slots=slots,
            pool=self._pool,
            watch=self.watch,
            unmanaged_cache=self._unmanaged_cache,
        )
        adapter.set_owner(self._upstream.owner)
        self._adapters.add(adapter)
        return adapter

    def drop_adapter(self, adapter: OpenAIModel) -> None:
        """Close the client that `with_adapter` created for a LoRA adapter."""
        self._adapters.discard(adapter)
        adapter._upstream.close()

    @property
    def max_parallel(self) -> int:
        return self._spec.max_parallel

    @property
    def fingerprint(self) -> str:
        return self._traits.fingerprint

    def forward(self, request: UpstreamBody, request_id: str, resume: Resume | None) -> Events:
        return self._forwarder.forward(request, request_id, resume)

    async def cache_tokens(self) -> int | None:
        metrics = await self._metrics()
        return None if metrics is None else cache_tokens_in(metrics)

    async def prompt_tokens(self, request: UpstreamBody) -> int:
        return await count_prompt(self._upstream, request)

    async def server_load(self) -> ServerLoad | None:
        return server_load_in(await self._metrics() or "")

    async def _metrics(self) -> str | None:
        return await read_metrics(self._upstream.server, self._client) if self.is_open and self._kind.owns_cache else ""

    async def wait_lost(self) -> str:
        return await self.watch.wait_lost()

    def abort(self) -> None:
        """Abort all running requests. Idempotent."""
        for adapter in list(self._adapters):
            self.drop_adapter(adapter)
        self._upstream.close()
        self._pool.close()

    async def close(self) -> None:
        self.abort()
        await self._client.aclose()
