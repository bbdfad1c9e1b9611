"""Load LoRA adapters into a running vLLM or SGLang server, and unload the least recently used at the limit."""

import asyncio
import secrets
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Final

from roost.cluster.errors import EngineFailed, ModelLoadFailed
from roost.cluster.model_spec import AdapterFile
from roost.worker.checksums import short_digest
from roost.worker.engines.adapter_model import NO_ADAPTERS
from roost.worker.engines.command.presets import AdapterEndpoints
from roost.worker.engines.managed.control_api import ControlApi, ControlError
from roost.worker.engines.managed.endpoints import ControlCall
from roost.worker.engines.openai.model import OpenAIModel

CALL_TIMEOUT_S: Final = 600.0  # the server may have to download the adapter


@dataclass(slots=True)
class ServerAdapter:
    """The state of one LoRA adapter in a vLLM or SGLang server.

    - `served_name`: the adapter's name in the server.
    - `upstream`: the HTTP client for the adapter's requests, or None until the server confirms the load.
    - `users`: the number of requests that are using the adapter.
    """

    file: AdapterFile
    served_name: str
    upstream: OpenAIModel | None = None
    users: int = 0


class AdapterCalls:
    """Keeps up to `limit` LoRA adapters loaded in one vLLM or SGLang server, and evicts the least recently used idle adapter."""

    def __init__(self, endpoints: AdapterEndpoints, api: ControlApi, base: OpenAIModel, limit: int) -> None:
        self.loaded = NO_ADAPTERS
        self._endpoints = endpoints
        self._api = api
        self._base = base
        self._limit = limit
        self._adapters: dict[AdapterFile, ServerAdapter] = {}  # least recently used first
        self._calling = asyncio.Lock()
        self._released = asyncio.Event()

    async def acquire(self, file: AdapterFile) -> ServerAdapter:
        """Load the LoRA adapter if needed. If the server is at its adapter limit, wait for an idle one to evict. Raises ModelLoadFailed."""
        adapter = self._adapters.get(file)
        # While a load waits for an idle adapter, new requests queue behind it, or busy adapters could starve the load.
        if adapter is None or adapter.upstream is None or (self._calling.locked() and self._is_full):
            async with self._calling:
                adapter = await self._load(file)
        adapter.users += 1
        self._adapters[file] = self._adapters.pop(file)
        return adapter

    def release(self, adapter: ServerAdapter) -> None:
        """End one request's use of an adapter."""
        adapter.users -= 1
        self._released.set()

    async def unload(self, name: str) -> bool:
        """Unload every version of the LoRA adapter `name` that no request is using.

        Return whether any was unloaded. Raises EngineFailed.
        """
        if all(file.name != name for file in self._adapters):
            return False
        async with self._calling:
            idle = [each for each in self._adapters.values() if each.file.name == name and not each.users]
            try:
                for adapter in idle:
                    await self._unload(adapter)
            except ControlError as error:
                raise EngineFailed(name, f"it was not unloaded: {error}") from error
        return bool(idle)

    @property
    def _is_full(self) -> bool:
        return len(self._adapters) >= self._limit and all(each.users for each in self._adapters.values())

    async def _load(self, file: AdapterFile) -> ServerAdapter:
        adapter = self._adapters.get(file)
        if adapter is not None and adapter.upstream is not None:
            return adapter
        try:
            if adapter is not None:  # a call for it was cancelled or failed, and servers reject a second load
                await self._unload(adapter)
            await self._make_space()
            # Servers key their prefix caches by the adapter's name, so new weights need a new name.
            adapter = self._adapters[file] = ServerAdapter(file, f"lora-{short_digest(f'{file.name} {file.digest}'.encode())}")
            body = {"lora_name": adapter.served_name, "lora_path": file.path}
            await self._api.send(ControlCall(self._endpoints.load_path, body), CALL_TIMEOUT_S)
        except ControlError as error:
            if error.status and adapter is not None:  # a rejected adapter does not count towards the limit
                with suppress(KeyError):
                    del self._adapters[file]
            raise ModelLoadFailed(file.name, str(error)) from error
        fields: Mapping[str, object] = {self._endpoints.field: adapter.served_name}
        scope = "" if Path(file.path).is_absolute() else secrets.token_hex()  # the digest of a hub repository omits its content
        adapter.upstream = self._base.with_adapter(file.digest, fields, scope=scope)
        self._publish()
        return adapter

    async def _make_space(self) -> None:
        while self._is_full:
            self._released.clear()
            await self._released.wait()
        if len(self._adapters) >= self._limit:
            await self._unload(next(each for each in self._adapters.values() if not each.users))

    async def _unload(self, adapter: ServerAdapter) -> None:
        if adapter.upstream is not None:
            upstream, adapter.upstream = adapter.upstream, None
            self._publish()
            self._base.drop_adapter(upstream)
        try:
            await self._api.send(ControlCall(self._endpoints.unload_path, {"lora_name": adapter.served_name}), CALL_TIMEOUT_S)
        except ControlError as error:
            if error.status not in (HTTPStatus.BAD_REQUEST, HTTPStatus.NOT_FOUND):  # both mean that the server does not have it
                raise
        del self._adapters[adapter.file]

    def _publish(self) -> None:
        self.loaded = {file.name: file for file, each in self._adapters.items() if each.upstream is not None}
