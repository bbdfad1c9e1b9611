"""A model that the worker has loaded into an external server such as Ollama: check and relay its requests, and unload it on close."""

import json
from collections.abc import Mapping
from contextlib import aclosing, suppress
from typing import Any

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import EngineFailed, InvalidField, NotServedHere, RoostError
from roost.cluster.model_spec import AdapterFile
from roost.relay.routes import CHAT, EMBEDDINGS, MESSAGES, RESPONSES
from roost.worker.engines.adapter_model import NO_ADAPTERS, AdapterModel, ServesAdapters
from roost.worker.engines.interface import Events, Resume, UnloadFailed
from roost.worker.engines.managed.control_api import ControlError
from roost.worker.engines.managed.managed_server import ServerModelRef
from roost.worker.engines.managed.ollama_context import may_overflow, probe_for
from roost.worker.engines.openai.model import OpenAIModel
from roost.worker.engines.upstream.client import ServerOwner
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.engines.wrapped_model import WrappedModel


class ManagedModel(WrappedModel, ServesAdapters, ServerOwner):
    """A model that the worker has loaded into an external server such as Ollama. It becomes unusable if the server unloads it.

    Its LoRA adapters are those that the server already has. The worker neither loads nor unloads them.
    """

    def __init__(self, spec: ModelSpec, upstream: OpenAIModel, ref: ServerModelRef) -> None:
        super().__init__(upstream)
        upstream.set_owner(self)
        self._spec = spec
        self._ref = ref
        self._why_lost = ""
        self._guarded_context = ref.observed.context_tokens if ref.server.endpoints.truncates else 0
        self._adapters = NO_ADAPTERS
        self._adapter_clients: dict[str, OpenAIModel] = {}

    @property
    def was_resident(self) -> bool:
        return self._ref.was_resident

    @property
    def loaded_adapters(self) -> Mapping[str, AdapterFile]:
        return self._adapters

    async def acquire_adapter(self, file: AdapterFile) -> AdapterModel:
        if file.name not in self._adapter_clients:
            self._adapter_clients[file.name] = self._upstream.with_adapter(file.digest, {"model": file.path})
            self._adapters = {**self._adapters, file.name: file}
        return AdapterModel(self._adapter_clients[file.name], release=None)

    async def unload_adapter(self, name: str) -> bool:
        if (client := self._adapter_clients.pop(name, None)) is not None:
            self._adapters = {known: file for known, file in self._adapters.items() if known != name}
            self._upstream.drop_adapter(client)
        return client is not None

    def forward(self, request: UpstreamBody, request_id: str, resume: Resume | None) -> Events:
        return (self._forward_guarded if self._guarded_context else super().forward)(request, request_id, resume)

    async def _forward_guarded(self, request: UpstreamBody, request_id: str, resume: Resume | None) -> Events:
        if request.route in (MESSAGES, RESPONSES):  # the gateway then sends a chat, which can be probed
            raise NotServedHere(f"{self._spec.name} would cut a long prompt on {request.route.path}", f"use {CHAT.path}")
        if may_overflow(request.route.path, len(request.http.body), request.max_tokens, self._guarded_context):
            output_limit = await self._output_limit(request.route.path, request.encode(self._ref.model, {}), request.max_tokens)
            if output_limit:
                request.bound_output(output_limit)
        async with aclosing(super().forward(request, request_id, resume)) as events:
            async for event in events:
                yield event

    async def _output_limit(self, path: str, body: bytes, max_tokens: int) -> int:
        """Return how many output tokens fit in Ollama's context window after the prompt, or 0 if the request needs no such limit.

        Raises InvalidField if the prompt alone fills the window.
        """
        context, api = self._guarded_context, self._ref.server.api
        probe = probe_for(path, json.loads(body), context) if may_overflow(path, len(body), max_tokens, context) else None
        if probe is None:
            return 0
        field = {CHAT.path: "messages", EMBEDDINGS.path: "input"}.get(path, "prompt")
        too_long = InvalidField(field, f"is too long for the context of {context} tokens; shorten it, or raise OLLAMA_CONTEXT_LENGTH")
        try:
            result: Mapping[str, Any] = json.loads(await api.send(probe, api.server.timeout_s))
        except ControlError as error:
            if error.status == 400 and "context" in str(error):
                raise too_long from error
            if 400 <= error.status < 500:
                return 0  # the request itself gets the server's own error
            raise EngineFailed(self._spec.name, str(error), is_model_lost=error.is_down) from error
        if path == EMBEDDINGS.path:
            return 0
        if (output_limit := context - int(result.get("prompt_eval_count", 0))) <= 0:
            raise too_long
        return output_limit

    async def diagnose(self, error: RoostError | None) -> None:
        """If a request failed because the server has unloaded the model, raise an error that causes a retry."""
        if self.is_open and not self._why_lost:
            with suppress(ControlError):
                await self._ref.server.poll()
        if self._why_lost:
            raise EngineFailed(self._spec.name, self._why_lost, is_model_lost=True) from error

    def mark_lost(self, why: str) -> None:
        self._why_lost = self._why_lost or why
        self._upstream.watch.mark_lost(why)

    async def wait_lost(self) -> str:
        self.mark_lost(await self._upstream.wait_lost())
        return self._why_lost

    async def close(self) -> None:
        """Unload the model from its server and close the connections to that server.

        Raises UnloadFailed if the server does not unload the model. A healthy model can then keep serving requests.
        """
        if self._why_lost:
            await self.disconnect()  # ends its running requests
        try:
            await self._ref.server.release(self._ref)
        except UnloadFailed as error:
            error.is_usable = error.is_usable and self.is_open
            raise
        await self.disconnect()

    async def disconnect(self) -> None:
        """Close the connections to the server, without unloading the model."""
        await self._upstream.close()
