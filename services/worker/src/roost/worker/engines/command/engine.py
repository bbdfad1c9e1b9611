"""Run each model in its own server process, launched from the `command` or `preset` (such as vLLM) in models.toml."""

import asyncio
import shutil
import sys
import time
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import ModelLoadFailed
from roost.cluster.fingerprints import WEIGHTS
from roost.cluster.redaction import without_secrets
from roost.infra.gguf.header import BadGguf, Header, read_header, read_shape, shards_of
from roost.infra.telemetry.logs import get_logger
from roost.worker.checksums import short_digest
from roost.worker.conversations.files import SlotFolder
from roost.worker.conversations.matching import Owner
from roost.worker.engines.command.adapter_calls import AdapterCalls
from roost.worker.engines.command.address import reserve_address
from roost.worker.engines.command.command_line import (
    CommandLine,
    batch_size,
    has_managed_slots,
    preset_of,
    server_kind,
    sleeps,
    template_of,
    uses_store,
)
from roost.worker.engines.command.config_file import config_path, read_config
from roost.worker.engines.command.crash_backoff import CrashBackoff
from roost.worker.engines.command.freeze_check import FreezeCheck
from roost.worker.engines.command.launch import environment_of, max_adapters, placeholder_values, with_chat_template
from roost.worker.engines.command.model import MEASURE_S, CommandModel, StartedServer
from roost.worker.engines.command.parking.calls import CheckpointCalls
from roost.worker.engines.command.parking.server_parking import ParkingSupport, ServerParking, parking_support
from roost.worker.engines.command.presets import PRESETS, READ_BYTES_PER_S
from roost.worker.engines.command.sleep.failed_steps import FailedSteps
from roost.worker.engines.command.sleep.server_sleep import ServerSleep, server_version
from roost.worker.engines.command.sleep.weights_file import WeightsFiles
from roost.worker.engines.command.speedups import Speedup
from roost.worker.engines.command.starter import ReadyServer, ServerStarter, ServerStartRequest
from roost.worker.engines.context import EngineContext
from roost.worker.engines.gguf.memory import CONTEXT_STEP, mtp_token_bytes, saved_state_bytes
from roost.worker.engines.gguf.settings import (
    FULL_WINDOWS,
    batch_tokens_of,
    cache_types_of,
    checkpoint_tokens_of,
    checkpoints_of,
    keeps_windows_only,
    mtp_tokens_of,
    server_needs,
)
from roost.worker.engines.interface import UnloadFailed
from roost.worker.engines.managed.control_api import ControlApi, ControlError
from roost.worker.engines.managed.endpoints import SERVER_ENDPOINTS
from roost.worker.engines.openai.listing import ListedModel, listed_model
from roost.worker.engines.openai.model import OpenAIModel
from roost.worker.engines.process.model_process import expected_load_s
from roost.worker.engines.slots.calls import SlotCalls, lend_through_proc
from roost.worker.engines.slots.exact_prompt import hooked_file_template
from roost.worker.engines.slots.pool import AdapterSlots
from roost.worker.engines.slots.server_slots import ServerSlots
from roost.worker.engines.upstream.connections import authorization, new_client
from roost.worker.engines.upstream.pool import ConnectionPool
from roost.worker.engines.upstream.server import ServerKind, TtftLimit
from roost.worker.engines.upstream.watch import ServerWatch
from roost.worker.kvcache.layout import SlotLayout

DEFAULT_CHECK_TIMEOUT_S: Final = 30.0  # longer than for a remote server, because a server that counts as hung is killed
MIN_STALL_S: Final = 4 * MEASURE_S  # several samples must show that a silent server is not computing

log = get_logger()


async def _config_args(spec: ModelSpec) -> list[str]:
    return await asyncio.to_thread(read_config, spec) if config_path(spec) else []


def _batch_s(spec: ModelSpec, slots: ServerSlots | None) -> float:
    return 0.0 if slots is None else slots.token_s * batch_tokens_of(spec)


def _slot_layout(spec: ModelSpec, header: Header, listed_context: int) -> SlotLayout:
    """Describe a llama.cpp server's slots. `listed_context` is what it says that each can hold, or 0."""
    server_context = listed_context or spec.context_tokens
    context = min(server_context, spec.context_tokens)
    capacity, context_limit, parts = spec.cache_tokens, max(context, spec.context_limit), 1
    if not capacity:  # the entry may have set the server's context itself
        context = server_context
        capacity = context * spec.max_parallel
        context_limit = max(context, spec.context_limit) if spec.grows_context else context
    elif server_context * spec.max_parallel <= capacity + spec.max_parallel * CONTEXT_STEP and context < spec.context_tokens:
        capacity = context * spec.max_parallel  # a build that cannot share its cache divides it
        parts = spec.max_parallel
    head_bytes = mtp_token_bytes(header) if mtp_tokens_of(spec) else 0
    state_bytes = partial(saved_state_bytes, header, cache_types_of(spec), checkpoints_of(spec), draft_token_bytes=head_bytes)
    return SlotLayout(
        spec.max_parallel,
        capacity,
        context,
        context_limit,
        state_bytes,
        server_context=server_context if server_context > context else 0,
        parts=parts,
        checkpoint_tokens=checkpoint_tokens_of(spec, header),
        is_on_gpu=bool(spec.gpu_setup and spec.gpu_setup.devices),
    )


class CommandEngine:
    """The engine that runs each loaded model in its own server process, such as vLLM, and stops that process on unload."""

    def __init__(self, context: EngineContext) -> None:
        self.starter = ServerStarter(context)
        self._context = context
        self._backoff = CrashBackoff()
        self._checkpoints = CheckpointCalls(context.environment)
        record_name = f"failed-{short_digest(context.node_id.encode())}.json"  # workers may share the folder
        self._failed_steps = FailedSteps(context.sleep_folder and context.sleep_folder / record_name)
        self._models: set[CommandModel] = set()

    def expected_load_s(self, spec: ModelSpec) -> float:
        """Add the time to read the weights to a known server's start-up time. Its reserved memory says little about its weights."""
        if (preset := PRESETS.get(spec.preset or server_kind(spec))) is None:
            return expected_load_s(spec)
        start_s = 0.0 if spec.base else preset.start_s  # an adapter is loaded into a running server
        return start_s + self._context.weights_bytes(spec) / READ_BYTES_PER_S

    async def supports_chat(self, spec: ModelSpec) -> bool:
        del spec
        return True

    def estimate_bytes(self, spec: ModelSpec) -> int:
        """Estimate the server's memory from the model's files, or return 0 if they are not on disk. Blocks."""
        with suppress(OSError, BadGguf):
            if uses_store(spec) and (path := self._context.files.existing_file(spec)) is not None:
                size_bytes = sum(part.stat().st_size for part in shards_of(path))
                if not preset_of(spec).needs_gguf:
                    return size_bytes
                return server_needs(spec, read_shape(path), size_bytes).total(spec.max_parallel)
        return 0

    def forget_failures(self) -> None:
        self._backoff.clear()
        self._failed_steps.clear()
        self.starter.forget_failures()

    async def check(self, spec: ModelSpec) -> None:
        """Raise ModelLoadFailed if the server is in crash backoff, has a wrong config, or lacks its program, API key or files."""
        if not (spec.gpu_setup and spec.gpu_setup.is_retry) and (why := self._backoff.why_delayed(spec, time.monotonic())):
            raise ModelLoadFailed(spec.name, why)
        await _config_args(spec)
        template = template_of(spec)
        authorization(spec, self._context.environment)
        path = environment_of(spec, template, self._context)["PATH"]
        for key, words in (("command", template.command), ("stop_command", template.stop_command)):
            if words and "{" not in words[0] and not shutil.which(words[0], path=path):
                fix = f"{preset_of(spec).install}, or set options.program to its path" if key == "command" else "give its full path"
                raise ModelLoadFailed(spec.name, f"{key}: {words[0]!r} is not an executable file or on this worker's PATH; {fix}")
        if uses_store(spec):
            await self._context.files.check(spec)

    async def load(self, spec: ModelSpec) -> CommandModel:
        """Get the model's files, start its server and wait until that is ready. A failed start leaves no process behind."""
        await self.check(spec)
        file = await self._context.files.file_of(spec) if uses_store(spec) else None
        config_args = await _config_args(spec)
        with ExitStack() as port_lock:
            template = template_of(spec)
            address = reserve_address(spec, template, self._context.environment, port_lock, config_args)
            folder = self._slot_folder(spec, template, port_lock)
            values = placeholder_values(spec, self._context, file, address.port, address.key)
            line = template.filled(values | {"socket": address.socket_path, "slot_folder": str(folder and folder.path.absolute())})
            headers = {"Authorization": f"Bearer {address.key}"}
            server = address.server(spec, line.served_name)
            server = replace(server, check_timeout_s=float(spec.options.get("check_timeout_s", DEFAULT_CHECK_TIMEOUT_S)), lists_all=False)
            client = new_client(spec, server, headers)
            watch = ServerWatch(server, client, TtftLimit(), MIN_STALL_S)
            try:
                header, slots_fingerprint = (None, "") if folder is None else await self._slot_facts(spec, file)
                if header is not None:
                    line = with_chat_template(spec, line, hooked_file_template(header), self._context)
                support = await asyncio.to_thread(parking_support, spec, environment_of(spec, line, self._context))
                request = ServerStartRequest(spec, line, client, server, port_lock, address.launcher(spec))
                ready, listed = await self._start(request)
                sleep = await self._sleep_of(request, ready)
            except BaseException:
                await client.aclose()
                raise
            slots = None
            if folder is not None and header is not None:
                calls = SlotCalls(spec.name, folder, client, server.root_url, watch, lend_through_proc if sys.platform == "linux" else None)
                slots = ServerSlots(spec.as_replica, self._context.conversations, calls, _slot_layout(spec, header, listed.context_tokens))
                port_lock.callback(slots.close)
                slots_fingerprint = await self._with_build(spec, slots_fingerprint, calls, ready)
            is_llama_cpp = ServerKind.of(spec, replace(server, owner=listed.owner)) is ServerKind.LLAMA_CPP
            batch_s = partial(_batch_s, spec, slots) if is_llama_cpp else None
            freeze_check = FreezeCheck(server, client, watch, batch_s)
            started = StartedServer(
                ready.process,
                address,
                port_lock.pop_all(),
                freeze_check,
                self._parking(spec, ready, support, sleep),
                sleep,
                slots=slots,
                spare_use=ready.spare_use,
            )
        self._context.on_context(spec, listed.context_tokens)
        self._context.on_cache_kept(spec, bool(ready.cache_scope))
        fingerprint = f"engine={spec.preset or spec.engine};{WEIGHTS}={without_secrets(spec.source) or spec.name}"
        shares_cores = slots is not None and not slots.layout.is_on_gpu
        pool = ConnectionPool(client, server.base_url, shares_cores=shares_cores)
        # `fingerprint` lacks the weights' hash, so no KV cache is exported.
        slot_pool = None if slots is None else AdapterSlots(slots, slots_fingerprint, can_export=False)
        batched = replace(spec, max_parallel=batch_size(spec, line))
        upstream = OpenAIModel(
            batched,
            replace(server, owner=listed.owner, kind=server_kind(spec), cache_scope=ready.cache_scope),
            client,
            fingerprint,
            slots=slot_pool,
            pool=pool,
            watch=watch,
        )
        if spec.has_adapters and (lora := preset_of(spec).adapters) is not None:
            adapter_calls = AdapterCalls(lora, ControlApi(server, lora.args, client), upstream, max_adapters(spec))
            started = replace(started, adapter_calls=adapter_calls)
        on_end = partial(self._ended, spec, ready, time.monotonic())
        model = CommandModel(spec, upstream, started, partial(self._context.on_memory, spec), on_end)
        self._models = {known for known in self._models if known.is_open} | {model}
        return model

    async def _sleep_of(self, request: ServerStartRequest, ready: ReadyServer) -> ServerSleep | None:
        """Prepare the sleeps of a server that has had no request yet. Return None if it cannot sleep."""
        spec, folder = request.spec, self._context.sleep_folder
        if not (Speedup.SLEEP in ready.speedups or (spec.command and sleeps(spec))):
            return None
        endpoints, files = SERVER_ENDPOINTS[preset_of(spec).sleep_endpoints], None
        api = ControlApi(request.server, endpoints.needs, request.client)
        try:
            if endpoints.query is not None:  # a wrapper script may have dropped the variable that adds the routes
                await api.query(endpoints.query)
            failed = self._failed_steps.of(spec, await server_version(api))
            if Speedup.WEIGHTS_FILE in ready.speedups and folder is not None:
                files = WeightsFiles(spec.name, api, ready.process, folder / "weights")
                await files.open()
        except ControlError as error:
            log.warning("server_cannot_sleep", model=spec.name, why=str(error))
            return None
        except BaseException:
            await ready.process.stop()
            raise
        return ServerSleep(endpoints, api, failed, files, keeps_connector=Speedup.LMCACHE in ready.speedups)

    def _parking(self, spec: ModelSpec, ready: ReadyServer, support: ParkingSupport, sleep: ServerSleep | None) -> ServerParking:
        failed = self._failed_steps.of(spec, "") if sleep is None else sleep.failed
        if Speedup.LMCACHE in ready.speedups:
            support = ParkingSupport("it shares GPU memory with LMCache")
        return ServerParking(spec, ready.process, self._checkpoints, support, failed)

    def _slot_folder(self, spec: ModelSpec, template: CommandLine, held: ExitStack) -> SlotFolder | None:
        """Create the folder for `{slot_folder}`, if the command has it. `held` removes it. Raises ModelLoadFailed."""
        if not template.uses("slot_folder"):
            return None
        try:
            folder = self._context.conversations.new_folder()
        except OSError as error:
            raise ModelLoadFailed(spec.name, f"cannot create a folder for its KV caches: {error}") from error
        held.callback(folder.close)
        return folder

    async def _slot_facts(self, spec: ModelSpec, file: Path | None) -> tuple[Header | None, str]:
        """Return the model's header and the fingerprint of its KV caches, if the worker chooses the slots of its llama.cpp server."""
        store = self._context.conversations
        if file is None or not has_managed_slots(spec) or not (store.budget_bytes or spec.cache_tokens):
            return None, ""
        try:
            header = await asyncio.to_thread(read_header, file)
        except OSError, BadGguf:  # the server will say what is wrong
            return None, ""
        if not store.budget_bytes:
            return header, f"engine={spec.preset}"
        streams = "shared" if spec.cache_tokens else spec.max_parallel
        inherited = sorted(each for each in self._context.environment.items() if each[0].startswith("LLAMA_ARG_"))
        settings = sha256(repr((spec.args, sorted(spec.options.items()), streams, inherited)).encode(errors="replace")).hexdigest()[:16]
        return header, f"engine={spec.preset};settings={settings};{WEIGHTS}={await self._context.files.weights_id(spec, file)}"

    async def _with_build(self, spec: ModelSpec, fingerprint: str, calls: SlotCalls, ready: ReadyServer) -> str:
        """Add the server's build to the fingerprint of its KV caches. Stop saving them if it could not restore them."""
        store = self._context.conversations
        if not store.budget_bytes:
            return fingerprint
        try:
            fingerprint = f"{fingerprint};build={await calls.read_build()}"
        except BaseException:
            await ready.process.stop()
            raise
        if not keeps_windows_only(spec) or FULL_WINDOWS in self._context.environment:
            store.stop_saving(Owner(spec.name, fingerprint, ""), "with --swa-full, llama.cpp restores sliding windows with gaps")
        return fingerprint

    async def _start(self, request: ServerStartRequest) -> tuple[ReadyServer, ListedModel]:
        try:
            ready = await self.starter.start(request)
        except ModelLoadFailed as error:
            self._backoff.crashed(request.spec, error.why, time.monotonic())
            raise
        try:
            return ready, await listed_model(request.spec, request.server, request.client)
        except ModelLoadFailed:  # the model list is optional
            return ready, ListedModel()
        except BaseException:
            await ready.process.stop()
            raise

    def _ended(self, spec: ModelSpec, ready: ReadyServer, ready_at: float, why_crashed: str, has_served: bool) -> None:  # noqa: FBT001
        if why_crashed and not has_served:
            self.starter.crashed_unused(spec, ready, why_crashed)
        if why_crashed:
            self._backoff.crashed(spec, why_crashed, time.monotonic(), ran_s=time.monotonic() - ready_at, has_served=has_served)
        else:
            self._backoff.stopped(spec)

    async def close(self) -> None:
        """Stop all servers, in parallel."""
        models, self._models = self._models, set()
        results = await asyncio.gather(*(model.close() for model in models), return_exceptions=True)
        await self.starter.close()
        await self._checkpoints.close()
        for result in results:
            if result is not None and not isinstance(result, UnloadFailed):
                raise result


def create(context: EngineContext) -> CommandEngine:
    """Create the engine that launches one server process per model."""
    return CommandEngine(context)
