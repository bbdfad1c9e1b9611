"""Run each model in its own server process, launched from the `command` or `preset` (such as vLLM) in models.toml."""

from __future__ import annotations

import asyncio
import math
import secrets
import shutil
import sysconfig
import tempfile
import time
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from hashlib import sha256
from os import defpath, pathsep
from pathlib import Path
from typing import Final

import httpx

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import ModelLoadFailed
from roost.cluster.fingerprints import WEIGHTS
from roost.cluster.model_spec import GpuSetup
from roost.cluster.models.sources import hub_file
from roost.cluster.redaction import without_secrets
from roost.relay.stream_rules import CONTINUES_BY_OWNER, Continues
from roost.worker.conversations.files import SlotFolder
from roost.worker.conversations.matching import Owner
from roost.worker.engines.command.adapter_calls import AdapterCalls
from roost.worker.engines.command.command_line import (
    CommandLine,
    batch_size,
    has_managed_slots,
    host_of,
    preset_of,
    root_url_of,
    server_kind,
    sleeps,
    template_of,
    uses_store,
)
from roost.worker.engines.command.cpu_memory import cpu_fraction, visible_ram_bytes
from roost.worker.engines.command.crash_backoff import CrashBackoff
from roost.worker.engines.command.freeze_check import FreezeCheck
from roost.worker.engines.command.model import MEASURE_S, CommandModel, StartedServer
from roost.worker.engines.command.ports import reserve_port
from roost.worker.engines.command.presets import PRESETS, READ_BYTES_PER_S
from roost.worker.engines.command.server_process import ServerProcess
from roost.worker.engines.command.sleep_calls import SleepCalls
from roost.worker.engines.command.startup import wait_ready, watch_downloads
from roost.worker.engines.context import EngineContext
from roost.worker.engines.gguf.header import BadGguf, read_shape, shards_of
from roost.worker.engines.gguf.memory import ALL_LAYERS, saved_state_bytes
from roost.worker.engines.gguf.settings import FULL_WINDOWS, cache_types_of, checkpoints_of, keeps_windows_only, server_needs
from roost.worker.engines.interface import UnloadFailed
from roost.worker.engines.managed.control_api import ControlApi
from roost.worker.engines.managed.endpoints import SERVER_ENDPOINTS
from roost.worker.engines.openai.dialects import Completions
from roost.worker.engines.openai.listing import listed_model
from roost.worker.engines.openai.model import OpenAIModel
from roost.worker.engines.openai.wire import ListedModel
from roost.worker.engines.process.model_process import expected_load_s
from roost.worker.engines.process.spinning import with_short_spin
from roost.worker.engines.slots.calls import SlotCalls
from roost.worker.engines.slots.server_slots import ServerSlots
from roost.worker.engines.text import MAX_CHARACTERS_PER_TOKEN
from roost.worker.engines.upstream.connections import authorization, new_client
from roost.worker.engines.upstream.pool import ConnectionPool
from roost.worker.engines.upstream.server import Server
from roost.worker.engines.upstream.ttft_limit import TtftLimit
from roost.worker.engines.upstream.watch import ServerWatch
from roost.worker.tasks import task_scope

DEFAULT_STOP_TIMEOUT_S: Final = 10.0
DEFAULT_CHECK_TIMEOUT_S: Final = 30.0  # longer than for a remote server, because a server that counts as hung is killed
MIN_STALL_S: Final = 4 * MEASURE_S  # several samples must show that a silent server is not computing
KEY_BYTES: Final = 32
DEFAULT_MAX_ADAPTERS: Final = 32
DEFAULT_MAX_LORA_RANK: Final = 64
BATCH_ADAPTERS: Final = 8  # LoRA adapters in one batch; the server reserves GPU memory for each


class CommandEngine:
    """The engine that runs each loaded model in its own server process, such as vLLM, and stops that process on unload."""

    def __init__(self, context: EngineContext) -> None:
        self._context = context
        self._backoff = CrashBackoff()
        self._models: set[CommandModel] = set()

    def expected_load_s(self, spec: ModelSpec) -> float:
        """Add the time to read the weights to a known server's start-up time. Its reserved memory says little about its weights."""
        if (preset := PRESETS.get(spec.preset or server_kind(spec))) is None:
            return expected_load_s(spec)
        return preset.start_s + self._context.weights_bytes(spec) / READ_BYTES_PER_S

    def min_tokens(self, prompt: str) -> int:
        return len(prompt) // MAX_CHARACTERS_PER_TOKEN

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

    async def check(self, spec: ModelSpec) -> None:
        """Raise ModelLoadFailed if the server is in crash backoff, or its program, API key or model file is missing."""
        if not (spec.gpu_setup and spec.gpu_setup.is_retry) and (why := self._backoff.why_delayed(spec, time.monotonic())):
            raise ModelLoadFailed(spec.name, why)
        template = template_of(spec)
        authorization(spec, self._context.environment)
        for key, words in (("command", template.command), ("stop_command", template.stop_command)):
            if words and "{" not in words[0] and not shutil.which(words[0], path=self._environment(template)["PATH"]):
                fix = f"{preset_of(spec).install}, or set options.program to its path" if key == "command" else "give its full path"
                raise ModelLoadFailed(spec.name, f"{key}: {words[0]!r} is not an executable file or on this worker's PATH; {fix}")
        if uses_store(spec):
            await self._context.files.check(spec)

    async def load(self, spec: ModelSpec) -> CommandModel:
        """Get the model's files, start its server and wait until that is ready. A failed start leaves no process behind."""
        await self.check(spec)
        file = await self._context.files.file_of(spec) if uses_store(spec) else None
        with ExitStack() as port_lock:
            port, key = reserve_port(spec, port_lock), secrets.token_urlsafe(KEY_BYTES)
            template = template_of(spec)
            folder = self._slot_folder(spec, template, port_lock)
            line = template.filled({**self._values(spec, file, port, key), "slot_folder": str(folder and folder.path.absolute())})
            has_key = any(name == "key" for _, name in template.placeholders())
            headers = authorization(spec, self._context.environment) or ({"Authorization": f"Bearer {key}"} if has_key else {})
            server = Server.of(spec, f"{root_url_of(spec, port)}/v1#{line.served_name}")
            server = replace(server, check_timeout_s=float(spec.options.get("check_timeout_s", DEFAULT_CHECK_TIMEOUT_S)), lists_all=False)
            client = new_client(spec, server, headers)
            watch = ServerWatch(server, client, TtftLimit(), MIN_STALL_S)
            try:
                calls = None if folder is None else SlotCalls(spec.name, folder, client, server.root_url, watch)
                slots, slots_fingerprint = await self._slots(spec, file, calls)
                if slots is not None:
                    port_lock.callback(slots.close)
                process, listed = await self._start(spec, line, server, client, port_lock)
            except BaseException:
                await client.aclose()
                raise
            endpoints = SERVER_ENDPOINTS[preset_of(spec).sleep_endpoints] if sleeps(spec) else None
            sleep_calls = None if endpoints is None else SleepCalls(spec.name, endpoints, ControlApi(server, endpoints.needs, client))
            started = StartedServer(process, port, port_lock.pop_all(), FreezeCheck(server, client, watch), sleep_calls, slots=slots)
        self._context.on_context(spec, listed.context_tokens)
        fingerprint = f"engine={spec.preset or spec.engine};{WEIGHTS}={without_secrets(spec.source) or spec.name}"
        dialect = Completions(server, fingerprint, CONTINUES_BY_OWNER.get(listed.owner, Continues.NOTHING))
        pool = ConnectionPool(server.base_url, tuple((name.lower(), value) for name, value in headers.items()))
        slot_pool = None if slots is None else slots.pool(slots_fingerprint, can_export=False)  # `fingerprint` lacks the weights' hash
        batched = replace(spec, max_parallel=batch_size(spec, line))
        upstream = OpenAIModel(
            batched,
            replace(server, owner=listed.owner, kind=server_kind(spec)),
            client,
            dialect,
            slots=slot_pool,
            pool=pool,
            watch=watch,
        )
        if spec.has_adapters and (lora := preset_of(spec).adapters) is not None:
            adapter_calls = AdapterCalls(lora, ControlApi(server, lora.args, client), upstream, _max_adapters(spec))
            started = replace(started, adapter_calls=adapter_calls)
        model = CommandModel(spec, upstream, started, partial(self._context.on_memory, spec), partial(self._ended, spec, time.monotonic()))
        self._models = {known for known in self._models if known.is_open} | {model}
        return model

    def _slot_folder(self, spec: ModelSpec, template: CommandLine, held: ExitStack) -> SlotFolder | None:
        """Create the folder for `{slot_folder}`, if the command has it. `held` removes it. Raises ModelLoadFailed."""
        if not any(name == "slot_folder" for _, name in template.placeholders()):
            return None
        try:
            folder = self._context.conversations.new_folder()
        except OSError as error:
            raise ModelLoadFailed(spec.name, f"cannot create a folder for its KV caches: {error}") from error
        held.callback(folder.close)
        return folder

    async def _slots(self, spec: ModelSpec, file: Path | None, calls: SlotCalls | None) -> tuple[ServerSlots | None, str]:
        """Return the slots of a llama.cpp server whose conversations the worker saves, and the fingerprint of their KV caches."""
        if file is None or calls is None or not has_managed_slots(spec) or not self._context.conversations.budget_bytes:
            return None, ""
        try:
            header = await asyncio.to_thread(read_shape, file)
        except (OSError, BadGguf):  # the server will say what is wrong
            return None, ""
        settings = sha256(repr((spec.args, sorted(spec.options.items()), spec.max_parallel)).encode(errors="replace")).hexdigest()[:16]
        fingerprint = f"engine={spec.preset};settings={settings};{WEIGHTS}={await self._context.files.sha256_of(spec, file)}"
        store, state_bytes = self._context.conversations, partial(saved_state_bytes, header, cache_types_of(spec), checkpoints_of(spec))
        if not keeps_windows_only(spec) or FULL_WINDOWS in self._context.environment:
            store.stop_saving(Owner(spec.name, fingerprint, ""), "with --swa-full, llama.cpp restores sliding windows with gaps")
        return ServerSlots(spec.name, store, calls, count=spec.max_parallel, state_bytes=state_bytes), fingerprint

    async def _start(
        self, spec: ModelSpec, line: CommandLine, server: Server, client: httpx.AsyncClient, held: ExitStack
    ) -> tuple[ServerProcess, ListedModel]:
        log = self._context.logs.begin_run(spec.name, line.command[0])
        threads = dict.fromkeys(preset_of(spec).thread_variables, str(self._threads(spec)))
        environment = {**threads, **self._environment(line)}
        if server_kind(spec) not in ("vllm", "sglang"):  # these bind and tune their own threads
            environment = with_short_spin(environment)
        folder = None
        if spec.is_confined:  # a server takes ORG/REPO for a folder if its working folder has one of that name
            folder = held.enter_context(tempfile.TemporaryDirectory(prefix="roost-server-", ignore_cleanup_errors=True))
            line = replace(line, command=(_full_path(line.command[0], environment["PATH"]), *line.command[1:]))
        process = ServerProcess(line, environment, float(spec.options.get("stop_timeout_s", DEFAULT_STOP_TIMEOUT_S)), log, folder)
        try:
            timeout_s = float(spec.options.get("ready_timeout_s", math.inf))  # the worker's --load-timeout also applies
            async with task_scope() as tasks:
                watching = tasks.create_task(watch_downloads(process, partial(self._context.on_download, spec)))
                why = await wait_ready(process, client, httpx.URL(server.root_url), line.ready_path, timeout_s)
                watching.cancel()
            if not why:
                with suppress(ModelLoadFailed):  # the model list is optional
                    return process, await listed_model(spec, server, client)
                return process, ListedModel()
        except BaseException:
            await process.stop()
            raise
        has_exited = process.ended.done()
        before_stop = "" if has_exited else log.with_last_lines(why)  # a stop adds lines that hide the cause
        await process.stop()
        why = log.with_last_lines(why) if has_exited else before_stop
        self._backoff.crashed(spec, why, time.monotonic())
        raise ModelLoadFailed(spec.name, why)

    def _ended(self, spec: ModelSpec, ready_at: float, why_crashed: str) -> None:
        if why_crashed:
            self._backoff.crashed(spec, why_crashed, time.monotonic(), ran_s=time.monotonic() - ready_at)
        else:
            self._backoff.stopped(spec)

    def _values(self, spec: ModelSpec, file: Path | None, port: int, key: str) -> Mapping[str, str]:
        """Return the values to substitute for the placeholders, such as `{port}`, in the server's command line."""
        repository = hub_file(spec.source) if file is None and spec.source else None
        setup = spec.gpu_setup or GpuSetup()
        values = {
            "host": host_of(spec),
            "port": port,
            "name": spec.name,
            "file": file.absolute() if file else repository.repository if repository else "",
            "revision": repository.revision if repository else "main",
            "devices": ",".join(setup.devices),
            "gpus": len(setup.devices),
            "gpu_fraction": f"{setup.fraction:.6f}",
            "cpu_fraction": f"{cpu_fraction(self._context.allowed_bytes(spec), visible_ram_bytes()):.6f}",
            "gpu_layers": setup.layers or (ALL_LAYERS if setup.devices else 0),
            "gpu_split": ",".join(map(str, setup.split)),
            "max_adapters": _max_adapters(spec),
            "batch_adapters": min(BATCH_ADAPTERS, _max_adapters(spec)),
            "max_lora_rank": _max_lora_rank(spec),
            "key": key,
            "threads": self._threads(spec),
            "parallel": spec.max_parallel,
            "context": spec.context_tokens,
            "total_context": spec.context_tokens * spec.max_parallel,
        }
        return {name: str(value) for name, value in values.items()}

    def _threads(self, spec: ModelSpec) -> int:
        return int(spec.options.get("threads", self._context.threads))

    def _environment(self, line: CommandLine) -> Mapping[str, str]:
        """Build a model server's environment variables: the worker's own, except ROOST_*, plus those configured for the model."""
        inherited = {name: value for name, value in self._context.environment.items() if not name.startswith("ROOST_")}
        path = _with_folders_of(line.command[0], pathsep.join((inherited.get("PATH", defpath), sysconfig.get_path("scripts"))))
        return {**inherited, "PATH": path, "PYTHONUNBUFFERED": "1", **line.env}

    async def close(self) -> None:
        """Stop all servers, in parallel."""
        models, self._models = self._models, set()
        for result in await asyncio.gather(*(model.close() for model in models), return_exceptions=True):
            if result is not None and not isinstance(result, UnloadFailed):
                raise result


def _max_adapters(spec: ModelSpec) -> int:
    return int(spec.options.get("max_adapters", DEFAULT_MAX_ADAPTERS))


def _max_lora_rank(spec: ModelSpec) -> int:
    """Return `options.max_lora_rank`, rounded up to a value that the server accepts."""
    wanted, lora = int(spec.options.get("max_lora_rank", DEFAULT_MAX_LORA_RANK)), preset_of(spec).adapters
    return next((rank for rank in (lora.ranks if lora else ()) if rank >= wanted), wanted)


def _full_path(program: str, path: str) -> str:
    return str(Path(shutil.which(program, path=path) or program).absolute())


def _with_folders_of(program: str, path: str) -> str:
    """Add a program's folder to the search path `path`, because servers run the tools that are installed beside them, such as ninja.

    The folder of a virtual or conda environment comes first, as if it were activated. A link, as pipx makes, is followed.
    """
    folders = path.split(pathsep)
    if found := shutil.which(program, path=path):
        for folder in (Path(found).resolve().parent, Path(found).absolute().parent):
            is_environment = any((folder.parent / name).exists() for name in ("pyvenv.cfg", "conda-meta"))
            folders.insert(0 if is_environment else len(folders), str(folder))
    return pathsep.join(dict.fromkeys(folders))


def create(context: EngineContext) -> CommandEngine:
    """Create the engine that launches one server process per model."""
    return CommandEngine(context)
