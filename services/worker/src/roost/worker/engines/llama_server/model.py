"""One GGUF model in its own llama.cpp server, which listens on loopback with an API key that only this worker knows."""

import asyncio
import json
import re
import secrets
import weakref
from collections.abc import Awaitable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Final

import aiohttp

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import EngineFailed, InvalidField, ModelLoadFailed, NotServedHere, RoostError
from roost.cluster.fingerprints import ADAPTER
from roost.cluster.model_spec import AdapterFile
from roost.cluster.replica import log_fields
from roost.infra.gguf.header import CHAT_TEMPLATE, Header, read_header, read_shape
from roost.infra.http.client import HttpClient
from roost.infra.telemetry.logs import get_logger
from roost.relay.routes import CHAT, EMBEDDINGS, INFILL, MESSAGES, Route, Task
from roost.worker.conversations.files import SlotFolder
from roost.worker.engines.adapter_model import NO_ADAPTERS, AdapterModel, ServesAdapters
from roost.worker.engines.context import EngineContext
from roost.worker.engines.gguf.companions import draft_of, projector_of
from roost.worker.engines.gguf.installed import ADOPT_ADVICE
from roost.worker.engines.gguf.memory import full_attention_token_bytes, mtp_token_bytes, saved_state_bytes
from roost.worker.engines.gguf.pooling import RANK, has_classifier, is_reranker, pooling_of, with_tasks
from roost.worker.engines.gguf.settings import (
    MTP,
    batch_tokens_of,
    cache_types_of,
    checkpoint_spacing_of,
    checkpoint_tokens_of,
    checkpoints_of,
    host_override,
    mtp_tokens_of,
)
from roost.worker.engines.interface import Events, Resume
from roost.worker.engines.openai.model import OpenAIModel
from roost.worker.engines.process.frames import Message, get_int, get_str
from roost.worker.engines.process.launcher import ChildLauncher
from roost.worker.engines.process.model_process import ModelProcess
from roost.worker.engines.process.stall_detection import CHECK_S
from roost.worker.engines.process.step_timer import StepTimer
from roost.worker.engines.sizes import SizeReport, parse_sizes
from roost.worker.engines.slots.calls import SlotCalls
from roost.worker.engines.slots.exact_prompt import hooked_file_template, with_hook
from roost.worker.engines.slots.pool import AdapterSlots
from roost.worker.engines.slots.server_slots import ServerSlots
from roost.worker.engines.socket_folder import SOCKET_NAME, new_socket_folder
from roost.worker.engines.upstream.client import ServerOwner
from roost.worker.engines.upstream.connections import new_client
from roost.worker.engines.upstream.errors import is_compute_error
from roost.worker.engines.upstream.pool import ConnectionPool
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.engines.upstream.server import SOCKET_URL, Server
from roost.worker.engines.upstream.watch import ServerWatch
from roost.worker.kvcache.layout import SlotLayout

_UNREADABLE: Final = re.compile(r"error loading model: (?!(?:unable|failed) to allocate)")
DRAFT_CONTEXT_TOKENS: Final = 1024  # of a restored conversation that a draft model sees; its guesses depend mostly on recent text
KEY_BYTES: Final = 32
MAX_WAIT_S: Final = 3600.0  # for one token; the stall detector handles hangs

log = get_logger()


def adapter_fields(index: int | None) -> Mapping[str, object]:
    """Return the request body fields that make llama-server apply LoRA adapter number `index`, or no adapter if that is None.

    "No adapter" is sent as adapter 0 with scale 0. With an empty list, llama.cpp would reuse the previous adapter's KV cache.
    """
    return {"lora": [{"id": index or 0, "scale": 0.0 if index is None else 1.0}]}


def _new_socket(held: ExitStack) -> str:
    """Return a path for the server's socket, or "" if there is no place for one. It then listens on loopback, behind its key."""
    with suppress(OSError):
        return str(new_socket_folder(held) / SOCKET_NAME)
    return ""


def _server_at(address: str, spec: ModelSpec) -> Server:
    socket_path = address.partition("unix://")[2]
    root_url = SOCKET_URL if socket_path else address
    return replace(Server.of(spec, source=f"{root_url}/v1#{spec.name}"), timeout_s=MAX_WAIT_S, socket_path=socket_path)


class LlamaServerModel(ServesAdapters, ServerOwner):
    """A model served by a llama-server child process, accessed through an OpenAI-compatible client.

    With embeddings enabled, llama.cpp cuts the text of an /infill to one small batch. So the two need different starts.
    """

    def __init__(self, spec: ModelSpec, context: EngineContext, launcher: ChildLauncher) -> None:
        self._spec = spec
        self._process = ModelProcess(spec, self, launcher, stall_timeout_s=context.stall_timeout_s, logs=context.logs)
        self._threads = context.threads
        self._exact_threads = context.exact_threads
        self._client: HttpClient | None = None
        self._root_url = ""
        self._upstream: OpenAIModel | None = None
        self._store = context.conversations
        self._embeds = self._generates_with_embeddings = True
        self._is_reranker = self._has_pooling = False
        self._folder: SlotFolder | None = None
        self._socket_folder = ExitStack()
        weakref.finalize(self, self._socket_folder.close)  # a model that fails to load is never closed
        self._slots: ServerSlots | None = None
        self._adapter_models: dict[AdapterFile, OpenAIModel] = {}
        self._loaded_adapters = NO_ADAPTERS
        self.size_report: SizeReport = ()
        self.gpu_count = 0
        self.rejected_adapters: Mapping[AdapterFile, str] = {}  # those that the server could not start with, and why

    @property
    def max_parallel(self) -> int:
        return self._spec.max_parallel

    @property
    def is_open(self) -> bool:
        """Whether the model is still usable: it was not closed and its process has not died or hung."""
        return self._process.is_open

    @property
    def pid(self) -> int:
        """The id of the model's process, or 0 before that process starts."""
        return self._process.pid

    @property
    def fingerprint(self) -> str:
        return "engine=llama-server" if self._upstream is None else self._upstream.fingerprint

    @property
    def has_served(self) -> bool:
        """Whether the model's measured GPU memory is final. Always False, because llama.cpp's buffers grow with longer prompts."""
        return False

    async def open(self, path: Path, weights_id: Awaitable[str]) -> None:
        """Start the server and wait until the model is loaded. Raises ModelLoadFailed."""
        key = secrets.token_urlsafe(KEY_BYTES)
        try:
            header = await asyncio.to_thread(read_header, path)
            self._spec = with_tasks(self._spec, header, is_reranker=await asyncio.to_thread(is_reranker, path, header))
            lacks_head = self._spec.options.get("pooling") == RANK and not await asyncio.to_thread(has_classifier, path)
            draft_token_bytes = await asyncio.to_thread(_draft_token_bytes, self._spec, path, header)
        except (ValueError, OSError) as error:
            raise ModelLoadFailed(self._spec.name, f"{path}: {error}") from error
        if lacks_head:
            raise ModelLoadFailed(self._spec.name, f'{path}: options.pooling is "{RANK}", but a reranker needs a classification head')
        self._is_reranker = self._spec.options.get("pooling") == RANK
        try:
            self._folder = folder = self._store.new_folder()
        except OSError as error:
            raise ModelLoadFailed(self._spec.name, f"cannot create a folder for its KV caches: {error}") from error
        command = {**load_command(self._spec, path, header, self._threads), "socket": _new_socket(self._socket_folder)}
        if self._spec.is_exact and "threads" not in self._spec.options:  # a prefill's result does not depend on its threads
            command |= {"threads": self._exact_threads, "prefill_threads": self._threads}
        self._has_pooling, self._generates_with_embeddings = bool(command["pooling"]), bool(command["embeds"])
        self._embeds = self._has_pooling or (self._generates_with_embeddings if self._spec.embeds is None else self._spec.embeds)
        try:
            ready = await self._process.open({**command, "embeds": self._embeds, "key": key, "slot_folder": f"{folder.path}/"}, weights_id)
        except ModelLoadFailed as error:
            if why := _with_advice(self._spec, error.why):
                raise ModelLoadFailed(self._spec.name, why) from error
            raise
        self.size_report, self.gpu_count = parse_sizes(get_str(ready, "sizes")), get_int(ready, "gpu_count")
        server = _server_at(get_str(ready, "address"), self._spec)
        self._client = new_client(self._spec, server, {"Authorization": f"Bearer {key}"})
        self._root_url = server.root_url
        can_chat = bool(self._spec.options.get("chat_template") or header.metadata.get(CHAT_TEMPLATE))
        fingerprint = get_str(ready, "fingerprint")
        pool = ConnectionPool(self._client, server.root_url, shares_cores=not _is_on_gpu(self._spec))
        if files := self._spec.adapter_files:
            server = replace(server, fields=adapter_fields(None))
        watch = ServerWatch(server, self._client)
        if "pooling" not in self._spec.options:
            lend = partial(self._process.lend_file, Path(get_str(ready, "borrowed_path")))
            calls = SlotCalls(self._spec.name, folder, self._client, server.root_url, watch, lend)
            self._slots = ServerSlots(self._spec.as_replica, self._store, calls, _slot_layout(self._spec, header, draft_token_bytes))
        cache_fingerprint = f"{fingerprint};speculative={MTP}" if mtp_tokens_of(self._spec) else fingerprint
        slots = None if self._slots is None else AdapterSlots(self._slots, cache_fingerprint, server.fields)
        self._upstream = OpenAIModel(self._spec, server, self._client, fingerprint, can_chat=can_chat, slots=slots, pool=pool, watch=watch)
        self._upstream.set_owner(self)
        for index, file in enumerate(files):
            fields = adapter_fields(index)
            slots = None if self._slots is None else AdapterSlots(self._slots, f"{cache_fingerprint};{ADAPTER}={file.digest}", fields)
            self._adapter_models[file] = self._upstream.with_adapter(file.digest, fields, slots)
        self._loaded_adapters = {file.name: file for file in files} or NO_ADAPTERS
        log.info("gguf_load_steps", **log_fields(self._spec.as_replica), **self._process.steps.seconds)

    @property
    def loaded_adapters(self) -> Mapping[str, AdapterFile]:
        return self._loaded_adapters

    async def acquire_adapter(self, file: AdapterFile) -> AdapterModel | None:
        """Return a handle to the LoRA adapter if the server started with it, else None. Raises ModelLoadFailed if llama.cpp rejected it."""
        if file in self.rejected_adapters:
            raise ModelLoadFailed(file.name, f"llama.cpp cannot load it into {self._spec.name}: {self.rejected_adapters[file]}")
        if (upstream := self._adapter_models.get(file)) is None:
            return None
        if file.name not in self._loaded_adapters:
            self._loaded_adapters = {**self._loaded_adapters, file.name: file}
        return AdapterModel(upstream, release=None)

    async def unload_adapter(self, name: str) -> bool:
        """Stop reporting a LoRA adapter as loaded, and return whether it was. llama.cpp frees its memory only when the server exits."""
        before = self._loaded_adapters
        self._loaded_adapters = {other: file for other, file in before.items() if other != name}
        return name in before

    def forward(self, request: UpstreamBody, request_id: str, resume: Resume | None) -> Events:
        if self._adapter_models and request.route is MESSAGES:  # the catalogue may no longer list the adapters that this server has
            raise NotServedHere(f"llama.cpp cannot select a LoRA adapter on {MESSAGES.path}", f"forward to {CHAT.path}")
        self._check_task(request.route)
        return self._running().forward(request, request_id, resume)

    async def mode_for(self, request: UpstreamBody) -> bool | None:
        route = request.route
        if not self._embeds:
            must_switch = route is EMBEDDINGS
        elif route is INFILL:
            must_switch = await self._can_infill()
        else:
            must_switch = route.task is Task.GENERATE and not self._generates_with_embeddings
        return not self._embeds if must_switch else None

    async def _can_infill(self) -> bool:
        """Ask the server whether the model has fill-in-the-middle tokens. It checks that before it reads the body."""
        with suppress(aiohttp.ClientError):  # the request itself then finds out what is wrong
            if self._client is not None and not self._has_pooling:
                return (await self._client.call("POST", self._root_url + INFILL.path)).status != HTTPStatus.NOT_IMPLEMENTED
        return False

    def _check_task(self, route: Route) -> None:
        """Raise InvalidField for a request that came before the file showed whether this is a reranker, and that it cannot serve."""
        if route.task in ((Task.GENERATE, Task.EMBED) if self._is_reranker else (Task.RERANK,)):
            what = "is a reranker; use /v1/rerank" if self._is_reranker else "is not a reranker"
            raise InvalidField("model", f"{self._spec.name} does not support {route.task.value}: it {what}")

    def _running(self) -> OpenAIModel:
        if self._upstream is None:
            raise self._process.failure()
        return self._upstream

    async def diagnose(self, error: RoostError | None) -> None:
        """Raise an error that marks the model as crashed, if its process has died or can no longer compute."""
        if isinstance(error, EngineFailed) and is_compute_error(error):
            self._process.mark_lost(f"llama.cpp failed to compute, as when GPU memory runs out; see `roost logs {self._spec.name}`")
        if isinstance(error, EngineFailed) and await self._process.is_gone():
            raise self._process.failure() from error

    async def wait_lost(self) -> str:
        return await self._process.wait_lost()

    async def close(self) -> None:
        steps, was_open = StepTimer(), self.is_open
        try:
            if self._slots is not None and self.is_open:
                await self._slots.save_idle()
        finally:
            if self._slots is not None:
                self._slots.close()
            steps.end("save_s")
            await self._process.close()
            steps.end("exit_s")
            if self._client is not None:
                await self._client.aclose()
            if self._folder is not None:
                self._folder.close()
            self._socket_folder.close()
        if was_open:
            log.info("gguf_unload_steps", **log_fields(self._spec.as_replica), **steps.seconds)

    # --- ProcessClient ---

    def has_pending(self) -> bool:
        if self._upstream is None:
            return False
        watch = self._upstream.watch
        if watch.is_copying:  # a process that waits for its disk uses no CPU
            return self._process.is_stopped()
        return watch.has_side_call or (watch.silent_s >= CHECK_S and self._upstream.is_waiting)

    def batch_s(self) -> float:
        return 0.0 if self._slots is None else self._slots.token_s * batch_tokens_of(self._spec)

    def fail_pending(self) -> None:
        if self._upstream is not None:
            self._upstream.abort()


def _with_advice(spec: ModelSpec, why: str) -> str:
    """Return llama.cpp's reason for a failed load with the setting or the step that it lacks, or "" if there is nothing to add."""
    if spec.source.startswith("path:") and not spec.adapter_files and _UNREADABLE.search(why):
        return f"{why}; {ADOPT_ADVICE}"
    if "chat_template" in spec.options and "chat template" in why:
        return f"its options.chat_template does not parse ({why})"
    if spec.mmproj and "mtmd_init_from_file" in why:
        fix = 'if it belongs to another model, move it away, or give a found model the setting options.mmproj=""'
        return f"its projector {spec.mmproj} does not load; {fix} ({why})"
    return ""


def _is_on_gpu(spec: ModelSpec) -> bool:
    return bool(spec.gpu_setup and spec.gpu_setup.devices)


def _draft_token_bytes(spec: ModelSpec, path: Path, header: Header) -> int:
    """Return the bytes per token of the KV cache of a draft model or MTP head, or 0. Blocking. Raises BadGguf, OSError."""
    if (draft := draft_of(spec, path)) is not None:
        return round(full_attention_token_bytes(read_shape(draft)))
    return mtp_token_bytes(header) if mtp_tokens_of(spec) else 0


def _slot_layout(spec: ModelSpec, header: Header, draft_token_bytes: int) -> SlotLayout:
    checkpoint_tokens = checkpoint_tokens_of(spec, header)
    # A model with checkpoints could not be cut back by a few tokens, and its checkpoints hold the drafter's cache.
    lacks_draft_cache = ("draft" in spec.options or mtp_tokens_of(spec) > 0) and not checkpoint_tokens
    return SlotLayout(
        spec.max_parallel,
        spec.total_context_tokens,
        spec.context_tokens,
        spec.context_limit,
        partial(saved_state_bytes, header, cache_types_of(spec), checkpoints_of(spec, header), draft_token_bytes=draft_token_bytes),
        checkpoint_tokens=checkpoint_tokens,
        is_on_gpu=_is_on_gpu(spec),
        draft_tokens=DRAFT_CONTEXT_TOKENS if lacks_draft_cache else 0,
    )


def _chat_template(spec: ModelSpec, header: Header) -> str:
    """Return the template to use instead of the file's, or ""."""
    if template := str(spec.options.get("chat_template", "")):
        return with_hook(template) or template
    return hooked_file_template(header)


def load_command(spec: ModelSpec, path: Path, header: Header, threads: int) -> Message:
    """Return the settings from which the child process builds llama.cpp's parameters."""
    (keys, values), setup, pooling = cache_types_of(spec), spec.gpu_setup, pooling_of(spec, header)
    # An image or an input must fit in one batch, and a small batch has too few tokens for each expert.
    needs_whole_batch = pooling or spec.mmproj or header.get_int("expert_count")
    batch_tokens = batch_tokens_of(spec, header)
    if pooling:  # llama.cpp aborts while it loads an encoder whose batch does not divide among its slots
        batch_tokens += -batch_tokens % spec.max_parallel
    return {
        "do": "load",
        "path": str(path),
        "mmproj": str(projector_of(spec, path) or ""),
        "adapters": json.dumps([file.path for file in spec.adapter_files]),
        "parallel": spec.max_parallel,
        "context_tokens": spec.context_tokens,
        "cache_tokens": spec.cache_tokens,
        "checkpoints": checkpoints_of(spec, header),
        "checkpoint_spacing": checkpoint_spacing_of(spec, header),
        "grows_context": spec.grows_context,
        "is_exact": spec.is_exact,
        "batch_tokens": batch_tokens,
        "may_shrink_batch": not (needs_whole_batch or "batch_tokens" in spec.options),
        "threads": int(spec.options.get("threads", threads)),
        "chat_template": _chat_template(spec, header),
        "n_gpu_layers": int(spec.options.get("n_gpu_layers", 0 if spec.gpus == 0 else -1)) if setup is None else setup.layers,
        "planned_gpus": len(setup.devices) if setup else 0,
        "split": ",".join(map(str, setup.split if setup else ())),
        "host_override": host_override(setup.host_experts if setup else ()),
        "draft": str(draft_of(spec, path) or ""),
        "draft_tokens": int(spec.options.get("draft_tokens", 0)),
        "speculative": str(spec.options.get("speculative", "")),
        "flash_attn": str(spec.options.get("flash_attn", "auto")),
        "cache_type_k": keys,
        "cache_type_v": values,
        "pooling": pooling,
        "size_limits": json.dumps(spec.size_limits),
        # With embeddings enabled, llama.cpp crashes in a chat with an LFM2 model that has its own output layer.
        "embeds": bool(pooling) or not (header.get_int("shortconv.l_cache") and "output.weight" in header.tensor_bytes),
    }
