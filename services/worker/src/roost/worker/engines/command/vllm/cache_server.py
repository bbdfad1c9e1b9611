"""Run an LMCache server on private sockets, which keeps the KV caches of vLLM's conversations in RAM while their models are swapped out."""

import asyncio
import json
import re
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from roost.infra.http.client import HttpClient
from roost.infra.telemetry.logs import get_logger
from roost.worker.engines.command.crash_backoff import FIRST_DELAY_S, MAX_DELAY_S, STABLE_S
from roost.worker.engines.command.launch import DEFAULT_STOP_TIMEOUT_S, Launch
from roost.worker.engines.command.python_site import sitecustomize
from roost.worker.engines.command.startup import wait_ready
from roost.worker.engines.command.vllm.spares import IMPORT_TIMEOUT_S, in_vllm_python
from roost.worker.engines.logs import ModelLog
from roost.worker.engines.socket_folder import SOCKET_NAME, new_socket_folder
from roost.worker.engines.upstream.server import SOCKET_URL, Server

CONNECTOR_FLAG: Final = "--kv-transfer-config"
OVERHEAD_BYTES: Final = 500_000_000  # of the server, beside its cache
MIN_LMCACHE_BYTES: Final = OVERHEAD_BYTES + 100_000_000
CHUNK_TOKENS: Final = 64  # only whole chunks are reused. The first vLLM raises this to a multiple of its block size
HEARTBEAT_S: Final = 2.0  # vLLM stops waiting for a dead server within twice this
CALL_TIMEOUT_S: Final = 20.0  # of vLLM's calls to the server
HUNG_S: Final = 60.0
HEALTH: Final = "/healthcheck"
HEALTH_TIMEOUT_S: Final = 5.0
# It serves every model, so it gets none of one model's variables.
_INHERITED: Final = ("PATH", "HOME", "TMPDIR", "LANG", "LD_LIBRARY_PATH", "PYTHONPATH", "PYTHONUNBUFFERED", "VIRTUAL_ENV", "CONDA_PREFIX")
_ENVIRONMENT: Final = {"CUDA_VISIBLE_DEVICES": "-1", "HIP_VISIBLE_DEVICES": "-1"}
NO_USAGE_REPORTS: Final = {"LMCACHE_TRACK_USAGE": "false"}
CACHE_SOCKET: Final = "cache"  # LMCache appends a colon and the port to this name
CACHE_PORT: Final = 1
# Undoes what a wrapper script has exported, and keeps the working folder out of the module path. LMCache has no authentication, and its
# server binds only TCP addresses. So it gets paths as hosts, which are turned into Unix sockets here; otherwise it would fail to bind.
_MAIN: Final = """import json, os, runpy, sys
os.environ.clear(); os.environ.update(json.loads(sys.argv.pop(1))); sys.path[:] = filter(None, sys.path)
runpy.run_path(sys.argv.pop(1))["accept_socket_as_host"]()
import zmq; bind = zmq.Socket.bind; zmq.Socket.bind = lambda self, url: bind(self, url.replace("tcp:///", "ipc:///"))
from lmcache.cli.main import main; main()"""

_REFUSAL: Final = re.compile(r"chunk size (\d+) must be a multiple of required chunk alignment (\d+)")

log = get_logger()


class CacheServer:
    """Starts the server from the environment of the first vLLM that has LMCache, and restarts it. It takes `size_bytes` of RAM in all."""

    def __init__(self, size_bytes: int, chunk_tokens: int = CHUNK_TOKENS) -> None:
        self.chunk_tokens = chunk_tokens
        self._size_bytes = size_bytes
        self._output, self._lines_read = ModelLog(), 0
        self._resized = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._folder: Path | None = None  # of its sockets, while it is up
        self._has_settled = asyncio.Event()  # it is not starting
        self._failed: set[tuple[str, str]] = set()

    def start(self, vllm: Launch) -> None:
        """Start the server, unless it runs or this program has failed to start it."""
        program = vllm.installation
        if (self._task is None or self._task.done()) and program not in self._failed:
            inherited = {name: vllm.environment[name] for name in _INHERITED if name in vllm.environment}
            launch = Launch(vllm.program, inherited | _ENVIRONMENT | NO_USAGE_REPORTS, DEFAULT_STOP_TIMEOUT_S, is_confined=False)
            self._has_settled.clear()
            self._task = asyncio.create_task(self._run(launch, program), name="LMCache")

    async def connector_arguments(self, vllm: Launch) -> tuple[str, ...]:
        """Wait for a start that is under way. Return the arguments that connect a vLLM to the server, or none if that is down."""
        self.start(vllm)
        await self._has_settled.wait()
        if self._folder is None:
            return ()
        # With "engine_driven", vLLM copies through RAM. The server would otherwise map vLLM's GPU memory, and keep it after a crash.
        settings: dict[str, object] = {"host": f"ipc://{self._folder / CACHE_SOCKET}", "port": CACHE_PORT}
        settings |= {"mp_transfer_mode": "engine_driven", "save_decode_cache": True}
        settings |= {"heartbeat_interval": HEARTBEAT_S, "mq_timeout": CALL_TIMEOUT_S}
        connector = {
            "kv_connector": "LMCacheMPConnector",
            "kv_connector_module_path": "lmcache.integration.vllm.lmcache_mp_connector",
            "kv_role": "kv_both",
            "kv_load_failure_policy": "recompute",
            "kv_connector_extra_config": {f"lmcache.mp.{name}": value for name, value in settings.items()},
        }
        return CONNECTOR_FLAG, json.dumps(connector)

    def take_refusal(self) -> int:
        """Return the block size of the last model that the server has refused since the previous call, or 0.

        The refusal also shows which chunk size the first model has chosen. A restart then keeps that.
        """
        refusals = _REFUSAL.findall(" ".join(self._output.since(self._lines_read)))
        self._lines_read = self._output.count
        if not refusals:
            return 0
        self.chunk_tokens, block_tokens = map(int, refusals[-1])
        return block_tokens

    async def resize(self, size_bytes: int) -> None:
        """Restart the server with another size, which empties it. Return once it has given up its memory."""
        self._size_bytes = size_bytes
        if self._folder is not None:
            self._has_settled.clear()
            self._resized.set()
            await self._has_settled.wait()

    def forget_failures(self) -> None:
        self._failed.clear()

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})

    async def _run(self, launch: Launch, program: tuple[str, str]) -> None:
        """Keep the server running on the same sockets, where running vLLM servers find it again."""
        try:
            with ExitStack() as held:
                folder = new_socket_folder(held)
                why, ran_s = await self._serve(launch, folder)
                delay_s = 0.0 if ran_s else None
                while delay_s is not None:
                    delay_s = FIRST_DELAY_S if ran_s >= STABLE_S else min(MAX_DELAY_S, max(FIRST_DELAY_S, 2 * delay_s))
                    if not self._resized.is_set():
                        log.warning("lmcache_lost", why=why, restart_in_s=delay_s)
                        await asyncio.sleep(delay_s)
                    why, ran_s = await self._serve(launch, folder)
        except OSError as error:
            why = str(error)
        finally:
            self._has_settled.set()
        self._failed.add(program)
        fix = "install lmcache in vLLM's environment and reload the models, or leave out --lmcache-memory"
        log.warning("lmcache_unavailable", program=launch.program, why=why, fix=fix)

    async def _serve(self, launch: Launch, folder: Path) -> tuple[str, float]:
        """Run the server until it is lost. Return why, and the seconds for which it was up. Raises OSError."""
        flags = f"--port {CACHE_PORT} --chunk-size {self.chunk_tokens}"
        flags += f" --l1-size-gb {(self._size_bytes - OVERHEAD_BYTES) / 2**30:.4f} --eviction-policy LRU"
        flags += " --supported-transfer-mode engine_driven --disable-observability"
        root = Server(SOCKET_URL, "", HUNG_S, HUNG_S, lists_all=False, socket_path=str(folder / SOCKET_NAME))
        arguments = ("server", "--host", str(folder / CACHE_SOCKET), "--http-host", root.socket_path, *flags.split())
        output, now = self._output, asyncio.get_running_loop().time
        output.begin_run("LMCache")
        self._has_settled.clear()
        self._resized.clear()
        with ExitStack() as held:
            launcher = in_vllm_python("-c", _MAIN, json.dumps(dict(launch.environment)), sitecustomize.__file__, *arguments)
            process = launch.start((), output, held, launcher=launcher)
            process.remove_if_orphaned(folder)
            try:
                async with HttpClient(timeout_s=HEALTH_TIMEOUT_S, socket_path=root.socket_path) as client:
                    if why := await wait_ready(process, client, root, HEALTH, IMPORT_TIMEOUT_S):
                        await process.stop()
                        return output.with_last_lines(why), 0.0
                    log.info("lmcache_ready", size_bytes=self._size_bytes)
                    self._folder, up_at = folder, now()
                    self._has_settled.set()
                    resized: asyncio.Future[Any] = asyncio.ensure_future(self._resized.wait())
                    held.callback(resized.cancel)
                    while not (await asyncio.wait({process.ended, resized}, timeout=HUNG_S / 6, return_when=asyncio.FIRST_COMPLETED))[0]:
                        if await wait_ready(process, client, root, HEALTH, HUNG_S):
                            break
                    ended = process.ended.result().removeprefix(launch.program) if process.ended.done() else " has stopped responding"
                    return f"the LMCache server{ended}", now() - up_at
            finally:
                self._folder = None
                if not self._resized.is_set():  # otherwise it starts again at once
                    self._has_settled.set()
                process.kill()
                await process.stop()
