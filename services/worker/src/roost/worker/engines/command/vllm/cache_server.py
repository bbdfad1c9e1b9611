"""Run one LMCache server on loopback, which keeps the KV caches of vLLM's conversations in RAM while their models are swapped out."""

from __future__ import annotations

import asyncio
import json
from contextlib import ExitStack
from typing import Final

import httpx

from roost.cluster.errors import ModelLoadFailed
from roost.service.telemetry.logs import get_logger
from roost.worker.engines.command.command_line import DEFAULT_HOST
from roost.worker.engines.command.crash_backoff import FIRST_DELAY_S, MAX_DELAY_S, STABLE_S
from roost.worker.engines.command.launch import DEFAULT_STOP_TIMEOUT_S, Launch
from roost.worker.engines.command.ports import reserve_free_port
from roost.worker.engines.command.startup import wait_ready
from roost.worker.engines.command.vllm.spares import IMPORT_TIMEOUT_S, in_vllm_python
from roost.worker.engines.logs import ModelLog

CONNECTOR_FLAG: Final = "--kv-transfer-config"
OVERHEAD_BYTES: Final = 500_000_000  # of the server, beside its cache
MIN_LMCACHE_BYTES: Final = OVERHEAD_BYTES + 100_000_000
CHUNK_TOKENS: Final = 64  # only whole chunks are reused. vLLM raises this to its block size
HEARTBEAT_S: Final = 2.0  # vLLM stops waiting for a dead server within twice this
CALL_TIMEOUT_S: Final = 20.0  # of vLLM's calls to the server
HUNG_S: Final = 60.0
HEALTH: Final = "/healthcheck"
# Any local user can read the server's environment over HTTP, so it gets no other variable of the worker.
_INHERITED: Final = ("PATH", "HOME", "TMPDIR", "LANG", "LD_LIBRARY_PATH", "PYTHONPATH", "PYTHONUNBUFFERED", "VIRTUAL_ENV", "CONDA_PREFIX")
_ENVIRONMENT: Final = {"CUDA_VISIBLE_DEVICES": "-1", "HIP_VISIBLE_DEVICES": "-1"}
NO_USAGE_REPORTS: Final = {"LMCACHE_TRACK_USAGE": "false"}
# Undoes what a wrapper script has exported, and keeps the working folder out of the module path.
_MAIN: Final = """import json, os, sys
os.environ.clear(); os.environ.update(json.loads(sys.argv.pop(1))); sys.path[:] = filter(None, sys.path)
from lmcache.cli.main import main; main()"""

log = get_logger()


class CacheServer:
    """Starts the server from the environment of the first vLLM that has LMCache, and restarts it. It takes `size_bytes` of RAM in all."""

    def __init__(self, size_bytes: int) -> None:
        self._size_bytes = size_bytes
        self._task: asyncio.Task[None] | None = None
        self._port = 0  # while it is up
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
        if not self._port:
            return ()
        # With "engine_driven", vLLM copies through RAM. The server would otherwise map vLLM's GPU memory, and keep it after a crash.
        settings = {"host": f"tcp://{DEFAULT_HOST}", "port": self._port, "mp_transfer_mode": "engine_driven", "save_decode_cache": True}
        settings |= {"heartbeat_interval": HEARTBEAT_S, "mq_timeout": CALL_TIMEOUT_S}
        connector = {
            "kv_connector": "LMCacheMPConnector",
            "kv_connector_module_path": "lmcache.integration.vllm.lmcache_mp_connector",
            "kv_role": "kv_both",
            "kv_load_failure_policy": "recompute",
            "kv_connector_extra_config": {f"lmcache.mp.{name}": value for name, value in settings.items()},
        }
        return CONNECTOR_FLAG, json.dumps(connector)

    def forget_failures(self) -> None:
        self._failed.clear()

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})

    async def _run(self, launch: Launch, program: tuple[str, str]) -> None:
        """Keep the server running on the same ports, where running vLLM servers find it again."""
        try:
            with ExitStack() as held:
                ports = [reserve_free_port(DEFAULT_HOST, "LMCache", held) for _ in range(2)]
                why, ran_s = await self._serve(launch, *ports)
                delay_s = 0.0 if ran_s else None
                while delay_s is not None:
                    delay_s = FIRST_DELAY_S if ran_s >= STABLE_S else min(MAX_DELAY_S, max(FIRST_DELAY_S, 2 * delay_s))
                    log.warning("lmcache_lost", why=why, restart_in_s=delay_s)
                    await asyncio.sleep(delay_s)
                    why, ran_s = await self._serve(launch, *ports)
        except (OSError, ModelLoadFailed) as error:
            why = str(error)
        finally:
            self._has_settled.set()
        self._failed.add(program)
        fix = "install lmcache in vLLM's environment and reload the models, or leave out --lmcache-memory"
        log.warning("lmcache_unavailable", program=launch.program, why=why, fix=fix)

    async def _serve(self, launch: Launch, port: int, http_port: int) -> tuple[str, float]:
        """Run the server until it is lost. Return why, and the seconds for which it was up. Raises OSError."""
        flags = f"--host {DEFAULT_HOST} --port {port} --http-host {DEFAULT_HOST} --http-port {http_port} --chunk-size {CHUNK_TOKENS}"
        flags += f" --l1-size-gb {(self._size_bytes - OVERHEAD_BYTES) / 2**30:.4f} --eviction-policy LRU"
        flags += " --supported-transfer-mode engine_driven --disable-observability"
        output, root, now = ModelLog(), httpx.URL(f"http://{DEFAULT_HOST}:{http_port}"), asyncio.get_running_loop().time
        self._has_settled.clear()
        with ExitStack() as held:
            launcher = in_vllm_python("-c", _MAIN, json.dumps(dict(launch.environment)), "server", *flags.split())
            process = launch.start((), output, held, launcher=launcher)
            try:
                async with httpx.AsyncClient(trust_env=False, verify=False) as client:  # noqa: S501 - no TLS, so load no certificates
                    if why := await wait_ready(process, client, root, HEALTH, IMPORT_TIMEOUT_S):
                        await process.stop()
                        return output.with_last_lines(why), 0.0
                    log.info("lmcache_ready", size_bytes=self._size_bytes)
                    self._port, up_at = port, now()
                    self._has_settled.set()
                    while not (await asyncio.wait({process.ended}, timeout=HUNG_S / 6))[0]:
                        if await wait_ready(process, client, root, HEALTH, HUNG_S):
                            break
                    ended = process.ended.result().removeprefix(launch.program) if process.ended.done() else " has stopped responding"
                    return f"the LMCache server{ended}", now() - up_at
            finally:
                self._port = 0
                self._has_settled.set()
                process.kill()
                await process.stop()
