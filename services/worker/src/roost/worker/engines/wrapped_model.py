"""The base class of loaded models that send requests through an `OpenAIModel` client and also manage its server, such as stopping it."""

from roost.worker.engines.interface import Events, Resume, ServerLoad
from roost.worker.engines.openai.model import OpenAIModel
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.engines.upstream.watch import ServerWatch


class WrappedModel:
    """A loaded model that delegates requests to the client `upstream`."""

    def __init__(self, upstream: OpenAIModel) -> None:
        self._upstream = upstream

    @property
    def max_parallel(self) -> int:
        return self._upstream.max_parallel

    @property
    def fingerprint(self) -> str:
        return self._upstream.fingerprint

    @property
    def is_open(self) -> bool:
        """Whether the model has not been closed."""
        return self._upstream.is_open

    @property
    def watch(self) -> ServerWatch:
        return self._upstream.watch

    def forward(self, request: UpstreamBody, request_id: str, resume: Resume | None) -> Events:
        return self._upstream.forward(request, request_id, resume)

    async def cache_tokens(self) -> int | None:
        return await self._upstream.cache_tokens()

    async def prompt_tokens(self, request: UpstreamBody) -> int:
        return await self._upstream.prompt_tokens(request)

    async def server_load(self) -> ServerLoad | None:
        return await self._upstream.server_load()
