"""Start a model's server and wait until it is ready. It gets the speedups that it can use, less any that make its start fail."""

import asyncio
import math
import secrets
import signal
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import ModelLoadFailed
from roost.infra.http.client import HttpClient
from roost.infra.telemetry.logs import get_logger
from roost.worker.core.timings import SpareUse
from roost.worker.engines.command.command_line import CommandLine, can_use_plugin, preset_of, sleeps, template_of
from roost.worker.engines.command.crash_backoff import settings_of
from roost.worker.engines.command.launch import Launch, fraction_text, launch_of, placeholder_values
from roost.worker.engines.command.server_process import ServerProcess
from roost.worker.engines.command.speedups import Speedup, SpeedupSuspect, suspect_of, without
from roost.worker.engines.command.startup import unless_stalled, wait_ready, watch_downloads, watch_work
from roost.worker.engines.command.vllm.cache_scope import CacheUnfit, scope_of
from roost.worker.engines.command.vllm.cache_server import NO_USAGE_REPORTS
from roost.worker.engines.command.vllm.cache_servers import CacheServers
from roost.worker.engines.command.vllm.spare_child import KEY
from roost.worker.engines.command.vllm.spares import Spares, without_key
from roost.worker.engines.context import EngineContext
from roost.worker.engines.logs import ModelLog
from roost.worker.engines.upstream.server import Server
from roost.worker.tasks import task_scope

log = get_logger()


@dataclass(frozen=True, slots=True)
class ReadyServer:
    """A server that has passed its readiness probe. `cache_scope` separates its KV caches in LMCache, and is "" without that."""

    process: ServerProcess
    speedups: tuple[Speedup, ...] = ()
    spare_use: SpareUse | None = None
    cache_scope: str = ""


@dataclass(frozen=True, slots=True)
class ServerStartRequest:
    """A server to start. `client` reaches it at `server`. `held` takes what must be released after the server has ended."""

    spec: ModelSpec
    line: CommandLine
    client: HttpClient
    server: Server
    held: ExitStack
    launcher: Sequence[str] = ()


class _AttemptClock:
    """Times one attempt to start a server. `on_discount` gets the seconds that are not part of a load time, such as those of a download."""

    def __init__(self, on_discount: Callable[[float], None]) -> None:
        self._on_discount = on_discount
        self._began_at = time.monotonic()

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._began_at

    def discount(self, seconds: float) -> None:
        self._began_at += seconds
        self._on_discount(seconds)


def is_own_vllm(spec: ModelSpec) -> bool:
    """Return whether the entry runs the `vllm` preset's own command, outside a container."""
    return spec.preset == "vllm" and not (spec.base or spec.command or spec.stop_command)


class ServerStarter:
    """Starts the servers of the `command` engine. `spares` and `cache` are None if the worker does without them."""

    def __init__(self, context: EngineContext) -> None:
        self.spares = Spares() if context.uses_spare else None
        self.cache = CacheServers(context.lmcache_bytes) if context.lmcache_bytes else None
        self._context = context
        self._lacks: dict[str, tuple[object, set[Speedup]]] = {}  # what each model must do without, while it has these settings
        self._sleep_in_doubt: set[str] = set()  # models whose last start worked only without sleep, for no stated reason
        self._logged: dict[str, str] = {}  # why each model cannot use LMCache

    def forget_failures(self) -> None:
        self._lacks.clear()
        self._sleep_in_doubt.clear()
        if self.spares is not None:
            self.spares.forget_failures()
        if self.cache is not None:
            self.cache.forget_failures()

    def spare_launch(self, spec: ModelSpec) -> Launch:
        """Return the launch of a spare for a vLLM model whose GPUs are chosen."""
        return without_key(self._launch(spec, template_of(spec).filled(placeholder_values(spec, self._context, None, 0, ""))))

    def speedups_for(self, spec: ModelSpec) -> list[Speedup]:
        """Return what the model's next start will try."""
        offered = {
            Speedup.SPARE: is_own_vllm(spec) and self.spares is not None,
            Speedup.LMCACHE: is_own_vllm(spec) and self.cache is not None,
            Speedup.WEIGHTS_FILE: can_use_plugin(spec) and self._context.sleep_folder is not None,
            Speedup.SLEEP: sleeps(spec) and not spec.command,  # an entry's own command has the flags itself
        }
        return without([speedup for speedup in Speedup if offered[speedup]], *self._lacked_by(spec))

    def _blame(self, spec: ModelSpec, suspect: SpeedupSuspect, why: str) -> None:
        """Act on a start that has failed with a speedup, and succeeded without it.

        That may be chance, as when the hub was down. Every swap would then cost a start, so sleep gets a second trial.
        """
        if suspect.speedup is Speedup.SLEEP and not suspect.is_named and spec.name not in self._sleep_in_doubt:
            self._sleep_in_doubt.add(spec.name)
            log.warning("server_starts_without", model=spec.name, without=suspect.speedup.value, why=why, until="its next start")
        else:
            self._disable(spec, suspect.speedup, why)

    def _disable(self, spec: ModelSpec, speedup: Speedup, why: str) -> None:
        """Start the model without `speedup` from now on."""
        self._lacks[spec.name] = settings_of(spec), {speedup, *self._lacked_by(spec)}
        until = "its settings change or models are reloaded"
        log.warning("server_starts_without", model=spec.name, without=speedup.value, why=why, until=until)

    def crashed_unused(self, spec: ModelSpec, server: ReadyServer, why: str) -> None:
        """Start the model without a speedup from now on, if one may have made its server crash before its first response."""
        suspect = self._suspect(spec, server)
        was_killed = server.process.exit_code == -signal.SIGKILL  # as a sleeper is when RAM runs out
        if suspect is not None and not (was_killed and suspect.speedup is Speedup.SLEEP):
            self._disable(spec, suspect.speedup, f"it crashed before its first response: {why}")

    def _lacked_by(self, spec: ModelSpec) -> set[Speedup]:
        settings, speedups = self._lacks.get(spec.name, (None, set()))
        return speedups if settings == settings_of(spec) else set()

    async def start(self, request: ServerStartRequest) -> ReadyServer:
        """Start the server. A failed start leaves no process behind. Raises ModelLoadFailed, OSError."""
        spec, speedups = request.spec, self.speedups_for(request.spec)
        blamed: list[tuple[SpeedupSuspect, str]] = []
        attempted = request
        while True:
            clock = _AttemptClock(partial(self._context.on_download, spec))
            ready, why = await self._attempt(attempted, speedups, clock)
            if not why:
                if Speedup.SLEEP in ready.speedups:
                    self._sleep_in_doubt.discard(spec.name)
                for each, cause in blamed:
                    self._blame(spec, each, cause)
                return ready
            if self.cache is not None and Speedup.LMCACHE in ready.speedups and await self.cache.move_if_refused(spec.name):
                log.info("server_start_retried", model=spec.name, why="its block size needs another LMCache server")
                clock.discount(clock.elapsed_s)
                continue
            if (suspect := self._suspect(spec, ready)) is None:
                raise ModelLoadFailed(spec.name, why)
            blamed = [*((each, cause) for each, cause in blamed if each.is_named), (suspect, why)]
            speedups = without(ready.speedups, suspect.speedup)
            log.info("server_start_retried", model=spec.name, without=suspect.speedup.value)
            attempted = await self._with_retry_fraction(request)
            clock.discount(clock.elapsed_s)

    async def _with_retry_fraction(self, request: ServerStartRequest) -> ServerStartRequest:
        spec, line = request.spec, request.line
        if spec.gpu_setup is None or self._context.retry_fraction is None:
            return request
        old, new = fraction_text(spec.gpu_setup.fraction), fraction_text(await self._context.retry_fraction(spec))
        return replace(request, line=replace(line, command=tuple(word.replace(old, new) for word in line.command)))

    def _suspect(self, spec: ModelSpec, server: ReadyServer) -> SpeedupSuspect | None:
        output = self._context.logs.get(spec.as_replica)
        lines = [] if output is None else output.of_last_run()
        is_last_size = spec.gpu_setup is not None and spec.gpu_setup.is_retry
        return suspect_of(server.speedups, lines, server.process.exit_code, is_last_size=is_last_size)

    def _launch(self, spec: ModelSpec, line: CommandLine) -> Launch:
        launch = launch_of(spec, line, self._context)
        if self.cache is not None and is_own_vllm(spec):  # its connector reports usage too
            return replace(launch, environment={**launch.environment, **NO_USAGE_REPORTS})
        return launch

    async def _attempt(self, request: ServerStartRequest, speedups: Sequence[Speedup], clock: _AttemptClock) -> tuple[ReadyServer, str]:
        """Start the server with those of `speedups` that are available. If that fails, stop it again and also return why."""
        spec, launch = request.spec, self._launch(request.spec, request.line)
        arguments = _with_sleep_flags(spec, request.line.command[1:], speedups)
        if request.server.socket_path:  # an earlier attempt may have left it behind
            Path(request.server.socket_path).unlink(missing_ok=True)  # noqa: ASYNC240
        connector, scope, spare = tuple[str, ...](), "", None
        if self.cache is not None and Speedup.LMCACHE in speedups and (scope := await self._scope(spec)):
            connector = await self.cache.server_for(spec.name).connector_arguments(launch)
            arguments = (*arguments, *_cap_beside_lmcache(spec))
            clock.discount(clock.elapsed_s)
        began_at = time.monotonic()
        if self.spares is not None and Speedup.SPARE in speedups and (spare := await self.spares.take(without_key(launch))) is None:
            clock.discount(clock.elapsed_s)
        origin = "" if spare is None else _origin_of(spare.use_by(began_at))
        output = self._context.logs.begin_run(spec.as_replica, request.line.command[0] + origin)
        if spare is None:
            ready = ReadyServer(launch.start((*arguments, *connector), output, request.held, launcher=request.launcher))
        else:
            request.held.enter_context(spare.held)
            ready = ReadyServer(spare.process, (Speedup.SPARE,), spare.use_by(began_at))
        _entrust_socket(ready.process, request.server)
        if connector:
            ready = replace(ready, speedups=(*ready.speedups, Speedup.LMCACHE))
        for_sleep = without(speedups, Speedup.SPARE, Speedup.LMCACHE)
        ready = replace(ready, speedups=(*ready.speedups, *for_sleep))
        try:
            if spare is not None:
                await spare.serve((*arguments, *connector), launch.environment[KEY], output)
            why = await self._wait_ready(request, ready, clock, output)
            if connector and not why:  # the server may have downloaded other weights meanwhile
                ready = replace(ready, cache_scope=scope if scope == await self._scope(spec) else secrets.token_hex())
        except BaseException:
            await ready.process.stop()
            raise
        if not why:
            return ready, ""
        has_exited = ready.process.ended.done()
        before_stop = "" if has_exited else output.with_last_lines(why)  # a stop adds lines that hide the cause
        await ready.process.stop()
        return ready, output.with_last_lines(why) if has_exited else before_stop

    async def _scope(self, spec: ModelSpec) -> str:
        """Return the model's scope in LMCache, or "" if it must not use that."""
        try:
            return await asyncio.to_thread(lambda: scope_of(spec, self._context.weight_files(spec)))
        except CacheUnfit as unfit:
            if self._logged.get(spec.name) != str(unfit):
                self._logged[spec.name] = str(unfit)
                log.info("lmcache_skipped", model=spec.name, why=str(unfit))
            return ""

    async def _wait_ready(self, request: ServerStartRequest, server: ReadyServer, clock: _AttemptClock, output: ModelLog) -> str:
        """Return why the server has not become ready, or "". One with a spare or LMCache, which may hang, gives up early."""
        timeout_s = float(request.spec.options.get("ready_timeout_s", math.inf))  # the worker's --load-timeout also applies
        limit_s = self._context.trial_timeout_s(request.spec)
        async with task_scope() as tasks:
            on_idle = partial(self._context.on_idle_start, request.spec)
            watching = [
                tasks.create_task(watch_downloads(server.process, clock.discount)),
                tasks.create_task(watch_work(request.spec, server.process, output, on_idle)),
            ]
            probing = wait_ready(server.process, request.client, request.server, request.line.ready_path, timeout_s)
            is_trial = bool(without(server.speedups, Speedup.SLEEP))
            why = await (unless_stalled(server.process, probing, lambda: clock.elapsed_s > limit_s) if is_trial else probing)
            for task in watching:
                task.cancel()
        return why

    async def close(self) -> None:
        """End the idle spare and the LMCache server."""
        if self.spares is not None:
            await self.spares.drop()
        if self.cache is not None:
            await self.cache.close()


def _entrust_socket(process: ServerProcess, server: Server) -> None:
    """Have the folder of a server's socket removed even if the worker is killed."""
    if server.socket_path:
        process.remove_if_orphaned(Path(server.socket_path).parent)


def _with_sleep_flags(spec: ModelSpec, arguments: Sequence[str], speedups: Sequence[Speedup]) -> tuple[str, ...]:
    """Return a server's arguments with the plug-in's flags, or without the preset's flags for sleep, as `speedups` say."""
    words = list(arguments)
    if Speedup.WEIGHTS_FILE in speedups:
        words += preset_of(spec).plugin_args.split()
    elif Speedup.SLEEP not in speedups and sleeps(spec) and not spec.command:
        for flag in preset_of(spec).sleep_args.split():
            words.remove(flag)
    return tuple(words)


def _cap_beside_lmcache(spec: ModelSpec) -> tuple[str, ...]:
    """Return the arguments that leave GPU memory for LMCache's buffers, which an uncapped vLLM does not measure."""
    setup = spec.gpu_setup
    return ("--gpu-memory-utilization", str(setup.fraction)) if setup is not None and setup.is_uncapped else ()


def _origin_of(use: SpareUse) -> str:
    return " from a spare" if use.ahead_s else " from a new spare"
