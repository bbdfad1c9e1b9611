"""Give each vLLM model an LMCache server whose chunks suit its blocks.

A server has one chunk size, which its first model chooses, and refuses any model whose block size does not divide that. Only a start shows
a model's block size. So all models try the first server, and one that is refused gets another. The servers have equal parts of the RAM.
"""

from roost.infra.telemetry.logs import get_logger
from roost.worker.engines.command.vllm.cache_server import CHUNK_TOKENS, MIN_LMCACHE_BYTES, CacheServer

log = get_logger()


class CacheServers:
    """The worker's LMCache servers, which take `size_bytes` of RAM in all."""

    def __init__(self, size_bytes: int) -> None:
        self._size_bytes = size_bytes
        self._servers = [CacheServer(size_bytes)]
        self._chosen: dict[str, CacheServer] = {}  # for the models that another has refused

    def server_for(self, model: str) -> CacheServer:
        """Return the server that a model's next start connects to."""
        return self._chosen.get(model, self._servers[0])

    async def move_if_refused(self, model: str) -> bool:
        """After a failed start, return whether the model's server had refused it, and it now has one that will not."""
        refusing = self.server_for(model)
        if not (block_tokens := refusing.take_refusal()):
            return False
        fitting = next((each for each in self._servers[1:] if each.chunk_tokens % block_tokens == 0), None)
        if fitting is None:
            share_bytes = self._size_bytes // (len(self._servers) + 1)
            if share_bytes < MIN_LMCACHE_BYTES:
                why = f"its blocks of {block_tokens} tokens need another LMCache server; raise --lmcache-memory"
                log.warning("lmcache_skipped", model=model, why=why)
                return False
            fitting, others = CacheServer(share_bytes, CHUNK_TOKENS + -CHUNK_TOKENS % block_tokens), list(self._servers)
            self._servers.append(fitting)
            for each in others:
                await each.resize(share_bytes)
        self._chosen[model] = fitting
        return fitting is not refusing

    def forget_failures(self) -> None:
        for each in self._servers:
            each.forget_failures()

    async def close(self) -> None:
        for each in self._servers:
            await each.close()
